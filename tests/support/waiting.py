"""Polls a condition until it holds, with a deadline after which the test fails and says what it waited for."""

import asyncio
import time
from collections.abc import Callable, Iterator

POLL_S = 0.05
PATIENCE_S = 40.0


class TimedOut(Exception):
    """A test gave up waiting. Unlike a failed assertion, this may only mean that the machine is slow."""


async def until(condition: Callable[[], bool], what: str, *, patience_s: float = PATIENCE_S) -> None:
    deadline = time.monotonic() + patience_s
    while not await asyncio.to_thread(condition):
        if time.monotonic() > deadline:
            raise TimedOut(f"timed out after {patience_s:g} s: {what}")
        await asyncio.sleep(POLL_S)


def doubling(first_s: float, what: str) -> Iterator[float]:
    """Time limits for what must happen before one ends: leave the loop once it has. Fails the test if no limit is long enough."""
    limit_s = first_s
    while limit_s < PATIENCE_S / 2:  # all together take less than PATIENCE_S
        yield limit_s
        limit_s *= 2
    raise TimedOut(f"not with a limit of {first_s:g} to {limit_s / 2:g} s: {what}")
