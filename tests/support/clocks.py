"""The public ManualClock, with the finer controls that the tests of clients, nodes and the fault proxy need."""

import asyncio
from collections.abc import Callable

from quorate.clock import NS_PER_MS, ManualClock, ManualTimer


class VirtualClock(ManualClock):
    """A Clock, Timing and PreciseTiming that starts at any time."""

    def __init__(self, now_ms: int = 0) -> None:
        super().__init__()
        self.jump_ms(now_ms)

    def now_ns(self) -> int:
        return self._now_ns

    def call_at(self, when_ns: int, callback: Callable[[], object]) -> ManualTimer:
        return self._call_at(max(when_ns, self._now_ns), callback)

    @property
    def timer_count(self) -> int:
        return sum(timer.callback is not None for _, _, timer in self._timers)

    def pass_ms(self, ms: float) -> None:
        """Like `advance`, but in milliseconds and their fractions."""
        self._advance_to(self._now_ns + int(ms * NS_PER_MS))

    async def run_ms(self, ms: int, *, turns: int = 30) -> None:
        """Like `pass_ms`, with some turns of the event loop after each timer."""
        end_ns = self._now_ns + ms * NS_PER_MS
        while self._fire_next(end_ns):
            await spin(turns)
        self._now_ns = end_ns
        await spin(turns)

    def jump_ms(self, ms: int) -> None:
        """Lets time pass without firing a timer, as if the process were paused. Overdue timers fire when the clock next moves."""
        self._now_ns += ms * NS_PER_MS


async def spin(turns: int = 30) -> None:
    """Runs some turns of the event loop, which is all that loopback TCP needs. No time passes."""
    for _ in range(turns):
        await asyncio.sleep(0)
