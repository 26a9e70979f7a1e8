"""State that belongs to one event loop, for objects that are declared at import time and may be used in several."""

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerLoop(Generic[T]):
    """Creates one value for each event loop on demand, and discards the values of closed loops."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[asyncio.AbstractEventLoop, T] = {}

    def get(self) -> T:
        """Returns the value of the running loop."""
        loop = asyncio.get_running_loop()
        if loop not in self._values:
            for other in list(self._values):
                if other.is_closed():
                    self._values.pop(other, None)
            self._values[loop] = self._make()
        return self._values[loop]

    def pop(self) -> T | None:
        """Removes the value of the running loop and returns it, if there is one."""
        return self._values.pop(asyncio.get_running_loop(), None)


def is_running(task: "asyncio.Task[None] | None") -> bool:
    """Returns whether a background task still runs in this event loop. It does not after its client was closed, or in a forked child."""
    return task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop()
