"""Virtual time, implemented as a heap of (time in nanoseconds, random tiebreaker, sequence, action).

The order of events depends only on the seed. Simultaneous events run in a seeded random order, because a real network guarantees no order.
They never run in the incidental order of a dictionary or a set.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random

MICROSECOND = 1_000
MILLISECOND = 1_000_000
SECOND = 1_000_000_000

# This many bits make equal tiebreakers rare and still fit in a small int. The sequence number decides between equal tiebreakers.
TIE_BITS = 20

Action = Callable[..., None]


class Schedule:
    """The clock and the event queue of a simulation."""

    __slots__ = ("_heap", "_sequence", "_tie", "now")

    def __init__(self, rng: Random) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, int, Action, tuple[object, ...]]] = []
        self._sequence = 0
        self._tie = rng.getrandbits

    def after(self, delay_ns: int, action: Action, *args: object) -> None:
        """Schedules `action(*args)` to run `delay_ns` nanoseconds from now."""
        assert delay_ns >= 0, delay_ns
        self._sequence += 1
        heappush(self._heap, (self.now + delay_ns, self._tie(TIE_BITS), self._sequence, action, args))

    def step(self) -> bool:
        """Runs the next event. Returns False if there is none."""
        if not self._heap:
            return False
        self.now, _, _, action, args = heappop(self._heap)
        action(*args)
        return True

    def run_until(self, now_ns: int) -> None:
        """Runs all events that are due by `now_ns`, including events that are scheduled along the way. This is intended for
        scripted tests.
        """
        while self._heap and self._heap[0][0] <= now_ns:
            self.step()
        self.now = now_ns
