"""What the ports of a stopping node have in common. The order of the steps is in node/node.py."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

STOPPING = "this node is shutting down"
GRACE_S = 0.5
"""How long an idle connection stays open after the node has announced its stop, because a request may already be on its way."""
HANDSHAKES_S = 1.5
"""How long a stopping node waits for the TLS handshakes that are in progress, which take several round trips."""
ROUND_TRIP_S = 0.01
"""How long a stopping node waits for the TCP handshakes that are in progress. It covers a round trip within a region."""
POLL_S = 0.01
"""The interval at which a stopping node checks for unfinished requests. Polling adds no work to the requests of a running node."""


async def wait_while(condition: Callable[[], object], timeout_s: float | None = None) -> None:
    """Waits until the condition is false or the timeout has expired."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while condition():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
