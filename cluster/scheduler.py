"""Shares a node's event loop fairly between its clients and its background work.

Connections are sorted into classes by the time that they usually need before they are idle again. New connections and the node's own work
are two more classes. The classes share the time equally, by start-time fair queueing. So do the members of the heaviest class and the
node's own jobs, while the members of the other classes take turns. A light client therefore does not queue behind heavy ones, however many
they are, and nobody starves.

Consensus messages and timers do not pass through the scheduler, so they wait for at most one turn.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import closing
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Final

from mypy_extensions import mypyc_attr

from quorate.clock import perf_counter
from quorate.steps import Steps

Job = Callable[[], object]

STEP_S: Final = 0.00025
"""The time for long work in one iteration of the event loop. A write needs about four iterations, and waits this long in each."""
TURN_S_MAX: Final = 0.004
"""The time for requests as they arrive in one iteration, and again for those that had to wait. It lets about a hundred writes share a log
record. While a much lighter client is active, a connection gets only STEP_S.
"""
LIGHT_TURN_S_MAX: Final = 0.012
"""The time for the arriving requests of the two lightest classes. Queueing such a request costs about as much as serving it."""
LIGHT_S, CLASS_COUNT = 0.0001, 6
"""The time that the connections of class 0 need at most, and the number of classes. The time doubles from class to class."""
NEW_COUNT: Final = 4
"""The number of times that a connection becomes idle before it is no longer new."""
ACTIVE_S: Final = 0.1
"""How long after its last request a light client keeps the turns of heavy ones short."""
CREDIT_FACTOR, CREDIT_S_MAX = 8, 2.0
"""The credit that a connection earns for each second of light work, and the most that it can have."""
WAKE_S: Final = 0.00005
"""The least time that is charged for waking a task, whose work happens after the turn and so cannot be measured."""
CROWD_COUNT: Final = 100
"""The number of waiting owners that is more than one turn can serve."""
READS_MAX: Final = 4
"""The number of long reads that run at once. Each holds a frozen view, which slows every write, and its partial result."""
SHORT_READ_S: Final = 0.001
"""A read that ends within this time does not wait for the long ones."""

_HEAVY_S: Final = LIGHT_S * (1 << CLASS_COUNT - 2)
_NEW, _NODE = CLASS_COUNT, CLASS_COUNT + 1
URGENT: Final = _NODE + 1
"""The class of lease renewals. A tunnel that forwards them never leaves it, and is served as its requests arrive."""
_RENEWALS: Final[object] = sentinel("_RENEWALS")


class Share:
    """The jobs of one owner, and the time that they have used."""

    __slots__ = ("busy_s", "credit_s", "idle_count", "is_connection", "jobs", "lead_s", "owner", "rank", "usual_s")

    def __init__(self, owner: Hashable, *, is_connection: bool) -> None:
        self.owner = owner
        self.is_connection = is_connection
        self.jobs: deque[Job] = deque()
        """The jobs that wait, after the one that is running."""
        self.busy_s = 0.0
        """The time used since the owner was last idle."""
        self.idle_count = 0
        self.usual_s = LIGHT_S
        """The moving average of `busy_s`."""
        self.credit_s = 0.0
        """The time for which a connection that has long been light can work off a backlog without joining the heaviest class."""
        self.lead_s = 0.0
        """The duration of the last job, which the others in the class may catch up with before the next one."""
        self.rank = _NEW if is_connection else _NODE
        """The number of the class."""


class _Class:
    """A heap of the shares that have jobs, by their virtual start time."""

    __slots__ = ("shares", "start_s", "virtual_s")

    def __init__(self) -> None:
        self.shares: list[tuple[float, int, Share]] = []
        self.virtual_s = 0.0
        self.start_s = 0.0
        """The virtual start time of this class among the classes."""


@mypyc_attr(weakrefs=True)
class Scheduler:
    """Runs short jobs for a bounded time in each iteration of the event loop. The owner of a client's job is its connection."""

    def __init__(self, work_s: Callable[[], float] = perf_counter) -> None:
        self.work_s = work_s
        self.on_busy: Callable[[], None] = lambda: None
        self._shares: dict[Hashable, Share] = {}
        self._classes = [_Class() for _ in range(URGENT + 1)]
        self._waiting: list[_Class] = []
        self._virtual_s = self._backlog_since_s = 0.0
        self._numbers = count()
        self._active_until_s = [0.0] * CLASS_COUNT
        self._last_active: list[Share | None] = [None] * CLASS_COUNT
        self._is_scheduled = False
        self._began_s = self._inline_s = self._charged_s = self._batch_end_s = 0.0
        self._is_batching = False
        self._readers: set[Hashable] = set()
        self._reads: dict[Hashable, deque[Steps[None]]] = {}

    @property
    def is_crowded(self) -> bool:
        """True if so many owners wait for their turn that optional work should be postponed."""
        return sum([len(each.shares) for each in self._waiting]) >= CROWD_COUNT

    def join(self, connection: Hashable) -> Share:
        """Starts to keep track of the time that a connection uses."""
        share = self._shares[connection] = Share(connection, is_connection=True)
        return share

    def leave(self, share: Share) -> None:
        """Forgets an owner once its remaining jobs have run."""
        share.is_connection = False
        if not share.jobs:
            del self._shares[share.owner]
            share.owner = None

    def add(self, job: Job, owner: Hashable = None) -> None:
        """Runs `job` once, after the earlier jobs of `owner`. A job that has more to do adds itself again."""
        share = self._shares.get(owner)
        if share is None:
            share = self._shares[owner] = Share(owner, is_connection=False)
        if not share.jobs:
            self._enqueue(share)
        share.jobs.append(job)
        if not self._is_scheduled:
            self._schedule()

    def add_urgent(self, job: Job) -> None:
        """Runs a short job in the class of lease renewals, where it waits for no client's turn."""
        if _RENEWALS not in self._shares:
            share = self._shares[_RENEWALS] = Share(_RENEWALS, is_connection=False)
            share.rank = URGENT
        self.add(job, _RENEWALS)

    # Computations in steps

    def start(self, steps: Steps[None], owner: Hashable = None) -> None:
        """Runs the first step of a computation now, and each further step as a job."""
        for _ in steps:
            self.add(partial(self.start, steps, owner), owner)
            break

    async def run[T](self, steps: Steps[T], owner: Hashable = None) -> T:
        """Runs each step of a computation as a job, and returns its result. Cancellation closes the generator."""
        outcome: Outcome[T] = Outcome()
        with closing(steps), closing(outcome.of(steps)) as reporting:
            self.add(partial(self.start, reporting, owner), owner)
            return await outcome.result()

    def read(self, build: Callable[[], Steps[None]], owner: Hashable = None) -> None:
        """Does the same as `start` for a computation that holds a frozen view, of which only a few run at once and one for each owner.

        If a long one has to wait, it is closed and built again, so it must have no effect before its last step.
        """
        steps, end_s = build(), self.work_s() + SHORT_READ_S
        for _ in steps:
            if len(self._readers) < READS_MAX and owner not in self._readers:
                self._admit(steps, owner)
                return
            if self.work_s() >= end_s:
                steps.close()
                self._reads.setdefault(owner, deque()).append(build())

    def _admit(self, steps: Steps[None], owner: Hashable) -> None:
        self._readers.add(owner)
        self.add(partial(self._continue_read, steps, owner), owner)

    def _continue_read(self, steps: Steps[None], owner: Hashable) -> None:
        has_ended: bool | None = True
        try:
            has_ended = next(steps, True)
        finally:
            if has_ended:
                self._end_read(owner)
            else:
                self._admit(steps, owner)

    def _end_read(self, owner: Hashable) -> None:
        self._readers.remove(owner)
        if owner in self._reads:
            self._reads[owner] = self._reads.pop(owner)
        for other, reads in self._reads.items():
            if other not in self._readers:
                self._admit(reads.popleft(), other)
                if not reads:
                    del self._reads[other]
                return

    # Requests

    def begin(self, share: Share) -> float:
        """Returns the value of `work_s` until which a connection may work without a job and must then call `end`, or 0 if it may not."""
        now_s = self._began_s = self.work_s()
        if share.rank < 2:  # Splitting a burst would split its log record. One that takes longer than this changes the class.
            return now_s + _HEAVY_S if self._inline_s < LIGHT_TURN_S_MAX else 0.0
        if share.rank == URGENT:
            return now_s + TURN_S_MAX
        if self._inline_s >= TURN_S_MAX or self._classes[share.rank].shares or self._is_outweighed(share.rank, now_s):
            return 0.0
        return now_s + TURN_S_MAX - self._inline_s

    def end(self, share: Share) -> None:
        now_s = self.work_s()
        used_s = now_s - self._began_s
        self._inline_s += used_s
        if used_s < LIGHT_S and not share.rank:  # A shortcut for the most common request, which cannot change the class.
            share.usual_s = 0.75 * share.usual_s + 0.25 * used_s
            self._active_until_s[0], self._last_active[0] = now_s + ACTIVE_S, share
        else:
            self._record(share, used_s, now_s)
        if self._inline_s > STEP_S and not self._is_scheduled:
            self._schedule()  # Only a turn shows that the iteration has ended.

    def call(self, job: Job, share: Share) -> None:
        """Runs a connection's job now if the iteration has time left, and otherwise adds it."""
        self._batch_end_s = self.begin(share)
        if self._batch_end_s:
            job()
            self._began_s, self._charged_s = self._began_s - self._charged_s, 0.0
            self.end(share)
        else:
            self.add(job, share.owner)

    def now_s(self) -> float:
        """Returns the time, including the work that the running job has been charged in advance."""
        return self.work_s() + self._charged_s

    def end_s(self) -> float:
        """Returns the value of `now_s` at which a job has to stop one kind of work on a batch of requests."""
        self._is_batching = True
        end_s = self.work_s() + self._charged_s + STEP_S
        return end_s if end_s > self._batch_end_s else self._batch_end_s

    def wake(self, waiter: asyncio.Future[None], work_s: float = 0.0) -> None:
        """Wakes the task that awaits `waiter`, and charges the running job for the task's work."""
        if not waiter.done():
            waiter.set_result(None)
            self._charged_s += WAKE_S + work_s
            self._is_batching = True

    async def turn(self, owner: Hashable = None, work_s: float = 0.0) -> None:
        """Waits until the calling task may do one step of work, which it expects to take `work_s`."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.add(partial(self.wake, waiter, work_s), owner)
        await waiter

    # Turns

    def _is_outweighed(self, rank: int, now_s: float) -> bool:
        """Returns True if a client is active that is at least two classes lighter. Similar clients often differ by one class."""
        return rank == _NODE or max(self._active_until_s[: rank - 1]) > now_s

    def _record(self, share: Share, used_s: float, now_s: float) -> None:
        share.lead_s = used_s
        if not share.is_connection or share.rank == URGENT:
            return
        busy_s, usual_s = share.busy_s + used_s, share.usual_s
        if share.jobs:
            share.busy_s, needed_s = busy_s, max(busy_s, usual_s)
        else:
            # A sample is capped, so that one pause of the process does not make a light client heavy.
            needed_s = share.usual_s = 0.75 * usual_s + 0.25 * min(busy_s, 8 * usual_s + LIGHT_S, 4 * _HEAVY_S)
            share.busy_s = 0.0
            share.idle_count += 1
        if share.rank < CLASS_COUNT and self._last_active[share.rank] is share:
            self._active_until_s[share.rank] = 0.0  # A connection must not give way to its own past.
        if needed_s >= _HEAVY_S:
            share.credit_s = max(0.0, share.credit_s - used_s)
            share.rank = CLASS_COUNT - (2 if share.credit_s else 1)
        elif share.idle_count >= NEW_COUNT:
            share.credit_s = min(share.credit_s + CREDIT_FACTOR * used_s, CREDIT_S_MAX)
            share.rank = int(needed_s / LIGHT_S).bit_length()
            self._active_until_s[share.rank], self._last_active[share.rank] = now_s + ACTIVE_S, share

    def _enqueue(self, share: Share) -> None:
        chosen = self._classes[share.rank]
        if not chosen.shares:
            if chosen.start_s < self._virtual_s:
                chosen.start_s = self._virtual_s
            self._waiting.append(chosen)
        # A pause of the process can make any job look long. Among thousands of similar clients, catching up with it would take seconds.
        lead_s = share.lead_s if share.rank in (CLASS_COUNT - 1, _NODE) else LIGHT_S
        heappush(chosen.shares, (chosen.virtual_s + lead_s, next(self._numbers), share))

    def _schedule(self) -> None:
        self._is_scheduled = True
        self.on_busy()
        asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        # Long work gets as much time as the requests that needed no job, so that it keeps up with them.
        long_s, left_s, self._inline_s = max(STEP_S, self._inline_s), TURN_S_MAX, 0.0
        if self._backlog_since_s:  # Replicating and applying can fill the iterations, and must not starve the jobs.
            owed_s = min((self.work_s() - self._backlog_since_s) / 2, LIGHT_TURN_S_MAX)
            long_s, left_s = max(long_s, owed_s), max(left_s, owed_s)
        try:
            while self._waiting and long_s > 0 and left_s > 0:
                used_s = self._run_next(left_s)
                left_s -= used_s
                if not (self._is_batching and self._batch_end_s):
                    long_s -= used_s
        finally:
            self._is_scheduled = False
            self._backlog_since_s = self.work_s() if self._waiting else 0.0
            if self._waiting:
                self._schedule()

    def _run_next(self, left_s: float) -> float:
        waiting = self._waiting
        chosen = waiting[0] if len(waiting) == 1 else min(waiting, key=lambda each: each.start_s)
        self._virtual_s = chosen.start_s
        chosen.virtual_s, _, share = heappop(chosen.shares)
        if not chosen.shares:
            waiting.remove(chosen)
        began_s, self._is_batching = self.work_s(), False
        self._batch_end_s = 0.0 if share.rank > 1 and self._is_outweighed(share.rank, began_s) else began_s + left_s
        try:
            share.jobs[0]()
        finally:
            share.jobs.popleft()
            now_s = self.work_s()
            used_s, self._charged_s = now_s - began_s + self._charged_s, 0.0
            chosen.start_s += used_s
            self._record(share, used_s, now_s)
            if share.jobs:
                self._enqueue(share)
            elif not share.is_connection:
                self.leave(share)
        return used_s


class Outcome[T]:
    """Passes the result of a computation to a task. Unlike a future, it leaves no reference cycle when the computation raises."""

    def __init__(self) -> None:
        self.is_abandoned = False
        """True once the task has stopped waiting."""
        self._is_known = asyncio.Event()
        self._errors: list[Exception] = []

    def of(self, steps: Steps[T]) -> Steps[None]:
        try:
            self._value = yield from steps
        except Exception as error:
            if not self.is_abandoned:
                self._errors.append(error)
        self._is_known.set()

    async def result(self) -> T:
        try:
            await self._is_known.wait()
        finally:
            self.is_abandoned = True
        if self._errors:
            raise self._errors.pop()
        return self._value
