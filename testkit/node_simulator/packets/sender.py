"""One end of a TCP connection with the buffers, windows and timers of Linux, below a transport that behaves like asyncio's.

Written bytes pass through three stages: the transport's buffer, which `get_write_buffer_size` reports, the kernel's unsent bytes, and the
packets in flight. The timers follow RFC 6298 and tcp(7), and the congestion window follows RFC 5681 with CUBIC's decrease.
"""

import socket
from collections import deque
from dataclasses import replace
from errno import ETIMEDOUT

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.connection import (
    ACK,
    DATA,
    PROBE,
    RECEIVE_BUFFER_BYTES,
    RESET,
    RTO_NS_MIN,
    SYN,
    Kernel,
    Segment,
    StreamEnd,
)
from quorate.testkit.node_simulator.loop import Process
from quorate.testkit.node_simulator.packets.paths import MSS_BYTES, Packet, Paths, packet_count

# The defaults of Linux.
RTO_NS_FIRST, RTO_NS_MAX = SECOND, 120 * SECOND
CONNECT_NS_MAX, RETRANSMIT_NS_MAX = 127 * SECOND, 924 * SECOND
KEEPALIVE_DEFAULTS = {"TCP_KEEPIDLE": 7_200, "TCP_KEEPINTVL": 75, "TCP_KEEPCNT": 9}
WINDOW_PACKETS_FIRST, WINDOW_PACKETS_MIN, WINDOW_DECREASE = 10, 2, 0.7
# The default of asyncio.
HIGH_WATER_BYTES = 64 << 10

OPTION_NAMES = {
    (socket.SOL_SOCKET if name.startswith("SO_") else socket.IPPROTO_TCP, getattr(socket, name)): name
    for name in ("SO_KEEPALIVE", *KEEPALIVE_DEFAULTS, "TCP_USER_TIMEOUT", "TCP_NOTSENT_LOWAT")
    if hasattr(socket, name)
}


class PacketEnd(StreamEnd):
    """One end of a connection in the packet-level model."""

    def __init__(self, kernel: Kernel, process: Process, remote: NodeId, port: int, id: int, paths: Paths, buffer_bytes: int) -> None:
        super().__init__(kernel, process, remote, port, id)
        self._paths, self._buffer_bytes = paths, buffer_bytes
        self._options = dict(KEEPALIVE_DEFAULTS)
        self._full_bytes, self._low_bytes = HIGH_WATER_BYTES, HIGH_WATER_BYTES // 4
        self._buffered = bytearray()
        self._unsent = bytearray()
        self._flight: deque[Packet] = deque()
        self._overdue: deque[Packet] = deque()
        """The packets that were in flight when the retransmission timer fired, and have not been sent again."""
        self._flight_packets = 0
        self._refill_due = self._has_sent_end = self._has_reported_loss = False
        self._sent_bytes = self._read_bytes = 0
        self._window_end = self._announced_end = RECEIVE_BUFFER_BYTES
        self._window_packets: float = WINDOW_PACKETS_FIRST
        self._threshold_packets = float("inf")
        self._decreased_ns = self._sent_ns = kernel.now
        self._rtt_ns = 0
        self._rto_ns = RTO_NS_FIRST
        self._retransmit_ns: int | None = None
        self._timer_ns: int | None = None
        self._keepalive_number = self._probe_count = 0

    # Application side

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or self._lost or not data:
            return
        was_empty = not self._buffered
        self._buffered += data
        if was_empty:
            self._fill_kernel()
        if not self._is_full and len(self._buffered) > self._full_bytes:
            self._is_full = True
            self.protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        return len(self._buffered)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._full_bytes = high if high is not None else HIGH_WATER_BYTES if low is None else 4 * low
        self._low_bytes = self._full_bytes // 4 if low is None else low

    def close(self) -> None:
        """Closes the connection. The protocol is notified once the kernel has accepted all buffered bytes."""
        if not self._closing and not self._lost:
            self._closing = True
            self._fill_kernel()

    def abort(self) -> None:
        if not self._lost:
            self._closing = True
            self._report_loss(None)
            self._send(RESET)
            self._forget()

    def lose(self, error: OSError) -> None:
        if not self._lost and self.connected is None:
            self._closing = True
            self._report_loss(error)
        super().lose(error)

    def _report_loss(self, error: OSError | None) -> None:
        if not self._has_reported_loss:
            self._has_reported_loss = True
            self.process.call(self._connection_lost, error)

    def set_option(self, level: int, option: int, value: int) -> None:
        if name := OPTION_NAMES.get((level, option)):
            self._options[name] = value
            if name in ("SO_KEEPALIVE", "TCP_KEEPIDLE"):
                self._keepalive_number += 1
                self._kernel.after(self._options["TCP_KEEPIDLE"] * SECOND, self._on_keepalive, self._keepalive_number)

    @property
    def _unsent_bytes_max(self) -> int:
        return self._options.get("TCP_NOTSENT_LOWAT") or 2 * self._buffer_bytes

    def _fill_kernel(self) -> None:
        while self._buffered:
            room_bytes = min(self._buffer_bytes - self._unacked_bytes, self._unsent_bytes_max) - len(self._unsent)
            if room_bytes <= 0:
                return
            self._unsent += self._buffered[:room_bytes]
            del self._buffered[:room_bytes]
            self._transmit()
        if self._closing:
            self._report_loss(None)
            self._transmit()

    def _refill_if_writable(self) -> None:
        """Wakes the application as epoll does: only when a third of the send buffer is free."""
        has_room = 3 * (self._unacked_bytes + len(self._unsent)) <= 2 * self._buffer_bytes
        is_low = 2 * len(self._unsent) < self._unsent_bytes_max
        if self._buffered and not self._refill_due and has_room and is_low:
            self._refill_due = True
            self.process.call(self._refill)

    def _refill(self) -> None:
        self._refill_due = False
        if not self._lost:
            self._fill_kernel()
            if self._is_full and len(self._buffered) <= self._low_bytes:
                self._is_full = False
                self._resume_writing()

    # Kernel side: sending

    def _transmit(self) -> None:
        """Sends as much as the congestion window, the receiver's window and the links' queues allow."""
        if not self._flight and self._kernel.now - self._sent_ns > self._rto_ns:
            self._window_packets = min(self._window_packets, WINDOW_PACKETS_FIRST)  # Slow start after idle.
        while (packet := self._next_packet()) is not None:
            self._flight.append(packet)
            self._flight_packets += packet_count(len(packet.data))
            self._sent_ns = self._kernel.now
            self._kernel.send(self.process.name, self.remote, packet)
        if self._retransmit_ns is None and (self._flight or self._overdue or self._unsent):
            self._oldest_ns = self._kernel.now
            self._start_timer()

    def _next_packet(self) -> Packet | None:
        room_packets, now_ns = int(self._window_packets) - self._flight_packets, self._kernel.now
        if room_packets <= 0:
            return None
        if self._overdue:
            return replace(self._overdue.popleft(), sent_ns=now_ns, is_lost=False)
        if not self._unsent:
            if not self._closing or self._buffered or self._has_sent_end:
                return None
            self._has_sent_end = True
            return Packet(DATA, self.id, next(self._numbers), b"", True, self.port, now_ns)
        run_bytes = self._paths.run_bytes(self.process.name, self.remote, self.id)
        size_bytes = min(len(self._unsent), run_bytes, self._window_end - self._sent_bytes)
        # Like segmentation offload, wait for a third of the window instead of sending ever smaller runs.
        if size_bytes <= 0 or room_packets < min(packet_count(size_bytes), self._window_packets // 3):
            return None
        data = bytes(self._unsent[: self._kernel.cut(min(size_bytes, room_packets * MSS_BYTES))])
        del self._unsent[: len(data)]
        self._sent_bytes += len(data)
        self._unacked_bytes += len(data)
        return Packet(DATA, self.id, next(self._numbers), data, False, self.port, now_ns)

    def _on_acknowledgement(self, ack: Packet) -> None:
        self._window_end = max(self._window_end, ack.window_end)
        was_limited, acked_packets = 2 * self._flight_packets >= self._window_packets, 0
        for packets in (self._flight, self._overdue):
            while packets and packets[0].number < ack.number:
                packet = packets.popleft()
                self._unacked_bytes -= len(packet.data)
                acked_packets += packet_count(len(packet.data))
                self._flight_packets -= packet_count(len(packet.data)) if packets is self._flight else 0
                if packet.is_lost:
                    self._decrease_window(packet)
        if ack.sent_ns:
            self._measure(self._kernel.now - ack.sent_ns)
        if acked_packets or (not self._unacked_bytes and not self._flight and self._window_end > self._sent_bytes):
            self._retransmit_ns, self._rto_ns = None, self._rtt_ns + max(RTO_NS_MIN, self._rtt_ns)
        if acked_packets and was_limited:
            is_slow_start = self._window_packets < self._threshold_packets
            self._window_packets += acked_packets if is_slow_start else acked_packets / self._window_packets
        if self._flight and (first := self._flight[0]).is_lost and first.sent_ns <= ack.sent_ns:
            self._decrease_window(first)
            self._flight[0] = replace(first, sent_ns=self._kernel.now, is_lost=False)
            self._kernel.send(self.process.name, self.remote, self._flight[0])
        if self._has_sent_end and not self._flight and not self._overdue:
            self._forget()
            return
        self._transmit()
        self._refill_if_writable()

    def _measure(self, rtt_ns: int) -> None:
        self._rtt_ns = (7 * self._rtt_ns + rtt_ns) // 8 if self._rtt_ns else rtt_ns

    def _decrease_window(self, lost: Packet) -> None:
        """Shrinks the congestion window, at most once for each round trip."""
        if lost.sent_ns >= self._decreased_ns:
            self._decreased_ns = self._kernel.now
            self._threshold_packets = max(WINDOW_PACKETS_MIN, self._window_packets * WINDOW_DECREASE)
            self._window_packets = min(self._window_packets, self._threshold_packets)

    def connect(self) -> None:
        self._send(SYN)
        self._oldest_ns = self._kernel.now
        self._start_timer()

    def _on_accept(self) -> None:
        if self.connected is not None:
            self._retransmit_ns = None
            super()._on_accept()
            self._measure(min(self._kernel.now - self._oldest_ns, RTO_NS_FIRST))
            self._rto_ns = self._rtt_ns + max(RTO_NS_MIN, self._rtt_ns)

    # Kernel side: timers

    @property
    def _deadline_ns(self) -> int:
        """The time at which the connection is given up, unless the oldest packet is acknowledged."""
        default_ns = RETRANSMIT_NS_MAX if self.connected is None else CONNECT_NS_MAX
        return self._oldest_ns + (self._options.get("TCP_USER_TIMEOUT", 0) * MILLISECOND or default_ns)

    def _start_timer(self) -> None:
        self._retransmit_ns = max(self._kernel.now, min(self._kernel.now + self._rto_ns, self._deadline_ns))
        self._schedule_timer(self._retransmit_ns)

    def _schedule_timer(self, due_ns: int) -> None:
        """Schedules an event only if none is due earlier, because nearly every acknowledgement postpones the timer."""
        if self._timer_ns is None or due_ns < self._timer_ns:
            self._timer_ns = due_ns
            self._kernel.after(due_ns - self._kernel.now, self._on_timer)

    def _on_timer(self) -> None:
        now_ns = self._kernel.now
        if now_ns != self._timer_ns:
            return
        self._timer_ns = None
        if self._lost or self._retransmit_ns is None:
            return
        if now_ns < self._retransmit_ns:
            self._schedule_timer(self._retransmit_ns)
        elif now_ns >= self._deadline_ns:
            self.lose(TimeoutError(ETIMEDOUT, "Connection timed out"))
        else:
            self._retransmit()
            self._rto_ns = min(2 * self._rto_ns, RTO_NS_MAX)
            self._start_timer()

    def _retransmit(self) -> None:
        if self.connected is not None:
            self._send(SYN)
        elif self._flight:
            if self._window_packets > 1:
                self._decrease_window(self._flight[-1])
            self._overdue.extendleft(reversed(self._flight))
            self._flight.clear()
            self._flight_packets, self._window_packets = 0, 1
            self._transmit()
        else:
            self._send(PROBE)  # The receiver's window is closed.

    def _on_keepalive(self, number: int) -> None:
        options = self._options
        if self._lost or number != self._keepalive_number or not options.get("SO_KEEPALIVE"):
            return
        quiet_ns, delay_ns = self._kernel.now - self._last_received_ns, options["TCP_KEEPIDLE"] * SECOND
        if self._retransmit_ns is None and quiet_ns < delay_ns:
            delay_ns -= quiet_ns
        elif self._retransmit_ns is None:
            timeout_ns = options.get("TCP_USER_TIMEOUT", 0) * MILLISECOND
            if (self._probe_count and quiet_ns >= timeout_ns) if timeout_ns else self._probe_count >= options["TCP_KEEPCNT"]:
                self._send(RESET)
                self.lose(TimeoutError(ETIMEDOUT, "Connection timed out"))
                return
            self._probe_count += 1
            self._send(PROBE)
            delay_ns = options["TCP_KEEPINTVL"] * SECOND
        self._kernel.after(delay_ns, self._on_keepalive, number)

    # Kernel side: receiving

    def receive(self, segment: Segment) -> None:
        self._last_received_ns, self._probe_count = self._kernel.now, 0
        if segment.kind == PROBE:
            self._acknowledge()
        elif not isinstance(segment, Packet):
            super().receive(segment)
        elif segment.kind == ACK:
            self._on_acknowledgement(segment)
        else:
            self._reassemble(segment)
            self._acknowledge(segment.sent_ns)
            self._deliver_soon()

    def _acknowledge(self, echo_ns: int = 0) -> None:
        self._announced_end = self._read_bytes + RECEIVE_BUFFER_BYTES
        ack = Packet(ACK, self.id, self._expected, b"", False, self.port, echo_ns, self._announced_end)
        self._kernel.send(self.process.name, self.remote, ack)

    def _deliver(self) -> None:
        if self._is_reading and not self.is_closing():
            self._read_bytes += self._inbox_bytes
            if self._announced_end - self._read_bytes < RECEIVE_BUFFER_BYTES // 2:
                self._acknowledge()  # A window update.
        super()._deliver()

    def _forget(self) -> None:
        for queue in (self._buffered, self._unsent, self._flight, self._overdue):
            queue.clear()
        super()._forget()
