"""Applies committed entries in order, in short time slices.

A time slice lasts about 2 ms, so that a long catch-up never blocks the event loop long enough to cause an election. An expensive entry can
take many slices. An unexpected exception from the state machine stops the replica immediately, because skipping an entry would make this
replica's state diverge from that of the other replicas.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import takewhile
from typing import Any, Final, cast

from quorate.clock import perf_counter
from quorate.cluster.replica.reading import Read, ReadQueue, Waiter, fail_in_steps
from quorate.cluster.scheduler import Scheduler
from quorate.errors import QuorateError, Unavailable, Uncertain
from quorate.protocols.core import NO_ORIGIN, Configuration, Entry, Kind, Snapshot, StateMachine, Token
from quorate.protocols.core.machine import hooks_of
from quorate.steps import Steps, is_steps

SLICE_S = 0.002
ENTRY_BYTES: Final = 230
"""The memory overhead of a log entry, in addition to its data."""


class _Steps:
    """Iterates over a generator and keeps its return value, if any."""

    def __init__(self, steps: Iterator[None]) -> None:
        self._steps = cast("Generator[None, None, Iterator[None] | None]", steps)
        self.result: Iterator[None] | None = None

    def __iter__(self) -> Iterator[object]:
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
        self._hooks = hooks_of(machine)
        self._scheduler = scheduler
        self._work_s = work_s
        self.waiting: dict[Token, Waiter] = {}
        """This node's pending proposals, oldest first, keyed by the unique request token that is stored in `Entry.origin`."""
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
        self.reads = ReadQueue(self._hooks.start_query, scheduler)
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
        if self.reads.count:
            self.reads.serve(self.index)
        if self._queue:
            self._wake()

    def _apply_slice(self) -> None:
        queue, waiting, work_s = self._queue, self.waiting, self._work_s
        start = self._hooks.start_command
        until = work_s() + SLICE_S
        while queue:
            entry = queue[0]
            if entry.kind == 0:  # Kind.COMMAND, inlined because this line runs for every write.
                result: Any = self._steps or start(entry)
                if type(result) is not bytes and is_steps(result) and (result := self._continue(result, until)) is None:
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

    def capture[T](self, index: int, read: Callable[[], T]) -> asyncio.Future[T] | None:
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

        self._captures.setdefault(index, []).append(capture)
        result.add_done_callback(partial(self._forget_capture, index, capture))
        if self.index == index:
            capture()
        return result

    def _forget_capture(self, index: int, capture: Callable[[], None], _: object) -> None:
        self._captures[index].remove(capture)
        if not self._captures[index]:
            del self._captures[index]

    def _apply_internal(self, entry: Entry) -> None:
        """Applies an entry that is not a command, meaning a configuration or an empty entry."""
        if entry.kind == Kind.CONFIGURATION:
            self.configuration = Configuration.decode(entry.data, entry.index)
        if entry.origin != NO_ORIGIN and (waiter := self.waiting.pop(entry.origin, None)) is not None:
            responder, request_id, _ = waiter
            responder.reply(request_id, None)

    def fail_each(self, requests: Iterable[Read | Waiter], error: QuorateError) -> None:
        """Fails requests that are no longer tracked. If they are many, this takes several steps."""
        self._scheduler.start(fail_in_steps(requests, error))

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
        self.reads.fail("this node has discarded its log history; retry the read")

    def suspend(self, reason: str) -> None:
        """Stops applying entries and serving reads. Committed entries are queued until `resume`."""
        self._suspension = self.reads.suspension = reason
        self._fail_waiting(Uncertain(reason))
        self.reads.fail(reason)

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
        self._suspension = self.reads.suspension = ""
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

    def paused(self) -> _Pause:
        """Stops applying entries for the duration of the `async with` block. Committed entries and reads are queued in the meantime."""
        return _Pause(self)

    async def _pause(self) -> None:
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
        self.reads.stop(error)

    def _fail_waiting(self, error: QuorateError) -> None:
        abandoned = list(self.waiting.values())
        self.waiting.clear()
        self.fail_each(abandoned, error)


class _Pause:
    """The context manager of `Applier.paused`. mypyc cannot compile the asynchronous generator that `asynccontextmanager` needs."""

    def __init__(self, applier: Applier) -> None:
        self._applier = applier

    async def __aenter__(self) -> None:
        await self._applier._pause()

    async def __aexit__(self, *exception: object) -> None:
        self._applier._release()
