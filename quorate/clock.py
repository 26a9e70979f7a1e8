"""The only module that reads time. The clock is monotonic and counts the time that the machine or the process is suspended."""

import time
from functools import partial

from quorate.protocols.core import Clock

_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

boot_ns = partial(time.clock_gettime_ns, _BOOTTIME)
"""BootClock's nanoseconds, for those who ask a million times a second."""


class BootClock:
    """CLOCK_BOOTTIME in milliseconds, and in nanoseconds for those who only record it."""

    def now_ms(self) -> int:
        return time.clock_gettime_ns(_BOOTTIME) // 1_000_000

    def now_ns(self) -> int:
        return time.clock_gettime_ns(_BOOTTIME)


def unix_ms() -> int:
    """The time of day, for what is compared between machines or shown to people. It may be set, also back."""
    return time.time_ns() // 1_000_000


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


class ManualClock:
    """Moves only when `advance` is called; for tests."""

    def __init__(self, now_ms: int = 0) -> None:
        self._now_ms = now_ms

    def now_ms(self) -> int:
        return self._now_ms

    def advance(self, by_ms: int) -> None:
        self._now_ms += by_ms
