"""One timer for all groups of a node, and one turn for those that have something to do.

The rule: a turn reads the clock once, lets every woken driver work, and only then writes out what they sent. So all groups count the
same ticks, messages of the same tick leave together, and a thousand groups cost no more writes than one. A driver whose core has nothing
due for a while is not woken before: an idle group costs a comparison per tick.
"""

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Protocol

from quorate.clock import Clock, perf_counter
from quorate.cluster.config.settings import TICK_MS
from quorate.cluster.replica.applying import SLICE_S

# A clock that jumps by more than this (a pause of hours) counts for no more: it is longer than any timeout.
ELAPSED_TICKS_MAX = 1 << 20
CHECK_INTERVAL = 10
"""A driver checks its deadlines each time that the timer has fired so often."""


class ScheduledDriver(Protocol):
    """One group's driver."""

    is_woken: bool
    """Kept by the driver: it takes part in the next turn already."""
    due: int
    """At this tick it has to work even if nothing arrives."""

    def work(self) -> None:
        """Tick, take, and send: what arrived since the last turn."""

    def apply(self) -> None:
        """Apply committed entries for a slice of time; the messages of this turn have left."""

    def check_deadlines(self) -> None: ...


class TurnScheduler:
    """Its timer runs while it has drivers. All methods in the loop's thread."""

    def __init__(self, clock: Clock, flush: Callable[[], None], work_s: Callable[[], float] = perf_counter, timer_ticks: int = 1) -> None:
        """`flush` writes out what was sent, at once instead of after another round of the loop. The timer fires every `timer_ticks`,
        and then counts and does what it would have done at each of them."""
        assert 1 <= timer_ticks <= CHECK_INTERVAL, timer_ticks
        self._clock = clock
        self._flush = flush
        self._work_s = work_s
        self._timer_ticks = timer_ticks
        self._loop = asyncio.get_running_loop()
        self._read_ms = clock.now_ms()
        self.ticks = 0
        """All that have passed, by the clock as it was read last."""
        self.timer_count = 0
        """The ticks that the timer was set for: those that passed while this process stood still are not among them."""
        self._drivers: tuple[dict[ScheduledDriver, None], ...] = tuple({} for _ in range(CHECK_INTERVAL))
        """Spread over the timer's rounds, so that only some check their deadlines in each."""
        self._places = count()
        self._woken: list[ScheduledDriver] = []
        self._turn_due = False
        self._timer: asyncio.TimerHandle | None = None

    def add(self, driver: ScheduledDriver) -> None:
        self._drivers[next(self._places) % CHECK_INTERVAL][driver] = None
        if self._timer is None:
            self._start_timer()

    def remove(self, driver: ScheduledDriver) -> None:
        for drivers in self._drivers:
            drivers.pop(driver, None)
        if self._timer is not None and not any(self._drivers):
            self._timer.cancel()
            self._timer = None

    def wake(self, driver: ScheduledDriver) -> None:
        """It works in the next turn, at the end of this round of the loop: sockets are drained first."""
        driver.is_woken = True
        self._woken.append(driver)
        if not self._turn_due:
            self._turn_due = True
            self._loop.call_soon(self._turn)

    def _start_timer(self) -> None:
        self._timer = self._loop.call_later(self._timer_ticks * TICK_MS / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._start_timer()
        first, self.timer_count = self.timer_count + 1, self.timer_count + self._timer_ticks
        self._read_clock()
        ticks = self.ticks
        for drivers in self._drivers:
            for driver in drivers:
                if driver.due <= ticks and not driver.is_woken:
                    self.wake(driver)
        for place in range(first, self.timer_count + 1):
            for driver in list(self._drivers[place % CHECK_INTERVAL]):
                driver.check_deadlines()

    def _read_clock(self) -> None:
        elapsed = (self._clock.now_ms() - self._read_ms) // TICK_MS
        # Where the clock was set back no time has passed, and ticks are counted from there.
        self._read_ms += elapsed * TICK_MS
        if elapsed > 0:
            self.ticks += min(elapsed, ELAPSED_TICKS_MAX)

    def _turn(self) -> None:
        self._turn_due = False
        woken, self._woken = self._woken, []
        self._read_clock()
        for driver in woken:
            driver.work()
        self._flush()
        if len(woken) == 1:
            woken[0].apply()
        else:
            self._apply(woken)
        self._flush()

    def _apply(self, woken: list[ScheduledDriver]) -> None:
        """All of them share one slice of time; those for which none is left come first in the next turn."""
        until = self._work_s() + SLICE_S
        for place, driver in enumerate(woken, 1):
            driver.apply()
            if place < len(woken) and self._work_s() > until:
                skipped = [other for other in woken[place:] if not other.is_woken]
                woken_since, self._woken = self._woken, []
                for other in skipped:
                    self.wake(other)
                self._woken += woken_since
                return
