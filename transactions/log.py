"""The coordinator's log as its clients use it: one method for each command. All may be repeated, so all are until the deadline."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from operator import itemgetter
from secrets import token_hex
from typing import Any

from msgpack import unpackb

from quorate.clock import TIMEOUT_S_MAX
from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import wait_until_ended
from quorate.cluster.client.subscription import Subscription
from quorate.errors import BadRequest, QuorateError
from quorate.protocols.shared.sessions import Status
from quorate.transactions.commands import Answer, Command, Query, Taken
from quorate.transactions.errors import Closed, Outcome
from quorate.transactions.gathering import Gathering
from quorate.transactions.records import GID_LENGTH, GROUP, Branch, BranchState, State, Transaction, is_gid, pack
from quorate.units import INTEGER_MAX

REPORT_S = 0.1
"""How long what was finished waits for more, to share one entry of the log: well below driver.GRACE_MS, after which others do it too."""
REPORTS_MAX = 500
"""Rows of one report."""
CALL_S = 5.0

OUTCOMES = {State.ACTIVE: Outcome.UNDECIDED, State.COMMITTED: Outcome.COMMITTED, State.ROLLED_BACK: Outcome.ROLLED_BACK}


class CoordinatorLog:
    """Belongs to one process that takes part, named `worker`."""

    def __init__(self, client: Client, make_id: Callable[[int], str] = token_hex) -> None:
        self._client = client.group(GROUP)
        self._make_id = make_id
        self.worker = make_id(8)
        self.id = ""
        """The coordinator's, once `open` has returned."""
        self.gathering = Gathering()
        self._ahead_ms = 0
        """How far the coordinator's clock is ahead of this process's event loop."""
        self._reports: list[tuple[str, str, int, str]] = []
        self._reporting: asyncio.Task[None] | None = None
        self._background: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        loop = asyncio.get_running_loop()
        _, self.id, now_ms = await self._write(Command.IDENTIFY, self._make_id(8), timeout=CALL_S)
        self._ahead_ms = now_ms - int(loop.time() * 1000)

    def new_gid(self) -> str:
        """Returns a new transaction id, which begins with the current time."""
        return f"{self.now_ms():012x}{self._make_id(10)}"

    def now_ms(self) -> int:
        """By the coordinator's clock."""
        return int(asyncio.get_running_loop().time() * 1000) + self._ahead_ms

    async def begin(self, gid: str, branches: Sequence[Branch], *, phases: int, lasts: float) -> None:
        """`lasts`: seconds until it is rolled back, if nobody has decided."""
        await self.gathering.wait()
        rows = [_row(branch) for branch in branches]
        await self._open_write(Command.BEGIN, gid, self.worker, _duration_ms(lasts), phases, rows, timeout=lasts)

    async def register(self, gid: str, branches: Sequence[Branch], *, timeout: float) -> None:
        """Closed if it has been decided."""
        await self._open_write(Command.REGISTER, gid, [_row(branch) for branch in branches], timeout=timeout)

    async def lock(
        self, gid: str, branch: Branch, keys: Sequence[bytes], *, lasts: float | None, phases: int, timeout: float
    ) -> "int | Taken":
        """Register a branch with the rows that it has changed; its place among the branches. Closed if it has been decided. `lasts` as in
        `begin`; None for a transaction that has begun."""
        await self.gathering.wait()
        lasts_ms = _duration_ms(lasts) if lasts is not None else 0
        match await self._open_write(Command.LOCK, gid, self.worker, lasts_ms, phases, _row(branch), list(keys), timeout=timeout):
            case [Answer.TAKEN, *fields]:
                return Taken(*fields)
            case [_, place]:
                return int(place)
            case answer:
                raise BadRequest(f"not an answer of a coordinator: {answer!r:.100}")

    async def taken(self, gid: str, keys: Sequence[bytes], *, timeout: float) -> "Taken | None":
        """The first of these rows that another transaction has."""
        answer = unpackb(await self._client.query(pack((Query.TAKEN, gid, list(keys))), timeout=min(timeout, TIMEOUT_S_MAX)))
        return Taken(*answer[1:]) if answer[0] == Answer.TAKEN else None

    async def settled(self, gid: str, *, timeout: float) -> None:
        """Wait until a transaction is decided, or the time is over."""
        timeout = min(timeout, TIMEOUT_S_MAX - CALL_S)
        with suppress(QuorateError):
            await self._client.call("transactions_settled", gid, int(timeout * 1000), timeout=timeout + CALL_S, repeatable=True)

    async def decide(
        self, gid: str, *, commit: bool, ready: Iterable[str] = (), refused: Iterable[str] = (), reason: str = "", timeout: float
    ) -> tuple[Outcome, str]:
        """What was decided, now or before, and why. `ready` voted yes; `refused` did nothing."""
        self.gathering.end()
        return _decision(await self._write(Command.DECIDE, gid, commit, list(ready), list(refused), reason[:1_000], timeout=timeout))

    async def commit(self, gid: str, branches: Iterable[Branch], *, timeout: float) -> tuple[Outcome, str]:
        """Begin and commit at once, if nobody has rolled it back; see Command.COMMIT."""
        return _decision(await self._write(Command.COMMIT, gid, self.worker, [_row(branch) for branch in branches], timeout=timeout))

    async def outcome(self, gid: str, *, timeout: float) -> tuple[Outcome, bool]:
        """And whether the log knows the transaction: what it has never heard of, it has never committed."""
        if not is_gid(gid):
            raise BadRequest(f"a transaction's id is {GID_LENGTH} hexadecimal digits, not {gid!r:.80}")
        reply = unpackb(await self._client.query(pack((Query.OUTCOME, gid)), timeout=timeout))
        match reply:
            case [Answer.OK | Answer.CLOSED, state, _]:
                return OUTCOMES[State(state)], True
            case [Answer.UNKNOWN]:
                return Outcome.ROLLED_BACK, False
            case _:
                raise BadRequest(f"transaction {gid}: it is longer ago than outcomes are remembered")

    async def show(self, gid: str, *, timeout: float = CALL_S) -> Transaction | None:
        """None if it has ended, or never was."""
        match unpackb(await self._client.query(pack((Query.SHOW, gid)), timeout=timeout)):
            case [Answer.OK, row]:
                return Transaction.from_row(row)
            case _:
                return None

    def finished(self, gid: str, branch: str, state: BranchState, note: str = "") -> None:
        """Tell what became of a branch, soon: until then another process may finish it again."""
        self._reports.append((gid, branch, int(state), note))  # the garbage collector does not follow a tuple of plain values
        if self._reporting is None:
            self._reporting = asyncio.create_task(self._report())

    async def undone(self, gid: str, branch: str, state: BranchState, note: str) -> None:
        """Tell at once what became of a branch that has row locks: they are free from then on."""
        with suppress(QuorateError):
            await self._write(Command.FINISH, [(gid, branch, state, note)], timeout=CALL_S)

    async def _report(self) -> None:
        try:
            while self._reports:
                if len(self._reports) < REPORTS_MAX:
                    await asyncio.sleep(REPORT_S)
                rows, self._reports = self._reports[:REPORTS_MAX], self._reports[REPORTS_MAX:]
                rows.sort(key=itemgetter(0))  # the machine ends a transaction in one step if its rows stand together
                with suppress(QuorateError):  # the leader has somebody finish them again, and then they are told anew
                    await self._write(Command.FINISH, rows, timeout=CALL_S)
        finally:
            self._reporting = None

    def spawn(self, work: Coroutine[object, object, None]) -> None:
        """For what cannot wait for its own end; `close` does."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def close(self) -> None:
        """Once everything that was finished is told."""
        while self._background:
            await asyncio.wait(self._background)
        if self._reporting is not None:
            await self._reporting

    # The process as a worker

    def work(self, capabilities: Iterable[str]) -> Subscription:
        """Offer to carry out decisions. Each notification is [gid, commit, branch]."""
        return self._client.subscribe("transactions_work", self.worker, sorted(capabilities), end="transactions_leave", timeout=CALL_S)

    async def alive(self) -> bool:
        """Tell the leader that this process lives. False if it has to offer its work anew."""
        return bool(await self._client.call("transactions_alive", self.worker, timeout=CALL_S, repeatable=True))

    async def failed(self, gid: str, branch: str, error: str) -> None:
        """Tell why a decision could not be carried out, for people."""
        with suppress(QuorateError):
            await self._client.call("transactions_failed", gid, branch, error[:1_000], timeout=CALL_S, repeatable=True)

    # Commands

    async def _open_write(self, *command: object, timeout: float) -> list[Any]:
        match await self._write(*command, timeout=timeout):
            case [Answer.OK | Answer.TAKEN, *_] as answer:
                return answer
            case [Answer.CLOSED, state, why]:
                raise Closed(f"transaction {command[1]} was {OUTCOMES[State(state)].value} already{f': {why}' if why else ''}")
            case _:
                raise Closed(f"transaction {command[1]} is not known to the coordinator: it was rolled back")

    async def _write(self, *command: object, timeout: float) -> list[Any]:
        """The machine's answer. BadRequest if it refuses."""
        timeout = min(timeout, TIMEOUT_S_MAX)  # A transaction may last longer than a request.
        reply = await self._client.call("transactions_write", pack(command), timeout=timeout, repeatable=True)
        if type(reply) is not bytes or not reply or reply[0] != Status.DONE:
            raise BadRequest(f"not an answer of a coordinator: {reply!r:.100}")
        answer: list[Any] = unpackb(reply[1:])
        if answer[0] == Answer.REFUSED:
            raise BadRequest(str(answer[1]))
        return answer


def _decision(answer: list[Any]) -> tuple[Outcome, str]:
    match answer:
        case [Answer.OK | Answer.CLOSED, state, why]:
            return OUTCOMES[state], why
        case [Answer.UNKNOWN]:
            return Outcome.ROLLED_BACK, "the coordinator does not know it"
        case _:
            raise BadRequest("it is longer ago than outcomes are remembered")


def _duration_ms(seconds: float) -> int:
    """An infinite time is sent as the largest integer, so that the coordinator refuses it and names its limit."""
    return max(1, int(min(seconds * 1000, INTEGER_MAX)))


def _row(branch: Branch) -> tuple[object, ...]:
    """What a command says of a branch: all but what became of it."""
    return branch[:8]


async def settled(work: Coroutine[object, object, None]) -> None:
    """Wait until `work` has ended, whatever happens to the caller; then a cancellation that came meanwhile goes on, also if `work` failed:
    who catches that error and tries again would never end."""
    task = asyncio.create_task(work)
    try:
        await wait_until_ended(task)
    except asyncio.CancelledError as cancellation:
        if not task.cancelled():
            raise cancellation from task.exception()
        raise
    await task
