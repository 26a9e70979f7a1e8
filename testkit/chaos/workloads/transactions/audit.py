"""Checks the invariants that hold at quiescence: every transaction has finished at every participant, and money is conserved.

The audit never relies on the coordinator alone. The receipts in the databases and groups show where a transfer took effect. The
transactions of other applications are ignored.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from quorate.cluster.client import Client
from quorate.cluster.client.replicas import check_replicas
from quorate.errors import QuorateError, Unavailable
from quorate.testkit.chaos.workloads.transactions.accounts import ACCOUNT_COUNT, OPENING_BALANCE, Ledger
from quorate.testkit.chaos.workloads.transactions.ownership import belongs_to, unfinished_of
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess
from quorate.transactions.model.administration import Administration

POLL_S = 0.2
SHOWN_MAX = 5
"""The maximum number of unfinished transactions that an audit message lists."""
COMPARISON_ATTEMPTS = 20
"""How often the replicas of a group are compared before the audit gives up on a node that does not take part."""


@dataclass(slots=True)
class Transfer:
    """A transfer that was requested since the last audit."""

    number: int
    source: str
    """The account that is debited."""
    target: str
    amount: int
    outcome: Outcome = Outcome.UNKNOWN
    """The outcome that was reported to the client."""
    process: RecordedProcess | None = None
    """The process number under which the transfer was recorded in the history. It is set only while the outcome is unknown, so that the
    audit can record the outcome later. Otherwise it is None.
    """

    def __str__(self) -> str:
        return f"transfer {self.number} of {self.amount} from {self.source} to {self.target}"

    def contradiction(self, places: Sequence[str]) -> str:
        """Checks that the transfer's reported outcome is consistent with its effects. `places` lists the participants that applied it.

        Returns a description of the violation, or an empty string if there is none.
        """
        if len(places) == 1:
            other = next(place for place in self.places if place not in places)
            return f"{self} took effect in {places[0]} but not in {other}"
        if self.outcome is Outcome.OK and not places:
            return f"{self} was acknowledged but did not take effect"
        if self.outcome is Outcome.FAILED and places:
            return f"{self} was reported as rolled back but took effect"
        return ""

    @property
    def places(self) -> tuple[str, str]:
        return self.source.rpartition(".")[0], self.target.rpartition(".")[0]


class Audit:
    """Audits all participants that hold accounts."""

    def __init__(self, client: Client, ledgers: Sequence[Ledger], run_id: str = "") -> None:
        """Creates an audit of one run's transactions, or of all transactions if `run_id` is empty."""
        self._client = client
        self._log = Administration(client)
        self._ledgers = ledgers
        self._run_id = run_id

    async def unfinished(self, within_s: float) -> str:
        """Waits until every transaction has ended and no branch is prepared.

        Returns an empty string on success. On timeout, returns a description of what is still unfinished.
        """
        left = "no status query completed"
        try:
            async with asyncio.timeout(within_s):
                while left:
                    try:
                        left = await self._left()
                    except QuorateError as error:
                        left = f"status unknown: {error.message}"
                    if left:
                        await asyncio.sleep(POLL_S)
        except TimeoutError:
            return left
        return ""

    async def _left(self) -> str:
        if not self._log.id:
            await self._log.open()
        if own := await unfinished_of(self._run_id, self._log):
            shown = [each for transaction in own[:SHOWN_MAX] for each in (await self._log.status(gid=transaction.gid, limit=1)).shown]
            described = [f"{each.transaction.gid} waits for {each.waits_for} ({each.reason})" for each in shown]
            return f"{len(own)} transactions: {'; '.join(described)}"
        for ledger in self._ledgers:
            if branches := [each for each in await ledger.prepared(self._log.id) if belongs_to(self._run_id, each.gid)]:
                return (
                    f"{len(branches)} branches are prepared in {ledger.name}, but the coordinator has no open transactions: {branches[0]}"
                )
        return ""

    async def check(self, transfers: Sequence[Transfer]) -> list[str]:
        """Audits the accounts and returns the violations. If the outcome of a transfer was unknown, the audit determines it and records it
        in the history.

        This method is safe to call again after it raises QuorateError.
        """
        receipts = {ledger.name: await ledger.receipts() for ledger in self._ledgers}
        balances = {ledger.name: await ledger.balances() for ledger in self._ledgers}
        locks = [reason for ledger in self._ledgers if (reason := await ledger.locked())]
        problems = []
        for transfer in transfers:
            places = [place for place in transfer.places if transfer.number in receipts[place]]
            if problem := transfer.contradiction(places):
                problems.append(problem)
            if transfer.process is not None:
                transfer.process.ok() if places else transfer.process.fail("the audit found that it did not take effect")
        total, expected = sum(sum(each.values()) for each in balances.values()), ACCOUNT_COUNT * OPENING_BALANCE * len(self._ledgers)
        if total != expected:
            problems.append(f"the total balance is {total:,}, but it must be {expected:,}")
        problems += [f"an account is locked although every transaction has ended: {reason}" for reason in locks]
        for ledger in self._ledgers:
            with suppress(QuorateError):  # If the deletion fails, the next audit finds these receipts again.
                await ledger.forget(receipts[ledger.name])
        return problems

    async def disagreement(self, groups: Sequence[str]) -> list[str]:
        """Returns a description of each replication group whose state differs between nodes. Raises Unavailable if the states cannot be
        compared.
        """
        return [problem for group in groups if (problem := await self._difference(group))]

    async def _difference(self, group: str) -> str:
        # The leader compares the replicas at one log index, which works even while other applications are writing.
        for _ in range(COMPARISON_ATTEMPTS):
            report = await check_replicas(self._client, group)
            if report.result == "equal":
                return ""
            if report.result == "diverged":
                return f"the nodes have different states for group {group} at index {report.index}: {report.detail}"
            await asyncio.sleep(POLL_S)
        raise Unavailable(f"cannot compare the nodes' states in group {group}: {report.detail}")
