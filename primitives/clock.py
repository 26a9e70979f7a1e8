"""A clock for tests of programs that wait: it moves only when it is told."""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count

from quorate.clock import boot_ns
from quorate.protocols.core import Clock


class ManualTimer:
    """What a ManualClock will call."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self.callback: Callable[[], object] | None = callback

    def cancel(self) -> None:
        self.callback = None


class ManualClock:
    """`clock.advance(10)` lets ten seconds pass."""

    def __init__(self) -> None:
        self._now_ms = 0
        self._timers: list[tuple[int, int, ManualTimer]] = []
        self._numbers = count()

    def now_ms(self) -> int:
        return self._now_ms

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> ManualTimer:
        timer = ManualTimer(callback)
        heappush(self._timers, (self._now_ms + delay_ms, next(self._numbers), timer))
        return timer

    def advance(self, seconds: float) -> None:
        """Everything that is due by then is called, in order. Tasks that it wakes run at the next `await`."""
        end_ms = self._now_ms + round(seconds * 1000)
        while self._timers and self._timers[0][0] <= end_ms:
            self._now_ms, _, timer = heappop(self._timers)
            if timer.callback is not None:
                timer.callback()
        self._now_ms = end_ms


def reader(clock: Clock | None) -> Callable[[], int]:
    """How to read it in nanoseconds: the caller's own, or else the machine's."""
    return boot_ns if clock is None else lambda: clock.now_ms() * 1_000_000
