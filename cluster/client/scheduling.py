"""The client's backoff and lists of waiters.

The client reads the time and schedules delays only through a `Timing` object, so that tests can control the clock and the timers.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from weakref import WeakValueDictionary

from quorate.backoff import Backoff
from quorate.errors import Overloaded, QuorateError

FAILOVER_STEP_MS = 10
"""The amount by which the retry delay grows with each of the first few attempts. It is small, because an election takes only tens of
milliseconds and longer delays would prolong the outage that callers see.
"""
FAILOVER_ATTEMPT_COUNT = 25
"""The number of attempts that use short retry delays. Together they take about a second. A failure that lasts longer is treated as an
outage.
"""
OUTAGE_BACKOFF_MS = Backoff(40, 500)
"""The backoff during an outage. Each client polls an unavailable cluster about twice a second."""

WAITERS_MAX = 100_000
"""The maximum number of waiters in one list. Each waiter is a coroutine that uses about two kilobytes. Additional callers get
Overloaded.
"""

WAKE_UPS_MAX = 128
"""The maximum number of tasks that `wake` resumes in one iteration of the event loop. Every pending wake-up allocates objects, and 700 new
objects start a garbage collection. Waking 10,000 tasks at once would start 20 collections, which cost half as much again as the tasks.
"""


_wake_ups: WeakValueDictionary[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]] = WeakValueDictionary()
"""The futures that `wake` has yet to resolve, for each event loop. Only the scheduled callback keeps a queue alive."""


def backoff_ms(attempt: int, rng: Random) -> int:
    """Returns the delay after a failed attempt. Attempts are numbered from 0. Jitter prevents many clients from retrying at the
    same time.
    """
    if attempt < FAILOVER_ATTEMPT_COUNT:
        pause = min(OUTAGE_BACKOFF_MS.first, FAILOVER_STEP_MS * (attempt + 1))
    else:
        pause = OUTAGE_BACKOFF_MS.delay(attempt - FAILOVER_ATTEMPT_COUNT)
    return rng.randint(pause // 2, pause)


def wake(waiters: list[asyncio.Future[None]]) -> None:
    """Resolves futures of one event loop. A single future is resolved at once. Several are resolved in order, WAKE_UPS_MAX in each
    iteration of the loop, together with those of the loop's other clients.
    """
    if len(waiters) == 1:
        if not waiters[0].done():
            waiters[0].set_result(None)
        return
    loop = waiters[0].get_loop()
    queue = _wake_ups.get(loop)
    if not queue:
        queue = _wake_ups[loop] = deque()
        loop.call_soon(_wake_some, queue, loop)
    queue.extend(waiters)


def _wake_some(queue: deque[asyncio.Future[None]], loop: asyncio.AbstractEventLoop) -> None:
    for _ in range(min(len(queue), WAKE_UPS_MAX)):
        if not (waiter := queue.popleft()).done():
            waiter.set_result(None)
    if queue:
        loop.call_soon(_wake_some, queue, loop)


class Waiters[T]:
    """A bounded list of futures that wait for the same event, in order of arrival."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._waiting: list[tuple[asyncio.Future[T], int]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, deadline_ms: int) -> asyncio.Future[T]:
        if len(self._waiting) >= WAITERS_MAX:
            raise Overloaded(
                f"{WAITERS_MAX} requests from this client are already waiting for {self._what}; send fewer concurrent requests"
            )
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.append((future, deadline_ms))
        return future

    def resolve(self, value: T, count: int = WAITERS_MAX) -> None:
        waiting = self._waiting[:count]
        del self._waiting[:count]
        for future, _ in waiting:
            if not future.done():
                future.set_result(value)

    def fail(self, make_error: Callable[[], QuorateError]) -> None:
        waiting, self._waiting = self._waiting, []
        for future, _ in waiting:
            if not future.done():
                future.set_exception(make_error())

    def sweep(self, now_ms: int, make_error: Callable[[], QuorateError]) -> bool:
        """Fails the waiters that have timed out and drops the cancelled ones. Returns whether any waiters remain."""
        if not self._waiting:
            return False
        keep = [entry for entry in self._waiting if entry[1] > now_ms and not entry[0].done()]
        if len(keep) < len(self._waiting):
            overdue = [future for future, deadline_ms in self._waiting if deadline_ms <= now_ms and not future.done()]
            self._waiting = keep
            for future in overdue:
                future.set_exception(make_error())
        return bool(keep)
