"""A time limit for calls that must not wait, such as `timeout=0` and a release: it expires when the server has stopped answering.

A fixed time limit would also fail the last calls of a large burst, although the server is working through them.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

SILENCE_S = 2.0
"""A server that answers nothing for this long counts as unreachable."""
CHECK_COUNT = 4
"""The silence must span this many checks, so that one long pause of the event loop is not taken for it."""


@asynccontextmanager
async def unless_silent(answer_count: Callable[[], int]) -> AsyncIterator[None]:
    """Cancels the block and raises TimeoutError once `answer_count()` has not changed for SILENCE_S."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check(seen_count: int, silent_count: int) -> None:
        nonlocal timer
        silent_count = silent_count + 1 if answer_count() == seen_count else 0
        if silent_count < CHECK_COUNT:
            timer = loop.call_later(SILENCE_S / CHECK_COUNT, check, answer_count(), silent_count)
        else:
            limit.reschedule(0)

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(SILENCE_S / CHECK_COUNT, check, answer_count(), 0)
        try:
            yield
        finally:
            timer.cancel()
