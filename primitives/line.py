"""Waiting in line, so that a change wakes one waiter instead of all of them.

A line only saves work. Nothing may rely on being alone at its head: a waiter whose lease expires keeps going beside the next one.
"""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from quorate.primitives.errors import LockLost
from quorate.primitives.places.keys import KeyHold, KeyPlace
from quorate.primitives.places.place import Wanted

T = TypeVar("T")


async def in_line(place: KeyPlace, kind: str, name: str, ttl: float, work: Callable[[KeyHold], Awaitable[T]]) -> T:
    """Wait until all earlier waiters have left the line, run `work`, and leave the line.

    `work` can save a log entry by adding the hold's `removal` to its last transaction and then calling the hold's `end`."""
    while True:
        try:
            line = await place.enter(Wanted(kind, name, ttl, None, is_idle=True))
        except LockLost:
            continue  # The lease expired during the wait, so this waiter starts again at the back.
        assert isinstance(line, KeyHold), line
        try:
            result = await work(line)
        except GeneratorExit:
            raise  # The event loop has gone, so no task can be started.
        except BaseException:
            place.store.background.start(line.release())
            raise
        place.store.background.start(line.release())
        return result
