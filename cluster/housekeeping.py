"""The timing of a node's periodic checks. Waking the process is most of the cost of an idle node, so the checks wake it together."""

import asyncio

EARLY_S = 0.005
"""A timer can fire slightly early, and must then wait for the following boundary."""


async def next_period(period_s: float) -> None:
    """Sleeps until the event loop's clock reaches the next multiple of `period_s`."""
    await asyncio.sleep(period_s + EARLY_S - (asyncio.get_running_loop().time() + EARLY_S) % period_s)
