"""The proxy's event log: a bounded ring buffer that any number of readers can follow at their own pace.

The writer never waits for a reader. A reader that falls behind receives the number of events that it missed.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from itertools import islice

from msgpack import Packer, unpackb

from quorate.clock import PreciseTiming

EVENTS_KEPT = 20_000
"""The capacity of the ring buffer of events. A full buffer takes about 4 MB, and holds several minutes of events from a busy link with
faults.
"""
READ_AT_ONCE = 500

type Value = str | int | float | bool | list[Value] | dict[str, Value] | None
Event = dict[str, Value]
_pack = Packer(autoreset=True).pack


class Events:
    def __init__(self, timing: PreciseTiming) -> None:
        self._timing = timing
        self._ring: deque[bytes] = deque(maxlen=EVENTS_KEPT)
        """The events as packed (time, kind, fields) tuples."""
        self._added = asyncio.Event()
        self.count = 0
        """The total number of events so far, which is also the sequence number of the newest event."""

    def add(self, kind: str, /, **facts: Value) -> None:
        self.count += 1
        self._ring.append(_pack((self._timing.now_ns(), kind, facts)))
        if not self._added.is_set():
            self._added.set()

    def since(self, number: int, most: int = READ_AT_ONCE) -> list[Event]:
        """Returns the events after the given sequence number, oldest first. If some of those events have been discarded, the list starts
        with a "missed" event.
        """
        oldest = self.count - len(self._ring) + 1
        begin = max(number + 1, oldest)
        found: list[Event] = []
        if begin > number + 1:
            found.append({"event": "missed", "number": begin - 1, "count": begin - number - 1})
        for at, packed in enumerate(islice(self._ring, begin - oldest, begin - oldest + most), begin):
            time_ns, kind, facts = unpackb(packed)
            found.append({"event": kind, "number": at, "time_ns": time_ns, **facts})
        return found

    async def follow(self, number: int) -> AsyncIterator[list[Event]]:
        """Yields the events after the given sequence number in batches, and waits for new events indefinitely."""
        while True:
            if number >= self.count:
                # Clearing the flag is safe with several readers. All waiting readers have already been woken, and they read from the ring.
                self._added.clear()
                await self._added.wait()
            batch = self.since(number)
            if batch:
                last = batch[-1]["number"]
                assert isinstance(last, int), batch[-1]
                number = last
                yield batch
