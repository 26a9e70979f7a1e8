"""The client of the coordinator's durable sagas, for applications and tools. An argument named `run` is a run's gid or its key."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from quorate.errors import BadRequest
from quorate.text import storable
from quorate.transactions.encoding import R, Request, Unknown
from quorate.transactions.errors import Closed, UnknownRun
from quorate.transactions.log import CALL_TIMEOUT_S, TEXT_LENGTH_MAX, CoordinatorLog, check_tag, unfinished_upgrade
from quorate.transactions.sagas import commands
from quorate.transactions.sagas.commands import Denied, Intervention, Offer, OtherValue, PollResult
from quorate.transactions.sagas.records import Run
from quorate.transactions.sagas.status import SagaSummary

UNKNOWN_REQUESTS = ("not a command of the coordinator: KeyError", "not a query of the coordinator")
"""How a coordinator without durable sagas begins its refusals. Older releases have no error code for them."""


class SagaLog:
    def __init__(self, log: CoordinatorLog, timeout: float = CALL_TIMEOUT_S) -> None:
        self.log = log
        self._timeout = timeout

    async def write(self, command: Request[R]) -> R:
        return await _if_supported(self.log.write(command, self._timeout))

    async def get(self, run: str, *, with_values: bool = False) -> Run:
        """Reads a run. Like the other methods, it raises UnknownRun if there is no such run."""
        found = await _if_supported(self.log.ask(commands.GetRun(run, with_values), self._timeout))
        if not found.runs:
            raise _unknown(run)
        return found.runs[0]

    async def select(
        self, states: Iterable[int], *, key_prefix: str = "", version: int = 0, action: str = "", only_failing: bool = False, limit: int
    ) -> list[Run]:
        """Returns the oldest matching runs, each with only its last step."""
        found: list[Run] = []
        query = commands.ListRuns(key_prefix, list(states), only_failing, "", limit, version, action)
        while query.limit > 0 and (page := (await _if_supported(self.log.ask(query, self._timeout))).runs):
            found += page
            query.after, query.limit = page[-1].gid, limit - len(found)
        return found

    async def summaries(self) -> list[SagaSummary]:
        rows: Any = await self.log.call_if_supported("transactions_sagas", timeout=self._timeout)
        return list(map(SagaSummary._make, rows or ()))

    async def signal(self, run: str, name: str, value: bytes, is_equal: Callable[[bytes, bytes], bool]) -> None:
        """Settles a name. Raises Closed unless it has this value afterwards."""
        result = await self.write(commands.SignalRun(run, check_tag(name, "the name of a signal"), value))
        if isinstance(result, OtherValue) and not is_equal(result.value, value):
            result = Denied("it has already received this signal with another value")
        _check(result, run, f"send the signal {name!r} to")

    async def intervene(self, run: str, intervention: Intervention, reason: str = "") -> None:
        """Cancels, retries or resolves a run. Raises Closed if its state does not allow that. A needless retry does nothing."""
        result = await self.write(commands.InterveneInRun(run, int(intervention), storable(reason, TEXT_LENGTH_MAX)))
        _check(result, run, intervention.name.lower())

    async def poll(self, runner: str, sagas: Iterable[str], free_count: int, executing: Iterable[str]) -> PollResult:
        parameters = runner, " ".join(sagas), free_count, " ".join(executing)
        match await self.log.call_if_supported("transactions_poll_runs", *parameters, urgent=True):
            case [list(offers), list(revoked), bool(has_backlog), *_]:
                return PollResult(list(map(Offer._make, offers)), revoked, has_backlog)
        return PollResult([], [], False)

    async def watch(self, gid: str) -> bool:
        """Returns True if the run is not settled yet, and the leader will notify this process when it is."""
        return bool(await self.log.call_if_supported("transactions_watch_run", self.log.worker, gid))


async def _if_supported(request: Awaitable[R]) -> R:
    try:
        return await request
    except BadRequest as error:
        if error.message.startswith(UNKNOWN_REQUESTS):
            raise unfinished_upgrade("durable sagas") from None
        raise


def _check(result: object, run: str, verb: str) -> None:
    if isinstance(result, Unknown):
        raise _unknown(run)
    if isinstance(result, Denied):
        raise Closed(f"cannot {verb} run {run}, because {result.reason}")


def _unknown(run: str) -> UnknownRun:
    return UnknownRun(f"there is no run {run:.300}; it has not been started, or it has ended and its retention has expired")
