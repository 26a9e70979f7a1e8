"""Delivers the events of a primitive to its current readers, in the order of publication. Events are frozen dataclasses."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable

from quorate.errors import Overloaded
from quorate.loops import running_loop

UNREAD_MAX = 1_000
"""The maximum number of unread events per reader. A reader that falls further behind gets Overloaded, which bounds memory use."""


class Reader[E]:
    """The state of one consumer that is iterating over the events."""

    def __init__(self, unread: deque[E | None]) -> None:
        self.unread = unread
        """The buffered events. None marks the point at which the reader fell behind."""
        self.has_events = asyncio.Event()
        self.loop = asyncio.get_running_loop()


class EventIterator[E](AsyncIterator[E]):
    """The iterator of one reader. Unlike the generator inside it, it shows whether the next event has already been published."""

    def __init__(self, events: AsyncGenerator[E], unread: deque[E | None]) -> None:
        self._events = events
        self._unread = unread

    def __anext__(self) -> Awaitable[E]:
        return anext(self._events)

    async def aclose(self) -> None:
        await self._events.aclose()

    @property
    def _has_buffered(self) -> bool:
        """True if the next event has been published. `quorate.sync` takes such events in one batch."""
        return bool(self._unread) and self._unread[0] is not None


class Events[E]:
    """A stream of events. Events can be published from any thread and read from any event loop."""

    def __init__(self) -> None:
        self._readers: dict[Reader[E], None] = {}

    def publish(self, event: E) -> None:
        """Publishes an event without waiting."""
        for reader in self._readers.copy():
            is_behind = len(reader.unread) >= UNREAD_MAX
            reader.unread.append(None if is_behind else event)
            if not call_in_loop(reader.loop, reader.has_events.set) or is_behind:
                self._readers.pop(reader, None)

    def read(self, first: Iterable[E] = ()) -> AsyncIterator[E]:
        """Yields the initial events (`first`), and then every newly published event.

        If the reader falls too far behind, raises Overloaded at the point where events were dropped.
        """
        unread: deque[E | None] = deque()
        return EventIterator(self._read(first, unread), unread)

    async def _read(self, first: Iterable[E], unread: deque[E | None]) -> AsyncGenerator[E]:
        unread.extend(first)
        reader = Reader(unread)
        self._readers[reader] = None
        try:
            while True:
                while not reader.unread:
                    await reader.has_events.wait()
                    reader.has_events.clear()
                if (event := reader.unread.popleft()) is None:
                    raise Overloaded(
                        f"the consumer of events() fell {UNREAD_MAX:,} events behind, so later events were dropped; call events() "
                        "again to resume"
                    )
                yield event
        finally:
            self._readers.pop(reader, None)


def call_in_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> bool:
    """Calls `callback` immediately if this thread runs `loop`, and otherwise schedules it on `loop`. Returns False if the loop
    is closed.
    """
    if is_running_here(loop):
        callback()
        return True
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        return False
    return True


def is_running_here(loop: asyncio.AbstractEventLoop) -> bool:
    """Returns True if `loop` is the event loop that is running in the current thread."""
    return running_loop() is loop
