"""The time of a replicated log, derived from the wall-clock readings with which leaders stamp its entries.

Invariant: no reading, however wrong, advances `steady_ms` by more than `STEP_MS_MAX`, and none advances `past_ms` at all unless every other
reading of the last day agrees. Records are deleted according to these two values, never according to a reading.
"""

from dataclasses import dataclass

TICK_INTERVAL_MS = 60_000
"""The interval at which a leader writes an empty entry to an idle log that has records to expire."""
STEP_MS_MAX = 2 * TICK_INTERVAL_MS
"""The most time that can pass between two entries. A longer gap is indistinguishable from a jump of the clock."""
PERIOD_MS = 24 * 3_600_000
"""How long a wrong clock can go unnoticed without causing databases to delete records."""


@dataclass(slots=True)
class LogClock:
    wall_ms: int = 0
    """The latest reading, or 0 if the log has a version that predates this clock."""
    steady_ms: int = 0
    """A time that never goes back, and that runs slow while the log is idle. It is meaningful only for measuring ages."""
    earliest_ms: int = 0
    """The earliest reading of the current period."""
    earliest_before_ms: int = 0
    """The earliest reading of the previous period."""

    def advance(self, wall_ms: int) -> None:
        if wall_ms > self.wall_ms:
            period_index = self.steady_ms // PERIOD_MS
            self.steady_ms += min(wall_ms - self.wall_ms, STEP_MS_MAX)
            if self.steady_ms // PERIOD_MS != period_index:
                self.earliest_before_ms, self.earliest_ms = self.earliest_ms, wall_ms
        elif wall_ms < self.earliest_ms:
            self.earliest_ms = wall_ms
        self.wall_ms = wall_ms

    @property
    def past_ms(self) -> int:
        """A Unix time that has passed according to every reading of at least one whole period, or 0 before a period has been observed."""
        return min(self.earliest_before_ms, self.earliest_ms)
