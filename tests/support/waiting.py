"""The one way in which tests wait: poll a condition until it holds, and give up after a generous deadline."""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator

PATIENCE_S = 40.0
"""Long enough for an overloaded machine. Only a failing test waits this long."""
POLL_S = 0.05
"""The longest pause between two polls."""
TURN_COUNT = 200
"""`until` first gives the event loop this many turns without a pause, so that work in memory needs no timer."""


class TimedOut(Exception):
    """A test gave up waiting. Unlike a failed assertion, this may only mean that the machine is slow."""


def _pauses(now: Callable[[], float], patience_s: float, what: str) -> Iterator[float]:
    deadline, pause_s = now() + patience_s, 0.001
    while now() < deadline:
        yield pause_s
        pause_s = min(2 * pause_s, POLL_S)
    raise TimedOut(f"timed out after {patience_s:g} s waiting for: {what}")


async def until(condition: Callable[[], object], what: str = "the condition", *, blocking: bool = False, patience_s: float = PATIENCE_S):
    """Returns the first true result of `condition`, which may be a coroutine function. A `blocking` condition runs in a thread."""
    pauses, turn_count = _pauses(asyncio.get_running_loop().time, patience_s, what), TURN_COUNT
    while True:
        result = asyncio.to_thread(condition) if blocking else condition()
        if inspect.isawaitable(result):
            result, turn_count = await result, 0
        if result:
            return result
        turn_count -= 1
        await asyncio.sleep(0 if turn_count >= 0 else next(pauses))


def wait_until(condition: Callable[[], object], what: str = "the condition", *, patience_s: float = PATIENCE_S):
    """`until` for tests without an event loop."""
    pauses = _pauses(time.monotonic, patience_s, what)
    while not (result := condition()):
        time.sleep(next(pauses))
    return result


def doubling(first_s: float, what: str) -> Iterator[float]:
    """Yields growing time limits for something that must happen within a limit. The caller leaves the loop once it has happened."""
    limit_s = first_s
    while limit_s < PATIENCE_S / 2:  # The limits add up to less than PATIENCE_S.
        yield limit_s
        limit_s *= 2
    raise TimedOut(f"timed out with every limit from {first_s:g} to {limit_s / 2:g} s: {what}")
