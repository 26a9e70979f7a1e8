"""Checks the invariants that hold at quiescence: every transaction has finished at every participant, and money is conserved.

The audit never relies on the coordinator alone. The receipts in the databases and groups show where a transfer took effect.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgpack import packb, unpackb

from quorate.cluster.client import Client
from quorate.errors import QuorateError, Unavailable
from quorate.testkit.chaos.observe import NodeConnection
from quorate.testkit.chaos.workloads.transactions.accounts import ACCOUNT_COUNT, OPENING_BALANCE, Ledger
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess
from quorate.transactions.administration import Administration
from quorate.transactions.commands import Query
from quorate.transactions.records import GROUP

POLL_S = 0.2
SHOWN_MAX = 5
"""The maximum number of unfinished transactions that an audit message lists."""
DIGEST_ATTEMPTS = 50
DIGEST_MS_MAX = 10_000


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

    def __init__(self, client: Client, ledgers: Sequence[Ledger], addresses: Mapping[str, str]) -> None:
        """Creates an audit. `addresses` maps each node name to its client address."""
        self._client = client
        self._log = Administration(client)
        self._ledgers = ledgers
        self._addresses = addresses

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
        answer = unpackb(await self._client.group(GROUP).query(packb((Query.LIST, "", SHOWN_MAX)), timeout=5))
        if answer[1]:
            survey = await self._log.status(limit=SHOWN_MAX)
            described = [f"{each.transaction.gid} waits for {each.waits_for} ({each.reason})" for each in survey.shown]
            return f"{survey.total} transactions: {'; '.join(described)}"
        for ledger in self._ledgers:
            if branches := await ledger.prepared(self._log.id):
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
        connections = {name: NodeConnection(address) for name, address in self._addresses.items()}
        try:
            return [problem for group in groups if (problem := await _difference(group, connections))]
        finally:
            for connection in connections.values():
                connection.close()


async def _difference(group: str, connections: Mapping[str, NodeConnection]) -> str:
    for _ in range(DIGEST_ATTEMPTS):
        described = await asyncio.gather(*(each.ask("digest", group, within_ms=DIGEST_MS_MAX) for each in connections.values()))
        found = {name: each for name, each in zip(connections, described) if isinstance(each, dict)}
        if len({each["index"] for each in found.values()}) == 1:
            digests = {name: str(each["digest"])[:12] for name, each in found.items()}
            differ = len(set(digests.values())) > 1
            return f"the nodes have different states for group {group} at the same index: {digests}" if differ else ""
        await asyncio.sleep(POLL_S)
    raise Unavailable(f"cannot compare the nodes' states in group {group}, because the nodes never reached the same log index")
