"""The timing of a node's periodic checks. Waking the process is most of the cost of an idle node, so the checks wake it together."""

import asyncio
from collections.abc import Awaitable

EARLY_S = 0.005
"""A timer can fire slightly early, and must then wait for the following boundary."""


def until_next_period(period_s: float) -> float:
    """Returns the time until the event loop's clock reaches the next multiple of `period_s`."""
    return period_s + EARLY_S - (asyncio.get_running_loop().time() + EARLY_S) % period_s


def next_period(period_s: float) -> Awaitable[None]:
    """Sleeps until the event loop's clock reaches the next multiple of `period_s`."""
    return asyncio.sleep(until_next_period(period_s))
