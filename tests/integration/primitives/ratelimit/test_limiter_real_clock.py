"""A limiter waits on the real clock with any event loop."""

import asyncio

from quorate import RateLimiter


async def test_waiting_in_real_time_works_on_any_loop() -> None:
    limiter = RateLimiter("search", rate="1000/s", burst=1)

    await asyncio.gather(*(limiter.wait() for _ in range(20)))
