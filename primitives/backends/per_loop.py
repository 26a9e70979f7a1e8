"""Per-event-loop state for objects that are created at import time and may be used in several event loops."""

import asyncio
from collections.abc import Callable


class PerLoop[T]:
    """Creates one value for each event loop on demand, and discards the values of closed loops."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[asyncio.AbstractEventLoop, T] = {}

    def get(self) -> T:
        """Returns the value for the running event loop, and creates the value if necessary."""
        loop = asyncio.get_running_loop()
        if loop not in self._values:
            for other in list(self._values):
                if other.is_closed():
                    self._values.pop(other, None)
            self._values[loop] = self._make()
        return self._values[loop]

    def pop(self) -> T | None:
        """Removes and returns the value for the running event loop. Returns None if there is no such value."""
        return self._values.pop(asyncio.get_running_loop(), None)


def is_running(task: asyncio.Task[None] | None) -> bool:
    """Returns True if a background task is still running in the current event loop.

    The result is False after the task's client has been closed, and in a forked child process.
    """
    return task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop()
