"""The coordinator's log as its clients use it: one method for each command. All may be repeated, so all are until the deadline."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from operator import itemgetter
from secrets import token_hex

from msgpack import unpackb

from quorate.clock import TIMEOUT_S_MAX
from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import wait_until_ended
from quorate.cluster.client.subscription import Subscription
from quorate.errors import BadRequest, QuorateError
from quorate.protocols.shared.sessions import Status
from quorate.transactions.commands import (
    AlreadyDecided,
    Begin,
    Commit,
    Decide,
    Decision,
    Ended,
    FindTaken,
    Finish,
    GetOutcome,
    Identify,
    Lock,
    Locked,
    PlainReport,
    Register,
    Registered,
    Report,
    Show,
    Shown,
    Taken,
)
from quorate.transactions.encoding import Forgotten, R, Request, Unknown
from quorate.transactions.errors import Closed, Outcome
from quorate.transactions.records import GID_LENGTH, GROUP, Branch, BranchState, State, Transaction, is_gid, pack, registration
from quorate.transactions.tasks import TaskOwner
from quorate.units import INTEGER_MAX

REPORT_S = 0.1
"""How long what was finished waits for more, to share one entry of the log: well below driver.GRACE_MS, after which others do it too."""
REPORTS_MAX = 500
"""Rows of one report."""
CALL_S = 5.0
OPEN_MIN = 5
"""With fewer transactions in this process, hardly another command would come."""
TURNS = 12
"""With 16 transactions in flight more turns save no more rounds."""
WAIT_S_MAX = 0.02
"""No further turn is waited for after so long: rows stay locked meanwhile."""

_DONE = bytes((Status.DONE,))
OUTCOMES = {State.ACTIVE: Outcome.UNDECIDED, State.COMMITTED: Outcome.COMMITTED, State.ROLLED_BACK: Outcome.ROLLED_BACK}


class Gathering:
    """Group commit in the client: the transactions of a busy process go to the coordinator's log together.

    A round of replication costs the cluster nearly the same for one command as for twenty. So a registration waits for others, as with
    PostgreSQL's `commit_delay` and `commit_siblings`, but for turns of the event loop instead of a time: an idle loop makes them in
    microseconds, and a busy one does the work of other transactions meanwhile.

    A decision never waits, and takes along what does. If decisions waited too, all transactions would soon wait for the same answer, and
    the process would be idle meanwhile.
    """

    def __init__(self) -> None:
        self.open_count = 0
        """Transactions that have begun here and not ended; kept by them."""
        self._over: asyncio.Event | None = None

    async def wait(self) -> None:
        """All that wait go on in one turn, so that their commands leave in one packet."""
        if self._over is None:
            if self.open_count < OPEN_MIN:
                return
            self._over = asyncio.Event()
            loop = asyncio.get_running_loop()
            loop.call_soon(self._on_turn, self._over, TURNS, loop.time() + WAIT_S_MAX)
        await self._over.wait()

    def end(self) -> None:
        """Those that wait go on now."""
        if self._over is not None:
            self._over.set()
            self._over = None

    def _on_turn(self, over: asyncio.Event, left_count: int, until: float) -> None:
        if over.is_set():
            return
        loop = asyncio.get_running_loop()
        if left_count > 1 and loop.time() < until:
            loop.call_soon(self._on_turn, over, left_count - 1, until)
        else:
            self.end()


class CoordinatorLog(TaskOwner):
    """Belongs to one process that takes part, named `worker`."""

    def __init__(self, client: Client, make_id: Callable[[int], str] = token_hex) -> None:
        super().__init__()
        self._client = client.group(GROUP)
        self._make_id = make_id
        self.worker = make_id(8)
        self.id = ""
        """The coordinator's, once `open` has returned."""
        self.gathering = Gathering()
        self._ahead_ms = 0
        """How far the coordinator's clock is ahead of this process's event loop."""
        self._reports: list[PlainReport] = []
        self._reporting: asyncio.Task[None] | None = None

    async def open(self) -> None:
        loop = asyncio.get_running_loop()
        identity = await self._write(Identify(self._make_id(8)), CALL_S)
        self.id, self._ahead_ms = identity.id, identity.now_ms - int(loop.time() * 1000)

    def new_gid(self) -> str:
        """Returns a new transaction id, which begins with the current time."""
        return f"{self.now_ms():012x}{self._make_id(10)}"

    def now_ms(self) -> int:
        """By the coordinator's clock."""
        return int(asyncio.get_running_loop().time() * 1000) + self._ahead_ms

    async def begin(self, gid: str, branches: Sequence[Branch], *, phases: int, lasts: float) -> None:
        """`lasts`: seconds until it is rolled back, if nobody has decided."""
        await self.gathering.wait()
        await self._register(Begin(gid, self.worker, _duration_ms(lasts), phases, list(map(registration, branches))), lasts)

    async def register(self, gid: str, branches: Sequence[Branch], *, timeout: float) -> None:
        """Closed if it has been decided."""
        await self._register(Register(gid, list(map(registration, branches))), timeout)

    async def lock(
        self, gid: str, branch: Branch, keys: Sequence[bytes], *, lasts: float | None, phases: int, timeout: float
    ) -> "int | Taken":
        """Register a branch with the rows that it has changed; its place among the branches. Closed if it has been decided. `lasts` as in
        `begin`; None for a transaction that has begun."""
        await self.gathering.wait()
        lasts_ms = _duration_ms(lasts) if lasts is not None else 0
        result = await self._write(Lock(gid, self.worker, lasts_ms, phases, registration(branch), list(keys)), timeout)
        if isinstance(result, Locked):
            return result.branch_index
        if isinstance(result, Taken):
            return result
        raise _closed(gid, result)

    async def taken(self, gid: str, keys: Sequence[bytes], *, timeout: float) -> "Taken | None":
        """The first of these rows that another transaction has."""
        result = await self._ask(FindTaken(gid, list(keys)), min(timeout, TIMEOUT_S_MAX))
        return result if isinstance(result, Taken) else None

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
        return _decision(await self._write(Decide(gid, commit, list(ready), list(refused), reason[:1_000]), timeout))

    async def commit(self, gid: str, branches: Iterable[Branch], *, timeout: float) -> tuple[Outcome, str]:
        """Begin and commit at once, if nobody has rolled it back; see `Commit`."""
        return _decision(await self._write(Commit(gid, self.worker, list(map(registration, branches))), timeout))

    async def outcome(self, gid: str, *, timeout: float) -> tuple[Outcome, bool]:
        """And whether the log knows the transaction: what it has never heard of, it has never committed."""
        if not is_gid(gid):
            raise BadRequest(f"a transaction's id is {GID_LENGTH} hexadecimal digits, not {gid!r:.80}")
        match await self._ask(GetOutcome(gid), timeout):
            case Decision() as decision:
                return OUTCOMES[decision.state], True
            case Unknown():
                return Outcome.ROLLED_BACK, False
            case Forgotten():
                raise BadRequest(f"transaction {gid}: it is longer ago than outcomes are remembered")

    async def show(self, gid: str, *, timeout: float = CALL_S) -> Transaction | None:
        """None if it has ended, or never was."""
        result = await self._ask(Show(gid), timeout)
        return result.transaction if isinstance(result, Shown) else None

    def finished(self, gid: str, branch: str, state: BranchState, note: str = "") -> None:
        """Tell what became of a branch, soon: until then another process may finish it again."""
        self._reports.append((gid, branch, int(state), note))
        if self._reporting is None:
            self._reporting = asyncio.create_task(self._report())

    async def undone(self, gid: str, branch: str, state: BranchState, note: str) -> None:
        """Tell at once what became of a branch that has row locks: they are free from then on."""
        with suppress(QuorateError):
            await self._write(Finish([Report(gid, branch, state, note)]), CALL_S)

    async def _report(self) -> None:
        try:
            while self._reports:
                if len(self._reports) < REPORTS_MAX:
                    await asyncio.sleep(REPORT_S)
                rows, self._reports = self._reports[:REPORTS_MAX], self._reports[REPORTS_MAX:]
                rows.sort(key=itemgetter(0))  # the machine ends a transaction in one step if its rows stand together
                with suppress(QuorateError):  # the leader has somebody finish them again, and then they are told anew
                    await self._write(Finish(rows), CALL_S)
        finally:
            self._reporting = None

    async def close(self) -> None:
        """Once everything that was finished is told."""
        await self._wait_for_spawned()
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

    # Requests

    async def _register(self, command: Begin | Register, timeout: float) -> None:
        if not isinstance(result := await self._write(command, timeout), Registered):
            raise _closed(command.gid, result)

    async def _write(self, command: Request[R], timeout: float) -> R:
        """Replicates a command and returns its result. Raises BadRequest if the coordinator rejects it."""
        if timeout > TIMEOUT_S_MAX:  # A transaction may last longer than a request.
            timeout = TIMEOUT_S_MAX
        reply = await self._client.call("transactions_write", pack(command.row), timeout=timeout, repeatable=True)
        if type(reply) is not bytes or reply[:1] != _DONE:
            raise BadRequest(f"not an answer of a coordinator: {reply!r:.100}")
        return command.result(unpackb(reply[1:]))

    async def _ask(self, query: Request[R], timeout: float) -> R:
        return query.result(unpackb(await self._client.query(pack(query.row), timeout=timeout)))


def _closed(gid: str, result: Ended | Unknown) -> Closed:
    if isinstance(result, AlreadyDecided):
        return Closed(f"transaction {gid} was {OUTCOMES[result.state].value} already{f': {result.reason}' if result.reason else ''}")
    return Closed(f"transaction {gid} is not known to the coordinator: it was rolled back")


def _decision(result: Decision | Ended | Unknown) -> tuple[Outcome, str]:
    if isinstance(result, Decision):
        return OUTCOMES[result.state], result.reason
    if isinstance(result, Unknown):
        return Outcome.ROLLED_BACK, "the coordinator does not know it"
    raise BadRequest("it is longer ago than outcomes are remembered")


def _duration_ms(seconds: float) -> int:
    """An infinite time is sent as the largest integer, so that the coordinator refuses it and names its limit."""
    return max(1, int(min(seconds * 1000, INTEGER_MAX)))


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
