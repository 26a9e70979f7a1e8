"""An administrative client for the coordinator. It lists unfinished transactions, retries branches and resolves heuristic outcomes."""

from collections.abc import Sequence
from typing import NamedTuple

from quorate.errors import BadRequest, Refused
from quorate.transactions.commands import Begin, Decision, GetOutcome, ListLocks, ListLocksResult, Resolve
from quorate.transactions.encoding import Done, ResultTag
from quorate.transactions.errors import Outcome
from quorate.transactions.log import CALL_TIMEOUT_S, OUTCOMES, CoordinatorLog
from quorate.transactions.records import describe_row
from quorate.transactions.status_report import StatusReport

LOCKS_SHOWN_MAX = 1_000


def _describe_rows(count: int, keys: Sequence[bytes]) -> str:
    named = ", ".join(describe_row(key).partition(": ")[2] or describe_row(key) for key in keys)
    return named if count <= len(keys) else f"{named} and {count - len(keys):,} more"


class OutcomeLookup(NamedTuple):
    """The outcome of a transaction according to a linearizable read of the log."""

    tag: ResultTag
    """The result of looking up the transaction in the log. It is `OK` if the transaction is unfinished, `CLOSED` if it has ended, `UNKNOWN`
    if it never committed, or `FORGOTTEN` if its outcome is no longer retained.
    """
    outcome: Outcome
    """The outcome, which is presumed to be ROLLED_BACK if the log has no record of the transaction."""
    reason: str = ""


class Administration(CoordinatorLog):
    """Extends the coordinator's client with administrative operations."""

    async def begin_without_caller(self, *, lasts: float) -> str:
        """Begins a transaction that no process owns, and returns its gid.

        Such a transaction is not rolled back when a process dies, but it is rolled back when its timeout (`lasts`, in seconds) expires. The
        call is not idempotent, so a retry begins another transaction.
        """
        if not self.id:
            await self.open()
        gid = self.new_gid()
        await self._register(Begin(gid, "", max(1, int(lasts * 1000)), 2, []), CALL_TIMEOUT_S)
        return gid

    async def status(self, *, gid: str = "", limit: int, timeout: float = CALL_TIMEOUT_S) -> StatusReport:
        """Returns the leader's report on one transaction, or on the most urgent transactions if `gid` is empty."""
        reply = await self._client.call("transactions_unfinished", gid, limit, timeout=timeout, repeatable=True)
        try:
            return StatusReport.from_row(reply)
        except (TypeError, ValueError) as error:
            raise BadRequest(f"invalid response from the coordinator: {error}") from None

    async def locks(self, *, timeout: float = CALL_TIMEOUT_S) -> dict[tuple[str, str], str]:
        """Returns a description of the rows that each AT branch has locked, keyed by (gid, branch).

        At most `LOCKS_SHOWN_MAX` branches are included.
        """
        result = await self._ask(ListLocks("", LOCKS_SHOWN_MAX), timeout)
        held = result.branches if isinstance(result, ListLocksResult) else ()
        return {(each.gid, each.branch): _describe_rows(each.row_count, each.keys) for each in held}

    async def known(self, gid: str, *, timeout: float = CALL_TIMEOUT_S) -> OutcomeLookup:
        result = await self._ask(GetOutcome(gid), timeout)
        if isinstance(result, Decision):
            return OutcomeLookup(ResultTag(result.tag), OUTCOMES[result.state], result.reason)
        return OutcomeLookup(
            ResultTag(result.tag), Outcome.ROLLED_BACK, "the coordinator has no record of the transaction, so it was never committed"
        )

    async def retry(self, *, gid: str = "", database: str = "", timeout: float = CALL_TIMEOUT_S) -> int:
        """Retries open branches immediately, and returns the number of branches that were retried."""
        reply = await self._client.call("transactions_retry", gid, database, timeout=timeout, repeatable=True)
        return reply if isinstance(reply, int) else 0

    async def resolve(self, gid: str, branch: str, note: str, *, timeout: float = CALL_TIMEOUT_S) -> None:
        """Records the outcome of a branch. The coordinator then stops retrying the branch."""
        if not isinstance(await self._write(Resolve(gid, branch, note), timeout), Done):
            raise Refused(f"transaction {gid} has ended or does not exist, so there is nothing to resolve")
