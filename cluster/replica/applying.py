"""Applies committed entries in order, in short time slices, and serves reads once the state is recent enough.

A time slice lasts about 2 ms, so that a long catch-up never blocks the event loop long enough to cause an election. An expensive entry can
take many slices. An unexpected exception from the state machine stops the replica immediately, because skipping an entry would make this
replica's state diverge from that of the other replicas.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import groupby, takewhile
from operator import itemgetter
from types import GeneratorType
from typing import NamedTuple, Protocol, TypeVar, cast

from quorate.clock import perf_counter
from quorate.cluster.scheduler import Scheduler
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, QuorateError, Unavailable, Uncertain
from quorate.protocols.core import NO_ORIGIN, Configuration, Entry, Kind, Snapshot, StateMachine, Token
from quorate.steps import Steps

T = TypeVar("T")

SLICE_S = 0.002
ENTRY_BYTES = 230
"""The memory overhead of a log entry, in addition to its data."""
RESPONSES_PER_STEP = 64
"""The number of waiting requests that are released or failed in one step."""
_RESPONDER = itemgetter(0)


class WriteResponder(Protocol):
    """The recipient of a response, which is either a client connection or a local caller. A closed connection discards late responses."""

    def reply(self, request_id: int, result: object) -> None: ...

    def fail(self, request_id: int, error: QuorateError) -> None: ...


class Responder(WriteResponder, Protocol):
    """A recipient that can also delay reads, whose responses can be much larger than their requests."""

    @property
    def takes_more(self) -> bool: ...

    def defer(self, work: Callable[[], None]) -> None:
        """Calls `work` once the responder can accept more responses."""


Waiter = tuple[WriteResponder, int, int]
"""A pending proposal, as a tuple of its `WriteResponder`, its request id and its memory size in bytes.

This is a plain tuple because a named tuple would be much slower to create.
"""


class Read(NamedTuple):
    """A read that is waiting for its read barrier. The `query` field holds either a function to call, or the argument for the state
    machine's `query` method. A function without side effects may return `Steps` instead of a result, and can then be called again.
    """

    responder: Responder
    request_id: int
    query: bytes | Callable[[], object]
    leader_term: int = 0
    """If this is set, the read needs only the proof that this node still leads in that term, and does not wait for expensive entries."""


class _Steps:
    """Iterates over a generator and keeps its return value, if any."""

    def __init__(self, steps: Iterator[None]) -> None:
        self._steps = cast("Generator[None, None, Iterator[None] | None]", steps)
        self.result: Iterator[None] | None = None

    def __iter__(self) -> Iterator[None]:
        self.result = yield from self._steps


class Applier:
    """The state machine of one replica, with its queues of committed entries and of reads that are waiting for an index."""

    def __init__(
        self,
        machine: StateMachine,
        initial: Configuration,
        wake: Callable[[], None],
        on_applied: Callable[[], None],
        on_failed: Callable[[Exception], None],
        scheduler: Scheduler,
        work_s: Callable[[], float] = perf_counter,
    ) -> None:
        self.machine = machine
        self._scheduler = scheduler
        self._work_s = work_s
        self.waiting: dict[Token, Waiter] = {}
        """This node's pending proposals, oldest first, keyed by the unique request token that is stored in `Entry.origin`."""
        self.waiting_reads = 0
        """The number of reads that are waiting for a log index to be applied."""
        self.unreported_bytes = 0
        """The memory size of the entries applied since `RequestHandler` last reset this counter."""
        self.applying_s = 0.0
        """The total time spent applying entries, which predicts the time to replay them."""
        self.index = 0
        """The index of the last applied entry."""
        self.term = 0
        self._initial = self.configuration = initial
        """The configuration as of `index`. It is the bootstrap configuration until an entry or a snapshot replaces it."""
        self._queue: deque[Entry] = deque()
        self.queued_index = 0
        """The index of the last entry that the core has delivered."""
        self._captures: dict[int, list[Callable[[], None]]] = {}
        self._suspension = ""
        """The reason why the state must not be used or changed, or an empty string."""
        self._reads: deque[tuple[int, list[Read]]] = deque()
        self._on_applied = on_applied
        self._on_failed = on_failed
        self._wake = wake
        self._holds = 0
        """The number of snapshot restores and pauses in progress. While this count is nonzero, committed entries are queued instead of
        applied.
        """
        self._released = asyncio.Event()
        self._steps: Steps[bytes] | None = None
        """The remaining steps of the first queued entry, if it has been started. They continue during a pause or a suspension."""
        self._between_entries = asyncio.Event()
        self._expected: Snapshot | None = None
        """The snapshot that is being restored. If several restores are pending, this is the newest snapshot."""
        self._stopped = False

    @property
    def backlog(self) -> int:
        """The number of entries that are committed but not yet applied."""
        return len(self._queue)

    @property
    def waiting_bytes(self) -> int:
        """The memory size of this node's pending proposals."""
        return sum([size for _, _, size in self.waiting.values()])

    def enqueue(self, entries: list[Entry]) -> None:
        self._queue.extend(entries)
        self.queued_index = entries[-1].index

    def read(self, index: int, reads: list[Read]) -> None:
        """Serves the given reads once the log entry at `index` has been applied."""
        self._reads.append((index, reads))
        self.waiting_reads += len(reads)
        if self._suspension:
            self._fail_reads(self._suspension)

    def run(self) -> None:
        """Applies committed entries for one time slice, and schedules the driver again if entries remain.

        The driver calls this method after it has processed each batch of inputs.
        """
        if self._stopped or ((self._holds or self._suspension) and self._steps is None):
            return
        if self._queue:
            began_s = self._work_s()
            try:
                self._apply_slice()
            except Exception as error:
                self._on_failed(error)
                return
            self.applying_s += self._work_s() - began_s
            self._on_applied()
        if self._reads:
            self._serve_reads()
        if self._queue:
            self._wake()

    def _apply_slice(self) -> None:
        queue, waiting, work_s = self._queue, self.waiting, self._work_s
        start = getattr(self.machine, "start_command", self.machine.apply)
        until = work_s() + SLICE_S
        while queue:
            entry = queue[0]
            if entry.kind == 0:  # Kind.COMMAND, inlined because this line runs for every write.
                result = self._steps or start(entry)
                if type(result) is GeneratorType and (result := self._continue(result, until)) is None:
                    return
                if waiting and (waiter := waiting.pop(entry.origin, None)) is not None:
                    responder, request_id, _ = waiter
                    responder.reply(request_id, result)
            else:
                self._apply_internal(entry)
            self.unreported_bytes += len(queue.popleft().data) + ENTRY_BYTES
            self.index = entry.index
            self.term = entry.term
            if self._captures:
                for capture in self._captures.get(entry.index, ()):
                    capture()
            if work_s() > until or self._holds or self._suspension:
                return

    def _continue(self, steps: Steps[bytes], until: float) -> bytes | None:
        """Runs the steps of an entry, and returns its result, or None if the time slice ends first."""
        try:
            next(steps)
            while self._work_s() <= until:
                next(steps)
        except StopIteration as end:
            self._end_steps()
            return cast(bytes, end.value)
        self._steps = steps
        self._between_entries.clear()
        return None

    def _end_steps(self) -> None:
        self._steps = None
        self._between_entries.set()

    def capture(self, index: int, read: Callable[[], T]) -> "asyncio.Future[T] | None":
        """Calls `read` when the state is exactly that of `index`, and returns its future result, or None if that moment has passed.

        The caller must cancel the future after a timeout, because a snapshot can skip the index.
        """
        if self.index > index or (self.index == index and (self._holds or self._steps)):
            return None
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def capture() -> None:
            if not result.done():
                try:
                    result.set_result(read())
                except Exception as error:
                    result.set_exception(error)

        def forget(_: object) -> None:
            self._captures[index].remove(capture)
            if not self._captures[index]:
                del self._captures[index]

        self._captures.setdefault(index, []).append(capture)
        result.add_done_callback(forget)
        if self.index == index:
            capture()
        return result

    def _apply_internal(self, entry: Entry) -> None:
        """Applies an entry that is not a command, meaning a configuration or an empty entry."""
        if entry.kind == Kind.CONFIGURATION:
            self.configuration = Configuration.decode(entry.data, entry.index)
        if entry.origin != NO_ORIGIN and (waiter := self.waiting.pop(entry.origin, None)) is not None:
            responder, request_id, _ = waiter
            responder.reply(request_id, None)

    def _serve_reads(self) -> None:
        ready: list[Read] = []
        later: deque[tuple[int, list[Read]]] = deque()
        for index, reads in self._reads:
            if index > self.index:
                later.append((index, reads))
            else:
                ready += reads
        self._reads = later
        self._scheduler.start(self._release_reads(ready))

    def _release_reads(self, ready: list[Read]) -> Steps[None]:
        for start in range(0, len(ready), RESPONSES_PER_STEP):
            if start:
                yield
            some = ready[start : start + RESPONSES_PER_STEP]
            self.waiting_reads -= len(some)
            for responder, reads in groupby(some, _RESPONDER):
                if isinstance(responder, ServerConnection):
                    responder.in_turn(self.answer, reads)
                else:
                    for read in reads:
                        self.answer(read)

    def answer(self, read: Read, *, is_large: bool = False) -> None:
        """Serves a read from the current state. If the result turns out to be large and there is no room for it, the read is deferred."""
        responder = read.responder
        if not (isinstance(responder, ServerConnection) or responder.takes_more):
            responder.defer(partial(self.answer, read))
            return
        try:
            result = self._start_query(read)
            if type(result) is GeneratorType:
                owner = responder if isinstance(responder, ServerConnection) else None
                self._scheduler.read(partial(self._answer_in_steps, read, [result], is_large), owner)
            elif type(result) is bytes and len(result) > SMALL_BYTES and not responder.takes_more:
                responder.defer(partial(self.answer, read))
            else:
                responder.reply(read.request_id, result)
        except Exception as error:
            _fail_query(read, error)

    def _start_query(self, read: Read) -> object:
        if self._suspension or self._stopped:
            raise Unavailable(self._suspension or "the read failed, because this replica has stopped")
        query = read.query
        return query() if callable(query) else getattr(self.machine, "start_query", self.machine.query)(query)

    def _answer_in_steps(self, read: Read, unstarted: list[object], is_large: bool) -> Steps[None]:
        """Runs the query in `unstarted`, or a new one if the scheduler has closed that. A large read needs room at its start."""
        responder = read.responder
        try:
            if not is_large or responder.takes_more:
                result = unstarted.pop() if unstarted else self._start_query(read)
                if type(result) is GeneratorType:
                    result = yield from _while_connected(read, result)
                if is_large or type(result) is not bytes or len(result) <= SMALL_BYTES or responder.takes_more:
                    responder.reply(read.request_id, result)
                    return
            responder.defer(partial(self.answer, read, is_large=True))
        except Exception as error:
            _fail_query(read, error)

    def fail_each(self, requests: Iterable[Read | Waiter], error: QuorateError) -> None:
        """Fails requests that are no longer tracked. If they are many, this takes several steps."""
        self._scheduler.start(_fail_in_steps(requests, error))

    def needs(self, snapshot: Snapshot) -> bool:
        """Returns True if the snapshot is ahead of all entries that this node knows to be committed."""
        return snapshot.index > max(self.index, self.queued_index)

    def roll_back(self, snapshot: Snapshot) -> None:
        """Prepares to restore a snapshot that can be older than the applied state.

        This does the same as `expect`, and also fails all pending reads, because the log indexes that they wait for belong to the discarded
        history.
        """
        self.expect(snapshot)
        self.index, self.term = snapshot.index, snapshot.term
        self._fail_reads("this node has discarded its log history; retry the read")

    def _fail_reads(self, reason: str) -> None:
        abandoned = [read for _, reads in self._reads for read in reads]
        self._reads.clear()
        self.waiting_reads -= len(abandoned)
        self.fail_each(abandoned, Unavailable(reason))

    def suspend(self, reason: str) -> None:
        """Stops applying entries and serving reads. Committed entries are queued until `resume`."""
        self._suspension = reason
        self._fail_waiting(Uncertain(reason))
        self._fail_reads(reason)

    async def replace(self, snapshot: Snapshot, chunks: Iterable[bytes], scheduler: Scheduler) -> None:
        """Replaces the state of a suspended replica with a snapshot that the core does not know of. Queued entries are kept."""
        assert self._suspension, "suspend() must be called first"
        if self._steps is not None:
            await self._between_entries.wait()
        if self._holds > 0 or snapshot.index < self.index:
            raise Unavailable("another snapshot was being installed; try again")
        self._hold()
        self._expected = snapshot
        try:
            await self.restore(snapshot, chunks, scheduler)
        except Exception:
            if self._holds:
                self._release()
            raise

    def resume(self) -> None:
        """Ends a suspension. The core must have delivered all entries that the state includes."""
        assert self.queued_index >= self.index, (self.queued_index, self.index)
        while self._queue and self._queue[0].index <= self.index:
            self._queue.popleft()
        self._suspension = ""
        self._wake()

    def expect(self, snapshot: Snapshot) -> None:
        """Prepares to restore the snapshot.

        Queued entries are dropped, because the snapshot already includes them. Entries that commit later are applied after the restore.
        """
        self._hold()
        self._expected = snapshot
        self._queue.clear()
        self._end_steps()
        self.queued_index = snapshot.index
        # The snapshot might include the entries of pending proposals. Those entries would never be applied individually, so their callers
        # would wait forever.
        self._fail_waiting(Uncertain(f"a snapshot up to entry {snapshot.index} replaced the log; the command may have been applied"))

    async def restore(self, snapshot: Snapshot, chunks: Iterable[bytes], scheduler: Scheduler) -> None:
        """Replaces the state with the snapshot that was passed to `expect`, yielding to the event loop between steps.

        Local reads see the old state until the new state is complete.
        """
        assert self._holds, "expect() must be called first"
        await scheduler.run(self._restore(snapshot, chunks), self)

    def _restore(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> Steps[None]:
        steps = _Steps(self.machine.restore(chunks))
        for _ in steps:
            yield
            if self._stopped:
                return
            if snapshot is not self._expected:
                # A newer snapshot is being restored concurrently, and the older one must not finish last.
                self._release()
                return
        self.index, self.term = snapshot.index, snapshot.term
        self.configuration = snapshot.configuration if snapshot.index else self._initial
        self.unreported_bytes += snapshot.size
        self._on_applied()
        self._release()
        yield from steps.result or ()

    def _hold(self) -> None:
        self._holds += 1
        self._released.clear()

    def _release(self) -> None:
        self._holds -= 1
        if not self._holds:
            self._released.set()
            self._wake()

    @contextlib.asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Stops applying entries for the duration of the `async with` block. Committed entries and reads are queued in the meantime."""
        while (self._holds or self._steps) and not self._stopped:
            if self._holds:
                await self._released.wait()
                continue
            self._hold()  # The next entry must not be begun.
            try:
                await self._between_entries.wait()
            finally:
                self._release()
        if self._stopped or self._suspension:
            raise Unavailable(self._suspension or "the request failed, because this replica has stopped")
        self._hold()
        try:
            yield
        finally:
            self._release()

    def fail_proposal(self, token: Token, error: QuorateError) -> None:
        waiter = self.waiting.pop(token, None)
        if waiter is not None:
            responder, request_id, _ = waiter
            responder.fail(request_id, error)

    def fail_proposals_until(self, token: Token, reason: str) -> None:
        """Fails all pending proposals up to and including the proposal with the given request token.

        The proposals fail with `Uncertain`, because they have timed out but might still commit.
        """
        overdue = list(takewhile(token.__ge__, self.waiting))
        self.fail_each([self.waiting.pop(each) for each in overdue], Uncertain(reason))

    def fail_all(self, error: QuorateError) -> None:
        """Fails all pending proposals and reads, because the replica is stopping."""
        self._stopped = True
        self._end_steps()
        self._released.set()
        self._fail_waiting(error)
        for _, reads in self._reads:
            for read in reads:
                read.responder.fail(read.request_id, error)
        self._reads.clear()

    def _fail_waiting(self, error: QuorateError) -> None:
        abandoned = list(self.waiting.values())
        self.waiting.clear()
        self.fail_each(abandoned, error)


def _fail_in_steps(requests: Iterable[Read | Waiter], error: QuorateError) -> Steps[None]:
    for number, (responder, request_id, *_) in enumerate(requests, 1):
        responder.fail(request_id, error)
        if number % RESPONSES_PER_STEP == 0:
            yield


def _while_connected(read: Read, steps: Steps[object]) -> Steps[object]:
    """Runs a query at the expense of its connection, and abandons it if the connection closes."""
    connection = read.responder
    if not isinstance(connection, ServerConnection):
        return (yield from steps)
    with contextlib.closing(steps):
        while connection.is_open:
            try:
                next(steps)
            except StopIteration as end:
                return end.value
            connection.hold(read.request_id)
            yield
    raise Unavailable("the connection is closed")


def _fail_query(read: Read, error: Exception) -> None:
    # A query changes nothing, so a failing query affects only its caller.
    read.responder.fail(read.request_id, error if isinstance(error, QuorateError) else BadRequest(f"the query failed: {error!r}"))
