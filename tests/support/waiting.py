"""Waiting for real processes: a condition, polled, with a deadline that fails the test and says for what it waited."""

import asyncio
import time
from collections.abc import Callable, Iterator

POLL_S = 0.05
PATIENCE_S = 40.0


async def until(condition: Callable[[], bool], what: str, *, patience_s: float = PATIENCE_S) -> None:
    deadline = time.monotonic() + patience_s
    while not await asyncio.to_thread(condition):
        assert time.monotonic() < deadline, f"not within {patience_s:g} s: {what}"
        await asyncio.sleep(POLL_S)


def doubling(first_s: float, what: str) -> Iterator[float]:
    """Time limits for what must happen before one ends: leave the loop once it has. Fails the test if no limit is long enough."""
    limit_s = first_s
    while limit_s < PATIENCE_S / 2:  # all together take less than PATIENCE_S
        yield limit_s
        limit_s *= 2
    raise AssertionError(f"not with a limit of {first_s:g} to {limit_s / 2:g} s: {what}")
