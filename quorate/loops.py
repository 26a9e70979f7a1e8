"""Finds the running event loop."""

import asyncio


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the event loop that is running in this thread, or None if there is none."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
