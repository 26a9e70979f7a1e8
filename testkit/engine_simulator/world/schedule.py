"""Virtual time: a heap of (time in integer ns, seeded tie, sequence, action).

What happens next is a function of the seed alone. Events of one instant run in a seeded order, because a real network guarantees no order,
and never in the order in which a dictionary or a set happened to hold them."""

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random

MICROSECOND = 1_000
MILLISECOND = 1_000_000
SECOND = 1_000_000_000

# Enough that ties are rarely equal (then the sequence decides), few enough to stay a small int.
TIE_BITS = 20

Action = Callable[..., None]


class Schedule:
    """The clock of a simulated world and all future events."""

    __slots__ = ("_heap", "_sequence", "_tie", "now")

    def __init__(self, rng: Random) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, int, Action, tuple[object, ...]]] = []
        self._sequence = 0
        self._tie = rng.getrandbits

    def after(self, delay_ns: int, action: Action, *args: object) -> None:
        """Do `action(*args)` that many ns from now."""
        assert delay_ns >= 0, delay_ns
        self._sequence += 1
        heappush(self._heap, (self.now + delay_ns, self._tie(TIE_BITS), self._sequence, action, args))

    def step(self) -> bool:
        """Run the next event; False if none is left."""
        if not self._heap:
            return False
        self.now, _, _, action, args = heappop(self._heap)
        action(*args)
        return True

    def run_until(self, now_ns: int) -> None:
        """Run all events that are due by then, including those that they schedule. For fixed schedules."""
        while self._heap and self._heap[0][0] <= now_ns:
            self.step()
        self.now = now_ns
