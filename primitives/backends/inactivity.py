"""An inactivity timeout, which expires when a server has stopped responding.

A fixed timeout would also fail the last calls of a large burst, although the server is still processing them.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from quorate.clock import Cancellable, Timing, to_ms
from quorate.primitives.blocks import BlockCancellation

INACTIVITY_S = 2.0
"""A Redis or ZooKeeper server that sends no response for this long counts as unreachable."""
CHECK_COUNT = 4
"""The number of consecutive checks that must see no response. Several checks are required so that one long stall of the event loop is not
mistaken for an outage.
"""


class Watchdog(BlockCancellation):
    """Cancels the monitored code if `response_count()` stays unchanged for CHECK_COUNT consecutive checks. The interval between
    checks is `step_ms`.
    """

    def __init__(self, timing: Timing, step_ms: int, response_count: Callable[[], int]) -> None:
        # `super()` is slower, and this runs for every decision of a distributed rate limiter.
        BlockCancellation.__init__(self, may_yield=False)
        self._timing = timing
        self._step_ms = step_ms
        self._response_count = response_count
        self._seen_count = response_count()
        self._silent_count = 0
        self._timer: Cancellable | None = timing.call_later(step_ms, self._check)

    @property
    def is_silent(self) -> bool:
        return self._silent_count >= CHECK_COUNT

    def end(self, error: BaseException | None) -> bool:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None  # The timer refers to this object, and only the garbage collector would free the cycle.
        return BlockCancellation.end(self, error)

    def _on_response(self) -> bool:
        """Called when a check finds new responses. Returns True if the monitored code should be cancelled anyway."""
        return False

    def _check(self) -> None:
        seen_count, self._seen_count = self._seen_count, self._response_count()
        self._silent_count = self._silent_count + 1 if seen_count == self._seen_count else 0
        if self.is_silent if self._silent_count else self._on_response():
            self.interrupt()
        else:
            self._timer = self._timing.call_later(self._step_ms, self._check)


@asynccontextmanager
async def inactivity_timeout(timing: Timing, response_count: Callable[[], int], limit_s: float | None = None) -> AsyncIterator[None]:
    """Raises TimeoutError if the server sends no response for `limit_s` seconds, which is INACTIVITY_S by default.

    Use this timeout for calls that should complete promptly, such as a release or an acquisition with `timeout=0`.
    """
    watchdog = Watchdog(timing, to_ms((limit_s or INACTIVITY_S) / CHECK_COUNT), response_count)
    try:
        yield
    except BaseException as error:
        if watchdog.end(error):
            raise TimeoutError from error
        raise
    watchdog.end(None)
