"""The trace of a simulated cluster, which consists of a hash of all events and, optionally, a readable line for each event.

The hash and the lines depend only on the seed. If two runs have the same hash, they were identical, frame for frame.
"""

from collections.abc import MutableMapping
from hashlib import blake2b
from typing import Any

import structlog

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, Schedule
from quorate.testkit.node_simulator.connection import DATA, Segment


class Trace:
    """Hashes every event. If `on` is true, it also stores a readable line for each event."""

    def __init__(self, schedule: Schedule, *, on: bool = False) -> None:
        self.on = on
        self.lines: list[str] = []
        self.events: dict[str, int] = {}
        """The number of times that the runtime logged each event."""
        self._schedule = schedule
        self._hash = blake2b(digest_size=8)

    @property
    def hash(self) -> str:
        return self._hash.hexdigest()

    def record(self, who: str, what: str, *, hashed_as: str = "") -> None:
        start = f"{self._schedule.now / MILLISECOND:>10.3f} {who} "
        self._hash.update((start + (hashed_as or what)).encode())
        if self.on:
            self.lines.append(start + what)

    def arrives(self, source: NodeId, destination: NodeId, segment: Segment) -> None:
        """Records that a frame has reached a machine."""
        kind, number = segment.kind, segment.number
        self._hash.update(f"{self._schedule.now} {source} {destination} {kind} {segment.id} {number} ".encode())
        self._hash.update(segment.data)
        if self.on and kind == DATA:
            end = " and end of stream" if segment.is_last else ""
            self.lines.append(
                f"{self._schedule.now / MILLISECOND:>10.3f} {destination} < {source} {segment.id}/{number}: {len(segment.data)} bytes{end}"
            )

    def log(self, logger: object, level: str, event: MutableMapping[str, Any]) -> str:
        """A structlog processor that adds the runtime's log entries to the trace, with virtual timestamps."""
        node, what = event.pop("node", "?"), event.pop("event", "")
        event.pop("exc_info", None)
        self.events[what] = self.events.get(what, 0) + 1
        self.record(node, " ".join([f"{level}: {what}", *(f"{name}={value}" for name, value in event.items())]))
        raise structlog.DropEvent
