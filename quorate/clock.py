"""Clocks and timers: the real ones, a skewed one for faults, and a manual one for tests.

Other modules do not import `time`; an import contract in pyproject.toml enforces that and lists the stand-alone exceptions. Leases and
elections are timed by the boot clock, which is monotonic and keeps counting while the machine is suspended.

asyncio is imported only where it is used, because commands such as `quorate logs` load this module and need no event loop.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cached_property, partial
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Protocol

from quorate.errors import BadRequest

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

NS_PER_MS, NS_PER_S = 1_000_000, 1_000_000_000
TIMEOUT_S_MAX = 24 * 3600.0
"""A longer timeout is a mistake: the caller probably meant milliseconds."""
_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

# These are aliases and not wrappers, because hot paths call them.
boot_ns = partial(time.clock_gettime_ns, _BOOTTIME)
monotonic = time.monotonic
perf_counter = time.perf_counter
perf_counter_ns = time.perf_counter_ns
thread_time = time.thread_time
unix_s = time.time


def unix_ms() -> int:
    """Returns the time of day, for what is compared between machines or shown to people. It can jump in either direction."""
    return time.time_ns() // 1_000_000


def utc_now() -> datetime:
    return datetime.now(UTC)


def utc_date(at_unix_s: float) -> str:
    """Returns the date of a Unix time, such as "2031-04-09"."""
    return time.strftime("%F", time.gmtime(at_unix_s))


class Clock(Protocol):
    """A monotonic clock. `quorate.protocols.core.Clock` is the same interface, for pure code that must not import this module."""

    def now_ms(self) -> int: ...


class Cancellable(Protocol):
    """A timer that can be cancelled before it fires."""

    def cancel(self) -> None: ...


class Timing(Protocol):
    """A clock with timers, as clients and primitives use it."""

    def now_ms(self) -> int: ...

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> Cancellable: ...


class PreciseTiming(Protocol):
    """A clock with timers in nanoseconds, for the fault proxy, whose delays can be shorter than a millisecond."""

    def now_ns(self) -> int: ...

    def call_at(self, when_ns: int, callback: Callable[[], object]) -> Cancellable: ...


class BootClock:
    """The machine's CLOCK_BOOTTIME."""

    def now_ms(self) -> int:
        return time.clock_gettime_ns(_BOOTTIME) // 1_000_000

    def now_ns(self) -> int:
        return time.clock_gettime_ns(_BOOTTIME)


class LoopTiming:
    """The real Timing and PreciseTiming: the boot clock, unless another clock is given, with the timers of the running event loop."""

    def __init__(self, clock: Clock | None = None) -> None:
        from asyncio import get_running_loop

        self._running_loop = get_running_loop
        self.now_ms: Callable[[], int] = (clock or BootClock()).now_ms
        self.now_ns = ns_reader(clock)

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> Cancellable:
        return self._running_loop().call_later(delay_ms / 1000, callback)

    def call_at(self, when_ns: int, callback: Callable[[], object]) -> Cancellable:
        """The loop has a clock of its own, so a callback that must not run early has to check the time."""
        return self._first_loop.call_later(max(0, when_ns - self.now_ns()) / NS_PER_S, callback)

    @cached_property
    def _first_loop(self) -> "AbstractEventLoop":
        """The proxy has one loop and calls `call_at` for each delayed frame, and looking up the running loop costs a system call."""
        return self._running_loop()


class SkewedClock:
    """Another clock as a faulty machine would see it: ahead or behind, and running fast or slow.

    It may go back, as a bad clock does; callers that count ticks must take that as no time passed.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.skew()

    def now_ms(self) -> int:
        now_ms = self._clock.now_ms()
        return now_ms + self._ahead_ms(now_ms)

    def skew(self, *, offset_ms: int = 0, drift_ppm: int = 0) -> None:
        """From now on so far ahead of the true time, and fast by so many parts per million, whatever was before. Without either: right."""
        self._since_ms, self._offset_ms, self._drift_ppm = self._clock.now_ms(), offset_ms, drift_ppm

    @property
    def offset_ms(self) -> int:
        """How far it is ahead of the true time."""
        return self._ahead_ms(self._clock.now_ms())

    @property
    def drift_ppm(self) -> int:
        return self._drift_ppm

    def _ahead_ms(self, now_ms: int) -> int:
        return self._offset_ms + (now_ms - self._since_ms) * self._drift_ppm // 1_000_000


class ManualTimer:
    """A timer of a ManualClock."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self.callback: Callable[[], object] | None = callback

    def cancel(self) -> None:
        self.callback = None


class ManualClock:
    """A Timing for tests that moves only when it is told to: `clock.advance(10)` lets ten seconds pass."""

    def __init__(self) -> None:
        self._now_ns = 0
        self._timers: list[tuple[int, int, ManualTimer]] = []
        self._numbers = count()

    def now_ms(self) -> int:
        return self._now_ns // NS_PER_MS

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> ManualTimer:
        return self._call_at(self._now_ns + delay_ms * NS_PER_MS, callback)

    def advance(self, seconds: float) -> None:
        """Moves the clock on, and fires the timers that become due, in order. Tasks that they wake run at the next `await`."""
        self._advance_to(self._now_ns + round(seconds * 1000) * NS_PER_MS)

    def _call_at(self, when_ns: int, callback: Callable[[], object]) -> ManualTimer:
        timer = ManualTimer(callback)
        heappush(self._timers, (when_ns, next(self._numbers), timer))
        return timer

    def _advance_to(self, end_ns: int) -> None:
        while self._fire_next(end_ns):
            pass
        self._now_ns = end_ns

    def _fire_next(self, end_ns: int) -> bool:
        """Moves to the next timer and fires it. Returns False if none is due by `end_ns`."""
        while self._timers and self._timers[0][0] <= end_ns:
            due_ns, _, timer = heappop(self._timers)
            if timer.callback is not None:
                self._now_ns = max(self._now_ns, due_ns)
                timer.callback()
                return True
        return False


def ns_reader(clock: Clock | None) -> Callable[[], int]:
    """Returns a function that reads `clock` in nanoseconds, or the boot clock if it is None."""
    return boot_ns if clock is None else lambda: clock.now_ms() * 1_000_000


def sleep_blocking(seconds: float) -> None:
    """Pauses the calling thread. It is not an alias, so that a test can replace `time.sleep`."""
    time.sleep(seconds)


async def sleep(timing: Timing, delay_ms: int) -> None:
    """Pauses the calling task, and leaves no timer behind if the task is cancelled."""
    import asyncio

    woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    timer = timing.call_later(delay_ms, lambda: None if woken.done() else woken.set_result(None))
    try:
        await woken
    finally:
        timer.cancel()


def to_ms(seconds: float, *, seconds_max: float = TIMEOUT_S_MAX) -> int:
    """Converts a caller's time to whole milliseconds. Raises BadRequest unless it is a number above 0 and at most `seconds_max`."""
    try:
        if seconds is not True and 0 < seconds <= seconds_max:
            return max(1, round(seconds * 1000))
    except TypeError:
        pass
    raise BadRequest(f"a time is in seconds, above 0 and up to {seconds_max:.0f}, not {seconds!r:.40}")
