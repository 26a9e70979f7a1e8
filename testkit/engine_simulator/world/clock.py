"""A node's clock, which follows virtual time but may run slightly fast or slow.

Apart from injected jumps, the clock never runs backwards, and its drift stays within the bound that leases may assume.
"""

from quorate.testkit.engine_simulator.world.policy import PPM

# Real oscillators drift by at most 200 ppm. The simulator lets healthy clocks drift ten times as much.
DRIFT_MAX_PPM = 2_000


class NodeClock:
    """A clock that counts ticks. Callers must treat a backward jump as zero elapsed time."""

    __slots__ = ("_local_ns", "_rate_ppm", "_since_ns", "tick_ns")

    def __init__(self, tick_ns: int, offset_ns: int = 0, rate_ppm: int = 0) -> None:
        self.tick_ns = tick_ns
        self._local_ns = offset_ns
        self._since_ns = 0
        self._rate_ppm = rate_ppm

    def local_ns(self, now_ns: int) -> int:
        return self._local_ns + (now_ns - self._since_ns) * (PPM + self._rate_ppm) // PPM

    def ticks(self, now_ns: int) -> int:
        return self.local_ns(now_ns) // self.tick_ns

    def until_next_ns(self, now_ns: int) -> int:
        """Returns the virtual time until the next tick, which is at least 1 ns."""
        left = self.tick_ns - self.local_ns(now_ns) % self.tick_ns
        return left * PPM // (PPM + self._rate_ppm) + 1

    def drift(self, now_ns: int, rate_ppm: int) -> None:
        """Changes the clock's rate from `now_ns` onwards."""
        self._local_ns = self.local_ns(now_ns)
        self._since_ns = now_ns
        self._rate_ppm = rate_ppm

    def jump(self, by_ns: int) -> None:
        """Moves the clock by `by_ns`. A jump violates the drift bound, so leases are unsafe in a run in which clocks jump."""
        self._local_ns += by_ns
