"""A stream of msgpack frames.

A connection has a C unpacker to itself while it decodes, and the unpacker is discarded after any error. Invalid input closes the connection
but never stops the process. All frames that are sent in one event loop iteration go out in a single write.
"""

import asyncio
import os
import socket
from contextlib import suppress
from typing import Any, Final, Protocol, cast, final

import msgpack
from mypy_extensions import mypyc_attr

from quorate.cluster.wire.tcp import descriptor, peer_name
from quorate.errors import QuorateError

WRITE_HIGH_WATER: Final = 1 << 20
"""The amount of unsent data at which a connection stops reading requests until the peer reads its responses."""
WRITE_BUFFER_MAX: Final = 256 << 20
"""The amount of unsent data at which a connection is aborted. Backpressure only stops the connection from reading new requests. Responses
to earlier requests can still accumulate, and this limit bounds their size.
"""
DECODER_BYTES: Final = 64 << 10
"""The initial size of a decoder's buffer, which grows as needed. With msgpack's default buffer size, every connection that had received a
total of 1 MiB would keep 1 MiB of memory resident.
"""
FEED_BYTES_MAX: Final = 1 << 20
"""The maximum amount of data that is fed to the decoder at once. The decoder's size limit applies to all of its buffered data, so with more
data it would mistake many small frames for one oversized frame.
"""
BYTES_PER_S_MIN: Final = 8 << 10
"""The rate below which a transfer counts as stalled, 64 kbit/s. Above it, no timeout of a connection ends a transfer."""
BUSY_ID: Final = -3
"""The ID of a response to no request, with which a node reports that the client's requests wait for their turn."""
TLS_RECORD: Final = b"\x16\x03"
"""The first bytes of a TLS handshake (RFC 8446, section 5.1). No valid frame starts with them."""
UNEXPECTED_TLS: Final = 'the remote end is using TLS, but this node has tls.mode = "off"'
INVALID_DATA: Final = (QuorateError, ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError)
"""What an invalid frame raises. msgpack's own format errors are ValueErrors; UnicodeDecodeError is one too."""


class Flushable(Protocol):
    def flush(self) -> None:
        """Writes the data queued in this loop iteration, or passes it to a stream."""


class StreamFlusher:
    """Collects the streams that have data to write in this event loop iteration, and flushes them together. If `flush` is not called
    explicitly, a scheduled callback calls it.
    """

    def __init__(self) -> None:
        self.streams: list[Flushable] = []

    def add(self, stream: Flushable, loop: asyncio.AbstractEventLoop) -> None:
        if not self.streams:
            loop.call_soon(self.flush)
        self.streams.append(stream)

    def flush(self) -> None:
        while self.streams:
            streams, self.streams = self.streams, []
            for stream in streams:
                stream.flush()


@mypyc_attr(allow_interpreted_subclasses=True)
class Stream(asyncio.Protocol):
    """Either side of a framed connection. A subclass handles frames in `_on_frame` and the disconnect in `_on_closed`.

    Streams that share a StreamFlusher are flushed together when the work of a loop iteration is done.
    """

    __deletable__ = ("closed_because",)  # `mock.patch.object` deletes an attribute before it restores the value.

    def __init__(self, *, frame_size_max: int, outbox: StreamFlusher | None = None) -> None:
        self._frame_size_max = frame_size_max
        self._unpacker: msgpack.Unpacker | None = None
        self._transport: asyncio.Transport | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._outgoing: list[bytes] = []
        self._outgoing_size = 0
        self._paused = False
        self._outbox = outbox or StreamFlusher()
        self.closed_because = ""
        """The reason why this side closed the connection. It is empty if the peer closed the connection."""
        self._received_bytes = 0
        self._frame_begins_at = 0
        self._unfinished_timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    @property
    def transport(self) -> asyncio.Transport:
        assert self._transport is not None, "not connected"
        return self._transport

    @property
    def descriptor(self) -> int:
        """The file descriptor of the socket, or -1 if there is none."""
        return -1 if self._transport is None else descriptor(self._transport)

    @property
    def unsent_size(self) -> int:
        """The number of bytes that have been queued but not yet passed to the kernel."""
        if self._transport is None:
            return 0
        return self._transport.get_write_buffer_size() + self._outgoing_size

    @property
    def peer_name(self) -> str:
        return peer_name(self._transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use a cast instead of a check, because uvloop's TCP transports do not subclass asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._loop = asyncio.get_running_loop()
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_WATER)

    def data_received(self, data: bytes) -> None:
        if len(data) > FEED_BYTES_MAX:
            for start in range(0, len(data), FEED_BYTES_MAX):
                if not self.closed_because:
                    self.data_received(data[start : start + FEED_BYTES_MAX])
            return
        unpacker = self._unpacker
        if unpacker is None:
            unpacker = self._unpacker = msgpack.Unpacker(read_size=DECODER_BYTES, max_buffer_size=self._frame_size_max)
        self._received_bytes += len(data)
        try:
            unpacker.feed(data)
            for frame in unpacker:
                self._frame_begins_at = unpacker.tell()
                self._on_frame(frame)
            # The decoder's own limit applies per element, so an array with many elements could grow without bound.
            if self._received_bytes - self._frame_begins_at > self._frame_size_max:
                self._on_oversized_frame()
        except msgpack.exceptions.BufferFull:
            self._on_oversized_frame()
        except INVALID_DATA as error:
            self._on_invalid(data, error)

    def _on_invalid(self, data: bytes | bytearray, error: Exception) -> None:
        if self._received_bytes == len(data) and data.startswith(TLS_RECORD):
            self.close(UNEXPECTED_TLS)
        else:
            self.close(f"{error.code}: {error.message}" if isinstance(error, QuorateError) else f"invalid msgpack-RPC data: {error!r:.200}")

    def _on_oversized_frame(self) -> None:
        self.close(f"received a frame larger than {self._frame_size_max} bytes")

    def end_if_unfinished(self, within_s: float, unfinished_at: int = -1, received_before: int = 0) -> None:
        """Checks every `within_s` seconds for an incomplete frame, and aborts the connection if the same frame is incomplete in two
        consecutive checks, and has grown at less than BYTES_PER_S_MIN.

        This detects a frame whose length was corrupted in transit. The decoder would otherwise treat all later data as part of that frame,
        and the connection would appear healthy.
        """
        assert self._loop is not None, "not connected yet"
        begins_at, received = self._frame_begins_at, self._received_bytes
        if begins_at == unfinished_at and received - received_before < within_s * BYTES_PER_S_MIN:
            rate = f"less than {BYTES_PER_S_MIN} bytes per second"
            self.abort(f"a frame arrives at {rate} ({received - begins_at} bytes so far); its length field may be corrupt")
            return
        unfinished_at = begins_at if received > begins_at else -1
        self._unfinished_timer = self._loop.call_later(within_s, self.end_if_unfinished, within_s, unfinished_at, received)

    def _on_frame(self, frame: object) -> None:
        raise NotImplementedError

    def _on_closed(self, error: Exception | None) -> None:
        """Called when the connection has closed."""

    def send(self, frame: bytes) -> None:
        """Queues a packed frame, to be written with the other frames of this loop iteration. The frame is dropped if the connection is
        closed.
        """
        if self._transport is None or self._loop is None:
            return
        if not self._outgoing:
            self._outbox.add(self, self._loop)
        self._outgoing.append(frame)
        self._outgoing_size += len(frame)

    def flush(self) -> None:
        """Writes the queued frames."""
        if not self._outgoing or self._transport is None:
            self._outgoing.clear()
            return
        outgoing, self._outgoing, self._outgoing_size = self._outgoing, [], 0
        self._write(b"".join(outgoing))
        if self._transport is not None and self._transport.get_write_buffer_size() > WRITE_BUFFER_MAX:
            self.abort("the peer is not reading its responses")

    @final
    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            try:
                self._transport.write(data)
            except RuntimeError:
                # If a connection attempt is cancelled, uvloop closes the connection without notifying the protocol object.
                self._transport = None

    def pause_writing(self) -> None:
        self._paused = True
        # Backpressure: a peer that does not read its responses cannot send more requests.
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._paused = False
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def close(self, because: str) -> Any:
        """Flushes the queued frames and closes the connection. The return type lets compiled code call a mock of this method."""
        if self._transport is not None and not self._transport.is_closing():
            self.closed_because = because
            self.flush()
            self._transport.close()

    def abort(self, because: str) -> None:
        """Closes the connection immediately and discards unsent data."""
        if self._transport is not None:
            self.closed_because = self.closed_because or because
            self._transport.abort()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Passes the connection to another protocol, and ends this stream. The remote end must be waiting for this side.

        :meta private:
        """
        self.flush()
        transport = self.transport
        self.connection_lost(None)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    def leave_to_parent(self, because: str) -> None:
        """Closes the connection in a forked child process while leaving it open for the parent.

        The child first replaces its copy of the socket with an unconnected socket. Otherwise, removing the socket from the child's event
        loop would also remove it from the parent's loop, because both loops use the same epoll instance.
        """
        shared = self._transport.get_extra_info("socket") if self._transport is not None and self.is_open else None
        if shared is not None and shared.fileno() >= 0:
            with socket.socket() as unconnected:
                os.dup2(unconnected.fileno(), shared.fileno(), inheritable=False)
            with suppress(RuntimeError):  # The loop is closed, or it ran in a thread that does not exist in the child.
                self.abort(because)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._unfinished_timer is not None:
            self._unfinished_timer.cancel()
        self._transport = None
        self._outgoing.clear()
        self._paused = False
        self._on_closed(exc)
