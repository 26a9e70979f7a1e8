"""The coordinator's log as its operators use it: what is unfinished, and the few things that people may decide."""

from collections.abc import Sequence
from typing import NamedTuple

from quorate.errors import BadRequest, Refused
from quorate.transactions.commands import Begin, Decision, GetOutcome, ListedLocks, ListLocks, Resolve
from quorate.transactions.encoding import Answer, Done
from quorate.transactions.errors import Outcome
from quorate.transactions.log import CALL_S, OUTCOMES, CoordinatorLog
from quorate.transactions.records import row_named
from quorate.transactions.survey import Survey

LOCKS_SHOWN_MAX = 1_000


def _rows_named(count: int, keys: Sequence[bytes]) -> str:
    named = ", ".join(row_named(key).partition(": ")[2] or row_named(key) for key in keys)
    return named if count <= len(keys) else f"{named} and {count - len(keys):,} more"


class Known(NamedTuple):
    """What the log says of a transaction, as of a linearizable read."""

    answer: Answer
    """OK: it is unfinished. CLOSED: it has ended. UNKNOWN: there never was one that committed. FORGOTTEN: it ended long ago."""
    outcome: Outcome
    """Where nothing else is known, ROLLED_BACK."""
    reason: str = ""


class Administration(CoordinatorLog):
    """Beside what every client may do."""

    async def begin_without_caller(self, *, lasts: float) -> str:
        """A transaction that no process keeps alive: only its deadline rolls it back. Its gid. A repetition begins another one."""
        if not self.id:
            await self.open()
        gid = self.new_gid()
        await self._register(Begin(gid, "", max(1, int(lasts * 1000)), 2, []), CALL_S)
        return gid

    async def survey(self, *, gid: str = "", limit: int, timeout: float = CALL_S) -> Survey:
        """Of one transaction, or the most urgent ones of all, as the leader knows them."""
        reply = await self._client.call("transactions_unfinished", gid, limit, timeout=timeout, repeatable=True)
        try:
            return Survey.from_row(reply)
        except (TypeError, ValueError) as error:
            raise BadRequest(f"not an answer of a coordinator: {error}") from None

    async def locks(self, *, timeout: float = CALL_S) -> dict[tuple[str, str], str]:
        """The rows that branches of the AT mode have locked, in words, by gid and branch; at most LOCKS_SHOWN_MAX branches."""
        result = await self._ask(ListLocks("", LOCKS_SHOWN_MAX), timeout)
        held = result.branches if isinstance(result, ListedLocks) else ()
        return {(each.gid, each.branch): _rows_named(each.row_count, each.keys) for each in held}

    async def known(self, gid: str, *, timeout: float = CALL_S) -> Known:
        result = await self._ask(GetOutcome(gid), timeout)
        if isinstance(result, Decision):
            return Known(Answer(result.tag), OUTCOMES[result.state], result.reason)
        return Known(Answer(result.tag), Outcome.ROLLED_BACK, "the coordinator does not know it: it was never committed")

    async def retry(self, *, gid: str = "", database: str = "", timeout: float = CALL_S) -> int:
        """Try branches again now. How many are open."""
        reply = await self._client.call("transactions_retry", gid, database, timeout=timeout, repeatable=True)
        return reply if isinstance(reply, int) else 0

    async def resolve(self, gid: str, branch: str, note: str, *, timeout: float = CALL_S) -> None:
        """Say what became of a branch; nobody works on it any more."""
        if not isinstance(await self._write(Resolve(gid, branch, note), timeout), Done):
            raise Refused(f"transaction {gid} is not unfinished: there is nothing to resolve")
