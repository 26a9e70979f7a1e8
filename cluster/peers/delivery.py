"""Tracks what has arrived at the other end of a link, and decides when its connection is stuck. It needs peer protocol 10.

The kernel accepts megabytes long before they arrive, and a proxy may hold more, so only the peer can tell. The sender puts the frame
["position", [bytes sent, is_unheard]] between its messages. The receiver answers with ["arrived", [position]] in the opposite direction of
the same connection, and repeats that while a large frame is arriving. Three rules follow from these reports:

- While a link has a backlog, its urgent messages take the idle direction of the connection that the peer opened (peers.py).
- A group's messages are in transit until shortly after their report, and the engine does not send them again meanwhile.
- A connection without reports is replaced, but only when there is evidence that another connection would do better. A peer that is paused,
  slow or unreachable therefore keeps its connection, and the data on it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from quorate.cluster.housekeeping import until_next_period
from quorate.cluster.wire.dispatch import NOTIFICATION, pack

POSITION_BYTES = 8 << 10
"""The amount of data after which the sender asks for a report."""
BACKLOG_BYTES = 2 * POSITION_BYTES
"""The most unreported data that an urgent message waits behind. It takes half a second at 256 kbit/s."""
REPORT_S = 0.05
"""The delay of a report, which limits their rate on a busy link."""
CHECK_S = 0.5
"""The interval of the checks. With the default timing, a healthy peer sends at least two messages in each."""
STUCK_CHECKS = 6
"""The number of checks without a report after which a connection is stuck, if the peer was heard in all of them. Three seconds cover
several retransmissions of one packet, and end before the kernel's timeout.
"""
QUERY_RETRY_S = 0.1
"""The delay between attempts to open another connection, and the time that the old one still gets after an attempt has succeeded."""
PADDING = bytes(9_000)
"""What a probe carries, so that it needs a packet of full size even on a link with jumbo frames."""
PROBE_INTERVAL_S = STUCK_CHECKS * CHECK_S
"""The least time between two probes of a connection, which is the time that a probe needs to reveal a stuck one."""


class WatchedLink(Protocol):
    """The part of a link that its `Delivery` uses."""

    def received_bytes(self) -> int:
        """Returns a number that changes whenever data arrives from the peer, on either connection."""

    def query(self) -> Awaitable[bool]:
        """Returns True if the peer answers on a new connection."""

    def replace(self, *, is_stuck: bool) -> None:
        """Drops the connection. `is_stuck` is True if the peer's own connection kept working."""


class Delivery:
    """The state of one outbound connection. `patience_s` is how long the peer may be silent before another connection is tried."""

    def __init__(self, link: WatchedLink, send: Callable[[bytes], None], patience_s: float) -> None:
        self._link = link
        self._send = send
        self._patience_checks = max(1, round(patience_s / CHECK_S) - 1)
        self._loop = asyncio.get_running_loop()
        self.sent_bytes = 0
        self.routine_bytes_max = POSITION_BYTES
        """The value of `sent_bytes` below which a frame needs neither `has_backlog` nor `on_sent`."""
        self._asked_bytes = self._arrived_bytes = 0
        self._due_bytes = 0
        """The position that had been asked about by the end of the last check."""
        self._checked_bytes = self._settled_bytes = 0
        """What had arrived at the last check, and at the one before. An engine's reply can follow the report by that much."""
        self._group_ends: dict[str, int] = {}
        """For each group, the position after its last message that was sent during a backlog."""
        self._report_count = self._checked_report_count = 0
        self._received_bytes = 0
        self._stalled_checks = 0
        self._was_unheard = self._was_last_unheard = False
        """Whether the peer was silent at any check of the current stall, and at its latest check."""
        self._next_probe_s = 0.0
        self._query: asyncio.Task[None] | None = None
        self._timer = self._loop.call_later(CHECK_S + until_next_period(CHECK_S), self._check)

    def close(self) -> None:
        self._timer.cancel()
        self._end_stall()

    # Sending

    @property
    def has_backlog(self) -> bool:
        return self.sent_bytes - self._arrived_bytes > BACKLOG_BYTES

    def on_sent(self, group: str) -> None:
        """Records a frame that has brought `sent_bytes` to `routine_bytes_max`."""
        if self.has_backlog:
            self._group_ends[group] = self.sent_bytes
        if self.sent_bytes - self._asked_bytes >= POSITION_BYTES:
            self.ask()

    def is_in_transit(self, group: str) -> bool:
        return self._group_ends.get(group, 0) > self._settled_bytes

    def ask(self, *, is_unheard: bool = False) -> None:
        """Asks for a report. `is_unheard` makes the peer test its own link too."""
        self.sent_bytes = self._asked_bytes = self.sent_bytes + 1  # An earlier report must not answer this request.
        self._send(pack((NOTIFICATION, "position", (self._asked_bytes, is_unheard))))
        self._plan()

    def probe(self) -> None:
        """Tests whether large packets arrive, in case the messages are all small."""
        if self._loop.time() >= self._next_probe_s:
            self._next_probe_s = self._loop.time() + PROBE_INTERVAL_S
            self._send(pack((NOTIFICATION, "padding", (PADDING,))))
            self.ask()

    def on_report(self, position: int) -> None:
        self._arrived_bytes = max(self._arrived_bytes, min(position, self._asked_bytes))
        self._report_count += 1
        self._plan()

    def _plan(self) -> None:
        self.routine_bytes_max = min(self._asked_bytes + POSITION_BYTES, self._arrived_bytes + BACKLOG_BYTES)

    # Noticing a dead connection

    @property
    def is_unheard(self) -> bool:
        """True if nothing has arrived from the peer since the check before the last one."""
        return self._was_last_unheard and self._received_bytes == self._link.received_bytes()

    def _check(self) -> None:
        """Counts checks rather than time, so that a pause of this process is not taken for silence."""
        self._timer = self._loop.call_later(until_next_period(CHECK_S), self._check)
        before, self._received_bytes = self._received_bytes, self._link.received_bytes()
        is_unheard = before == self._received_bytes
        if is_unheard or self._settled_bytes < self._asked_bytes:
            self._judge(is_unheard)

    def _judge(self, is_unheard: bool) -> None:
        is_overdue = self._arrived_bytes < self._due_bytes and self._report_count == self._checked_report_count
        self._settled_bytes, self._checked_bytes = self._checked_bytes, self._arrived_bytes
        self._checked_report_count = self._report_count
        if is_overdue:
            self._stalled_checks += 1
        else:
            self._end_stall()
        self._was_unheard, self._was_last_unheard = self._was_unheard or is_unheard, is_unheard
        if self._stalled_checks >= STUCK_CHECKS and not self._was_unheard:
            self._link.replace(is_stuck=True)
            return
        # A transfer that is waiting for a retransmission would have to start again on a new connection.
        if self._stalled_checks >= self._patience_checks and self._query is None and (self._was_unheard or not self.has_backlog):
            self._query = self._loop.create_task(self._compare())
        if is_unheard or is_overdue:  # A fault proxy can drop single frames.
            self.ask(is_unheard=is_unheard)
        elif max(self._group_ends.values(), default=0) > self._asked_bytes:
            self.ask()  # Otherwise, the last frames of a backlog would count as in transit until heartbeats had filled the next interval.
        self._due_bytes = self._asked_bytes

    def _end_stall(self) -> None:
        self._stalled_checks, self._was_unheard = 0, False
        if self._query is not None:
            self._query.cancel()
            self._query = None

    async def _compare(self) -> None:
        """Replaces the connection if a new one works while it stays silent. After an outage, TCP would back off for many more seconds."""
        report_count = self._report_count
        while not await self._link.query():  # noqa: ASYNC110
            await asyncio.sleep(QUERY_RETRY_S)
        await asyncio.sleep(REPORT_S + QUERY_RETRY_S)  # A peer that has just resumed answers on both connections.
        self._query = None
        if report_count == self._report_count:
            self._link.replace(is_stuck=not self._was_unheard)
