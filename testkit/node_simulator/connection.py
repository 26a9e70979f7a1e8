"""One end of a simulated TCP connection, including both the application side and the kernel side.

Data is delivered in order and without gaps, even if individual frames are lost. The kernel side keeps running while the process is paused.
If the process is killed, the kernel side still delivers the data that was already sent.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from errno import ECONNREFUSED, ETIMEDOUT
from itertools import count
from typing import Protocol

from quorate.protocols.core import Message, NodeId
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.loop import Process

# The retransmission timeout on Linux starts at 200 ms and doubles after each retransmission. The real maximum is two minutes, but all
# simulated callers time out before that.
RTO_NS_MIN, RTO_NS_MAX = 200 * MILLISECOND, 6_400 * MILLISECOND
# On Linux, an unanswered connection attempt fails after about two minutes. The simulated callers time out much earlier.
CONNECT_NS_MAX = 20 * SECOND
# The sizes of the send and receive buffers. When the send buffer is full, the application is asked to pause writing.
SEND_BUFFER_BYTES = 256 << 10
RECEIVE_BUFFER_BYTES = 1 << 20

SYN, ACCEPT, DATA, ACK, RESET, PROBE = "syn", "accept", "data", "ack", "reset", "probe"


@dataclass(slots=True)
class Segment(Message):
    """A simulated TCP segment, which is sent as one frame on a link."""

    kind: str
    id: int
    """The connection ID."""
    number: int = 0
    """The sequence number of a data segment. Each direction is numbered separately. In an acknowledgement, this is the next expected
    sequence number.
    """
    data: bytes = b""
    is_last: bool = False
    port: int = 0


class Kernel(Protocol):
    """The operating system services that one end of a connection uses."""

    ends: dict[tuple[str, int], StreamEnd]
    after: Callable[..., None]

    @property
    def now(self) -> int: ...

    def cut(self, size: int) -> int:
        """Returns the number of bytes to put in the next segment, given the number of pending bytes (`size`)."""

    def send(self, source: NodeId, destination: NodeId, segment: Segment) -> None: ...


class SimulatedSocket:
    """The subset of the socket interface that `quorate.cluster.wire.tcp` uses."""

    def __init__(self, end: StreamEnd) -> None:
        self._end = end

    def fileno(self) -> int:
        return -1  # There is no real file descriptor.

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self._end.set_option(level, option, value)


class StreamEnd(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, kernel: Kernel, process: Process, remote: NodeId, port: int, id: int) -> None:
        super().__init__({"peername": (remote, port)})
        self._extra["socket"] = SimulatedSocket(self)  # type: ignore[attr-defined]
        self._kernel = kernel
        self.process = process
        self.remote, self.port, self.id = remote, port, id
        self.protocol: asyncio.Protocol
        self.connected: asyncio.Future[None] | None = None
        self._closing = False
        self._lost = False
        # Sending state
        self._unacked: deque[Segment] = deque()
        self._unacked_bytes = 0
        self._numbers = count(1)
        self._oldest_ns = 0
        """The time at which the retransmission timer started. The timer starts when the oldest unacknowledged segment is first sent, and
        restarts when an acknowledgement makes another segment the oldest.
        """
        self._rto_ns = RTO_NS_MIN
        self._timer_due = False
        self._retransmit_until = 0
        """The sequence number of the last segment that had been sent when the retransmission timer fired."""
        self._full_bytes = SEND_BUFFER_BYTES
        self._is_full = False
        # Receiving state
        self._expected = 1
        self._out_of_order: dict[int, Segment] = {}
        self._inbox: list[bytes] = []
        self._inbox_bytes = 0
        self._at_end = False
        self._is_reading = False
        self._delivery_due = False
        self._last_received_ns = kernel.now
        self._timeout_ns = 0

    def __repr__(self) -> str:
        return f"<StreamEnd {self.process.name} {self.id} to {self.remote}:{self.port}>"

    def _send(self, kind: str, number: int = 0, data: bytes = b"", is_last: bool = False) -> Segment:
        segment = Segment(kind, self.id, number, data, is_last, self.port)
        self._kernel.send(self.process.name, self.remote, segment)
        return segment

    # Application side

    def begin(self, protocol: asyncio.Protocol) -> None:
        """Attaches the protocol to the established connection and starts delivering received data."""
        self.protocol = protocol
        protocol.connection_made(self)
        self.resume_reading()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol), protocol
        self.protocol = protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or self._lost or not data:
            return
        rest = bytes(data)
        while rest:
            size = self._kernel.cut(len(rest))
            piece, rest = rest[:size], rest[size:]
            self._queue(piece)
        if not self._is_full and self.get_write_buffer_size() > self._full_bytes:
            self._is_full = True
            self.protocol.pause_writing()

    def _queue(self, data: bytes, is_last: bool = False) -> None:
        if not self._unacked:
            self._oldest_ns = self._kernel.now
        self._unacked.append(self._send(DATA, next(self._numbers), data, is_last))
        self._unacked_bytes += len(data)
        self._arm()

    def get_write_buffer_size(self) -> int:
        return max(0, self._unacked_bytes - SEND_BUFFER_BYTES)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._full_bytes = SEND_BUFFER_BYTES if high is None else high

    def is_closing(self) -> bool:
        return self._closing or self._lost

    def close(self) -> None:
        """Closes the connection. The kernel still sends the remaining data, followed by the end of the stream."""
        if not self._closing and not self._lost:
            self._closing = True
            self._queue(b"", is_last=True)
            self.process.call(self._connection_lost, None)

    def abort(self) -> None:
        if not self._lost:
            if not self._closing:
                self.process.call(self._connection_lost, None)
            self._closing = True
            self._send(RESET)
            self._forget()

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._deliver_soon()

    def is_reading(self) -> bool:
        return self._is_reading

    def set_option(self, level: int, option: int, value: int) -> None:
        if (level, option) == (socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", None)):
            self.set_keepalive(value * MILLISECOND)

    def set_keepalive(self, after_ns: int) -> None:
        """Enables TCP keepalive with a timeout of `after_ns`.

        The connection is closed if data stays unacknowledged for longer than the timeout. A probe is sent if the peer is silent for longer
        than the timeout.
        """
        if not self._timeout_ns:
            self._last_received_ns = self._kernel.now
            self._kernel.after(after_ns, self._check_silence)
        self._timeout_ns = after_ns

    # Kernel side: sending

    def _arm(self) -> None:
        if not self._timer_due:
            self._timer_due = True
            self._kernel.after(self._rto_ns, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_due = False
        if not self._unacked or self._lost:
            return
        waited = self._kernel.now - self._oldest_ns
        if waited < self._rto_ns:
            # A segment was acknowledged in the meantime.
            self._timer_due = True
            self._kernel.after(self._rto_ns - waited, self._on_timer)
            return
        limit = CONNECT_NS_MAX if self.connected is not None or self._closing else self._timeout_ns
        if limit and waited >= limit:
            self.lose(TimeoutError(ETIMEDOUT, "Connection timed out"))
            return
        self._kernel.send(self.process.name, self.remote, self._unacked[0])
        self._retransmit_until = self._unacked[-1].number
        self._rto_ns = min(2 * self._rto_ns, RTO_NS_MAX)
        self._timer_due = True
        self._kernel.after(self._rto_ns, self._on_timer)

    def _on_ack(self, expected: int) -> None:
        unacked = self._unacked
        if not unacked or unacked[0].number >= expected:
            return
        while unacked and unacked[0].number < expected:
            self._unacked_bytes -= len(unacked.popleft().data)
        self._oldest_ns, self._rto_ns = self._kernel.now, RTO_NS_MIN
        if unacked and unacked[0].number <= self._retransmit_until:
            # This segment was sent before the timeout, so it was probably lost like its predecessor.
            self._kernel.send(self.process.name, self.remote, unacked[0])
        if self._is_full and self.get_write_buffer_size() <= self._full_bytes // 4:
            self._is_full = False
            self.process.call(self._resume_writing)
        if self._closing and not unacked:
            self._forget()

    def _resume_writing(self) -> None:
        if not self._closing and not self._lost:
            self.protocol.resume_writing()

    def connect(self) -> None:
        """Sends the connection request."""
        self._unacked.append(self._send(SYN))
        self._oldest_ns = self._kernel.now
        self._arm()

    # Kernel side: receiving

    def receive(self, segment: Segment) -> None:
        self._last_received_ns = self._kernel.now
        match segment.kind:
            case "data":
                self._on_data(segment)
            case "ack":
                self._on_ack(segment.number)
            case "accept":
                self._on_accept()
            case "reset":
                refused = self.connected is not None
                self.lose(ConnectionRefusedError(ECONNREFUSED, "Connection refused") if refused else ConnectionResetError("reset"))
            case "probe":
                self._send(ACK, self._expected)
            case "syn":
                self._send(ACCEPT)  # The first ACCEPT was lost.

    def _on_accept(self) -> None:
        if self.connected is not None:
            self._unacked.clear()
            self._rto_ns = RTO_NS_MIN
            connected, self.connected = self.connected, None
            self.process.call(_resolve, connected, None)

    def _on_data(self, segment: Segment) -> None:
        if segment.number >= self._expected and self._inbox_bytes + len(segment.data) > RECEIVE_BUFFER_BYTES:
            return  # The application is not reading, so the segment is dropped and will be retransmitted.
        self._reassemble(segment)
        self._send(ACK, self._expected)
        self._deliver_soon()

    def _reassemble(self, segment: Segment) -> None:
        if segment.number >= self._expected:
            self._out_of_order[segment.number] = segment
        while (segment := self._out_of_order.pop(self._expected, segment)).number == self._expected:
            self._expected += 1
            if segment.data:
                self._inbox.append(segment.data)
                self._inbox_bytes += len(segment.data)
            self._at_end = self._at_end or segment.is_last

    def _deliver_soon(self) -> None:
        if not self._delivery_due and (self._inbox or self._at_end):
            self._delivery_due = True
            self.process.call(self._deliver)

    def _deliver(self) -> None:
        self._delivery_due = False
        if self._closing or self._lost or not self._is_reading:
            return
        if self._inbox:
            data, self._inbox, self._inbox_bytes = b"".join(self._inbox), [], 0
            self.protocol.data_received(data)
        if self._at_end and not self._inbox:
            self.close()

    def _check_silence(self) -> None:
        """Implements TCP keepalive with as few simulation events as possible."""
        if self._lost or self._closing:
            return
        quiet = self._kernel.now - self._last_received_ns
        if quiet >= 2 * self._timeout_ns:
            self.lose(TimeoutError(ETIMEDOUT, "Connection timed out"))
            return
        if quiet >= self._timeout_ns:
            self._send(PROBE)
        self._kernel.after(max(self._timeout_ns // 3, self._timeout_ns - quiet), self._check_silence)

    def lose(self, error: OSError) -> None:
        """Terminates the connection and reports the error to the local application."""
        if self._lost:
            return
        if self.connected is not None:
            connected, self.connected = self.connected, None
            self.process.call(_fail, connected, error)
        elif not self._closing:
            self.process.call(self._connection_lost, error)
        self._closing = True
        self._forget()

    def _connection_lost(self, error: OSError | None) -> None:
        if hasattr(self, "protocol"):
            self.protocol.connection_lost(error)

    def _forget(self) -> None:
        self._lost = True
        self._unacked.clear()
        self._out_of_order.clear()
        self._inbox.clear()
        self._unacked_bytes = self._inbox_bytes = 0
        self._kernel.ends.pop((self.process.name, self.id), None)


def _resolve(future: asyncio.Future[None], value: None) -> None:
    if not future.done():
        future.set_result(value)


def _fail(future: asyncio.Future[None], error: OSError) -> None:
    if not future.done():
        future.set_exception(error)
