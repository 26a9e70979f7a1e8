"""Schedules all groups of a node with one timer. All groups with pending work run together in one scheduler pass, called a turn.

A turn reads the clock once, runs every driver that has been woken, and only then flushes the messages that the drivers sent. All groups
therefore count the same ticks, and the messages of one tick are sent together. A thousand groups need no more socket writes than one group.
A driver is not woken until its core has work to do, so an idle group costs one comparison per tick.

Waking the process is most of the cost of an idle node with few groups, so its timer rests until a driver is due or other work arrives.
The timer does not visit sleeping groups at all, except to check their deadlines.
"""

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Final, Protocol

from quorate.clock import Clock
from quorate.cluster.config.settings import TICK_MS
from quorate.cluster.replica.applying import SLICE_S
from quorate.cluster.scheduler import Scheduler

# Larger clock jumps, such as a pause of several hours, are capped at this value. It is longer than any timeout.
ELAPSED_TICKS_MAX: Final = 1 << 20
TURN_BYTES_MAX = 1 << 20
"""The size of the messages to peers after which a turn leaves its remaining drivers to the next turn."""
GAPS_PER_ELECTION_TIMEOUT: Final = 5
"""A pause counts as at most a fifth of the election timeout. Heartbeats are at most a third apart, so a pause alone starts no election."""
CHECK_INTERVAL: Final = 10
"""The number of timer ticks between a driver's deadline checks."""
RESTING_DRIVERS_MAX: Final = 20
"""The number of awake groups up to which the timer rests. After a rest, all of them check their deadlines in one step."""
SLEEPING_CHECK_INTERVAL: Final = 100
"""The longest interval between the deadline checks of a sleeping group, in ticks. Client sessions are scanned no more often."""
SLEEPING_CHECKS_MAX: Final = 250
"""The number of sleeping groups that check their deadlines in one step."""
REST_TICKS_MAX: Final = 25
"""The longest rest of the timer. The deadline checks of sleeping groups are aligned to it, so that they share wake-ups."""


class ScheduledDriver(Protocol):
    """The interface of a group's driver that the scheduler uses."""

    is_woken: bool
    """True if the driver is already scheduled for the next scheduler pass. The driver clears this flag."""
    due: int
    """The tick at which the driver must run even if it has received no input."""

    def work(self) -> None:
        """Delivers the elapsed ticks to the core, and executes the effects of all inputs that have arrived since the last call."""

    def apply(self) -> None:
        """Applies committed entries for one time slice. It is called after the outgoing messages of the current scheduler pass have been
        sent.
        """

    def check_deadlines(self) -> None: ...

    def idle_ms(self) -> float:
        """Returns the time until a sleeping group must check its deadlines."""


class TurnScheduler:
    """Schedules the drivers of a node.

    The scheduler's timer runs only while there is at least one driver. All methods must be called from the event loop's thread.
    """

    def __init__(
        self,
        clock: Clock,
        flush: Callable[[], None],
        jobs: Scheduler,
        *,
        timer_ticks: int,
        gap_ticks: int,
        may_rest: bool,
        on_tick: Callable[[], None],
        encoded_bytes: Callable[[], int],
    ) -> None:
        """Creates the scheduler.

        `flush` writes buffered messages to their sockets immediately, instead of in the next iteration of the event loop. The timer fires
        every `timer_ticks` ticks, and then does the work of all those ticks. If the clock is not read for more than `gap_ticks`, the
        process is considered paused for the rest of that gap.
        """
        assert 1 <= timer_ticks <= CHECK_INTERVAL, timer_ticks
        self._clock = clock
        self._flush = flush
        self._work_s = jobs.work_s
        jobs.on_busy = self.end_rest  # The step meter needs every busy tick.
        self.jobs = jobs
        """The scheduler of all other work of the node."""
        self.encoded_bytes = encoded_bytes
        """Returns the total size of the messages that have been encoded for peers."""
        self._timer_ticks = timer_ticks
        self._loop = asyncio.get_running_loop()
        self._read_ms = clock.now_ms()
        self.ticks = 0
        """The number of ticks that had elapsed when the clock was last read."""
        self.running_ticks = 0
        """This count omits the ticks during which the process was paused and could not hear its peers. Election timers use it."""
        self._gap_ticks = max(gap_ticks, timer_ticks)
        self._timer_count = 0
        self._drivers: tuple[dict[ScheduledDriver, None], ...] = tuple({} for _ in range(CHECK_INTERVAL))
        """The drivers, divided into as many buckets as `CHECK_INTERVAL` specifies. On each tick, only the drivers in one bucket check their
        deadlines.
        """
        self._slots = count()
        self._sleeping: dict[ScheduledDriver, int] = {}
        """Maps each sleeping driver to the serial number of its valid entry in `_checks`."""
        self._checks: list[tuple[int, int, ScheduledDriver]] = []
        """A heap of the ticks at which sleeping drivers check their deadlines."""
        self._serials = count()
        self._periodic: Callable[[], None] = lambda: None
        self._period_ticks = self._period_end = ELAPSED_TICKS_MAX
        self._woken: list[ScheduledDriver] = []
        self.unapplied: list[ScheduledDriver] = []
        """The drivers that have entries to apply, but need no turn."""
        self._turn_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._may_rest = may_rest
        self._has_worked = False
        self._timer_at = 0
        """The tick at which the timer last fired."""
        self._rest_ticks = 0
        """The delay of the timer if it is longer than usual, and otherwise 0."""
        self._on_tick = on_tick

    def call_every(self, ticks: int, callback: Callable[[], None]) -> None:
        """Sets the one periodic task that shares the timer."""
        self._periodic, self._period_ticks, self._period_end = callback, ticks, self.ticks + ticks

    def add(self, driver: ScheduledDriver) -> None:
        self._sleeping.pop(driver, None)
        self._drivers[next(self._slots) % CHECK_INTERVAL][driver] = None
        if self._timer is None:
            self._start_timer()

    def add_sleeping(self, driver: ScheduledDriver) -> None:
        """Stops the ticks of a driver until it is added again."""
        for drivers in self._drivers:
            drivers.pop(driver, None)
        self._plan_check(driver)

    def _plan_check(self, driver: ScheduledDriver) -> None:
        ticks, idle_ms = self.ticks, driver.idle_ms()
        due = ticks - ticks % REST_TICKS_MAX + SLEEPING_CHECK_INTERVAL
        if idle_ms < (due - ticks) * TICK_MS:
            due = ticks + max(0, int(idle_ms)) // TICK_MS
            due += CHECK_INTERVAL - due % CHECK_INTERVAL
        serial = self._sleeping[driver] = next(self._serials)
        heappush(self._checks, (due, serial, driver))

    def _check_sleeping(self) -> None:
        checks, sleeping = self._checks, self._sleeping
        for _ in range(SLEEPING_CHECKS_MAX):
            if not checks or checks[0][0] > self.ticks:
                return
            _, serial, driver = heappop(checks)
            if sleeping.get(driver) == serial:
                driver.check_deadlines()
                if driver in sleeping:
                    self._plan_check(driver)

    def remove(self, driver: ScheduledDriver) -> None:
        self._sleeping.pop(driver, None)
        for drivers in self._drivers:
            drivers.pop(driver, None)
        if self._timer is not None and not any(self._drivers) and not self._sleeping:
            self._timer.cancel()
            self._timer = None

    def wake(self, driver: ScheduledDriver) -> None:
        """Schedules the driver for the next scheduler pass.

        That pass runs at the end of the current event loop iteration, after the sockets have been drained.
        """
        driver.is_woken = True
        self._woken.append(driver)
        self._schedule_turn()

    def _schedule_turn(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            self.end_rest()
            self._loop.call_soon(self._turn)

    def _start_timer(self, rest_ticks: int = 0) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._rest_ticks = rest_ticks
        self._timer = self._loop.call_later((rest_ticks or self._timer_ticks) * TICK_MS / 1000, self._on_timer)

    @property
    def _can_rest(self) -> bool:
        return self._may_rest and self._timer is not None and sum(map(len, self._drivers)) <= RESTING_DRIVERS_MAX

    def _rest(self) -> None:
        """Postpones the timer until something is due."""
        if self._can_rest:
            due = [driver.due for drivers in self._drivers for driver in drivers]
            rest_ticks_max = min(self._gap_ticks - 1, CHECK_INTERVAL) if due else REST_TICKS_MAX
            due += self._period_end, *(check[0] for check in self._checks[:1])
            if (rest_ticks := min(min(due) - self.ticks, rest_ticks_max)) > self._timer_ticks:
                self._start_timer(rest_ticks)

    def end_rest(self) -> None:
        """Returns the timer to its usual interval, because the node has work."""
        self._has_worked = True
        if self._rest_ticks and self._timer is not None:
            self.read_clock()
            self._start_timer()

    def _on_timer(self) -> None:
        self._on_tick()
        ticks = self.read_clock()
        self._start_timer()
        passed = min(ticks - self._timer_at, CHECK_INTERVAL) if self._can_rest else self._timer_ticks
        first, self._timer_count, self._timer_at = self._timer_count + 1, self._timer_count + passed, ticks
        for drivers in self._drivers:
            for driver in drivers:
                if driver.due <= ticks and not driver.is_woken:
                    self.wake(driver)
        for position in range(first, self._timer_count + 1):
            for driver in list(self._drivers[position % CHECK_INTERVAL]):
                driver.check_deadlines()
        if self._checks and self._checks[0][0] <= ticks:
            self._check_sleeping()
        if ticks >= self._period_end:
            self._period_end = ticks - ticks % self._period_ticks + self._period_ticks
            self._periodic()
        if not self._has_worked:
            self._rest()
        self._has_worked = False

    def read_clock(self) -> int:
        """Brings `ticks` up to date, and returns it."""
        elapsed = (self._clock.now_ms() - self._read_ms) // TICK_MS
        # If the clock was set back, no time has passed, and ticks are counted from the new reading.
        self._read_ms += elapsed * TICK_MS
        if elapsed > 0:
            self.ticks += min(elapsed, ELAPSED_TICKS_MAX)
            self.running_ticks += min(elapsed, max(self._gap_ticks, self._rest_ticks + 1))  # A rest is not a pause.
        return self.ticks

    def read_running_ticks(self) -> int:
        self.read_clock()
        return self.running_ticks

    def _turn(self) -> None:
        self._turn_due = False
        woken, self._woken = self._woken, []
        self.read_clock()
        bytes_max = self.encoded_bytes() + TURN_BYTES_MAX
        for position, driver in enumerate(woken):
            if position and self.encoded_bytes() > bytes_max:
                woken, self._woken = woken[:position], woken[position:] + self._woken
                self._schedule_turn()
                break
            driver.work()
        self._flush()
        if len(woken) == 1 and not self.unapplied:
            woken[0].apply()
        else:
            self._apply(woken)
        self._flush()

    def on_synced(self) -> None:
        """Sends the acknowledgements of a log sync, and then applies the entries that have waited for it."""
        self._flush()
        if self.unapplied and not self._turn_due:
            self._apply([])
            self._flush()

    def _apply(self, woken: list[ScheduledDriver]) -> None:
        """Lets the drivers apply committed entries within one shared time slice.

        If the time runs out, the remaining drivers apply first in the next scheduler pass. They are not woken, because running a thousand
        cores again for every slice would take longer than the slices themselves.
        """
        drivers = list(dict.fromkeys(self.unapplied + woken)) if self.unapplied else woken
        self.unapplied = []
        until = self._work_s() + SLICE_S
        for position, driver in enumerate(drivers, 1):
            driver.apply()
            if position < len(drivers) and self._work_s() > until:
                self.unapplied = drivers[position:]
                self._schedule_turn()
                return
