"""Joins two connections, so that each sends whatever the other receives.

A splice never adds or removes a byte, so it cannot change what a client concludes about a request. It reads from one connection only while
the other takes more, and what it holds is charged to the node's budget of unsent data. When one connection ends, so does the other.
"""

import asyncio
from collections.abc import Callable

from quorate.cluster.wire.budgets import Budgets
from quorate.cluster.wire.paced import PacedStream
from quorate.cluster.wire.stream import Stream, StreamFlusher
from quorate.cluster.wire.tcp import limit_unsent, set_keepalive


class Splice:
    """Takes over the connections of two open streams, whose remote ends must be waiting. `on_ended` is called when both have closed."""

    def __init__(self, one: Stream, other: Stream, budgets: Budgets, outbox: StreamFlusher, on_ended: Callable[[Splice], None]) -> None:
        self._on_ended = on_ended
        self._ends = first, second = [_End(budgets, outbox, self._on_closed), _End(budgets, outbox, self._on_closed)]
        first.opposite, second.opposite = second, first
        one.hand_over(first)
        other.hand_over(second)

    def abort(self, because: str) -> None:
        for end in self._ends:
            end.abort(because)

    def _on_closed(self, closed: _End) -> None:
        self._ends.remove(closed)
        closed.opposite = None  # A node rarely runs the cyclic garbage collector.
        if self._ends:
            self._ends[0].close("the other side of the splice has closed")
        else:
            self._on_ended(self)


class _End(PacedStream):
    """One connection of a splice. It decodes nothing."""

    def __init__(self, budgets: Budgets, outbox: StreamFlusher, on_closed: Callable[[_End], None]) -> None:
        super().__init__(budgets, 0, outbox)
        self.opposite: _End | None = None
        self._closed_callback = on_closed
        self._is_held_back = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        set_keepalive(transport)
        limit_unsent(transport)

    def data_received(self, data: bytes) -> None:
        assert self.opposite is not None, "the connection has closed"
        self.opposite.send(data)
        if not (self.opposite.takes_more or self._is_held_back) and self.is_open:
            self._is_held_back = True
            self.transport.pause_reading()
            self.opposite.defer(self._continue_reading)

    def _continue_reading(self) -> None:
        self._is_held_back = False
        if self.is_open:
            self.transport.resume_reading()

    def _on_closed(self, error: Exception | None) -> None:
        self._closed_callback(self)
