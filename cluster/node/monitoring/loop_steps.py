"""Measures the longest step (iteration) of a node's event loop, and raises an alarm if it endangers the node's heartbeats.

Neither asyncio nor uvloop reports its iterations, so the meter reads the thread's CPU time on each tick of the node's timer. A step always
lies between two ticks. The result is therefore never too low, and it is too high by at most one tick of other work.
The timer of an idle node skips ticks, but not while consensus or the scheduler has work (replica/turns.py).
"""

from collections import deque
from collections.abc import Callable

from quorate.clock import Clock
from quorate.cluster.alarms import AlarmKind, Alarms

SLOT_MS, SLOT_COUNT = 10_000, 7
"""A step is remembered for 60 to 70 s, so that it is seen at Prometheus's default scrape interval."""
ALARM_S = 0.5
"""Half the default election timeout, and ten times what a step is meant to take."""


class StepMeter:
    """Keeps the longest recent step in CPU time, to which a busy machine, a slow disk or a paused process adds nothing."""

    def __init__(self, clock: Clock, cpu_s: Callable[[], float], alarms: Alarms) -> None:
        self._clock = clock
        self._cpu_s = cpu_s
        self._alarms = alarms
        self._read_s: float | None = None
        self._slot_end_ms = 0
        self._slots = deque([0.0], maxlen=SLOT_COUNT)

    @property
    def longest_s(self) -> float:
        return max(self._slots)

    def start(self) -> None:
        """Starts measuring. The node calls this once it has loaded its state."""
        self._read_s = self._cpu_s()

    def on_tick(self) -> None:
        if self._read_s is None:
            return
        before_s, self._read_s = self._read_s, self._cpu_s()
        step_s = self._read_s - before_s
        if (now_ms := self._clock.now_ms()) >= self._slot_end_ms:
            self._slot_end_ms = now_ms + SLOT_MS
            self._slots.append(step_s)
        elif step_s > self._slots[-1]:
            self._slots[-1] = step_s
        else:
            return
        if self.longest_s < ALARM_S:
            self._alarms.clear(AlarmKind.LOOP_BLOCKED)
        else:
            self._alarms.set(
                AlarmKind.LOOP_BLOCKED,
                f"One step of the event loop took {self.longest_s:.1f} s of CPU time in the last minute, which delayed all requests and "
                "heartbeats. Look for a service or a request that does too much work at once.",
            )
