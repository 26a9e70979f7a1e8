"""msgpack-RPC over a stream. The frames are [0, id, method, params], [1, id, error, result] and [2, method, params].

A connection has a C unpacker to itself while it decodes, and the unpacker is discarded after any error. Invalid input closes the connection
but never stops the process. All frames that are sent in one event loop iteration go out in a single write.
"""

import asyncio
import os
import socket
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol, cast

import msgpack

from quorate.cluster.wire.draining import STOPPING
from quorate.cluster.wire.meters import RequestMeters, Timing
from quorate.cluster.wire.permissions import RequiredPermissions
from quorate.cluster.wire.request_limits import too_large
from quorate.cluster.wire.tcp import descriptor, peer_name, set_keepalive
from quorate.errors import BadRequest, Overloaded, ProtocolError, QuorateError, Unavailable, to_wire

REQUEST, RESPONSE, NOTIFICATION = 0, 1, 2
CLOSING_ID = -1
"""The ID of the error response that tells a client why its connection is being closed. No request uses this ID."""
DRAINED_ID = -2
"""The ID of the response with which a stopping node promises that no unanswered request of the connection has had or will have any effect.
Clients of earlier releases ignore it.
"""

CLIENT_FRAME_MAX = 4 << 20
"""The maximum size of a client frame. It is large enough for the RPC headers plus the largest command. Services limit their commands to 2
MiB.
"""
PEER_FRAME_MAX = 32 << 20
"""The maximum size of a frame between nodes. It is large enough for one snapshot chunk or one batch of log entries. The engine and the
service limit the size of such a batch.
"""
WRITE_HIGH_WATER = 1 << 20
"""The amount of unsent data at which a connection stops reading requests until the peer reads its responses."""
WRITE_BUFFER_MAX = 256 << 20
"""The amount of unsent data at which a connection is aborted. Backpressure only stops the connection from reading new requests. Responses
to earlier requests can still accumulate, and this limit bounds their size.
"""
DECODER_BYTES = 64 << 10
"""The initial size of a decoder's buffer, which grows as needed. With msgpack's default buffer size, every connection that had received a
total of 1 MiB would keep 1 MiB of memory resident.
"""
SPARE_DECODERS_MAX = 4
"""The number of unused decoders that the server connections of a process share. A decoder takes 40 KiB even when it is empty, which is ten
times as much as the rest of a connection. A server connection therefore holds one only while it has an incomplete frame.
"""
CLIENT_ELEMENTS_MAX = 256
"""The maximum number of elements in an array or map in a client frame. Methods have few parameters, and commands are bytes.

The decoder allocates as many elements as a header declares, and arrays can nest a thousand levels deep. Without this limit, 5 KB of headers
could allocate 80 MB.
"""
IN_FLIGHT_MAX = 8192
"""The maximum number of requests in flight on one connection."""
CLIENT_KEEPALIVE_S = 60
"""How long a client can fail to acknowledge TCP data before it is disconnected. Disconnecting frees the client's connection slot, its
watches and its unsent responses.
"""
FEED_BYTES_MAX = 1 << 20
"""The maximum amount of data that is fed to the decoder at once. The decoder's size limit applies to all of its buffered data, so with more
data it would mistake many small frames for one oversized frame.
"""
HEAD_BYTES = 16
"""The number of bytes at the start of a request that are needed to read its ID."""
LINGER_S = 0.25
"""The delay between rejecting an oversized request and closing its connection."""
TLS_RECORD = b"\x16\x03"
"""The first bytes of a TLS handshake (RFC 8446, section 5.1). No valid frame starts with them."""
UNEXPECTED_TLS = 'the remote end is using TLS, but this node has tls.mode = "off"'

pack: Callable[[object], bytes] = msgpack.Packer(autoreset=True).pack

_spare_decoders: dict[int, deque[msgpack.Unpacker]] = {}
"""The decoders that are between two frames and belong to no connection, keyed by their maximum frame size."""


def closing_frame(error: QuorateError) -> bytes:
    """Returns the frame that tells a client why its connection is being closed."""
    return pack((RESPONSE, CLOSING_ID, to_wire(error), None))


class Flushable(Protocol):
    def flush(self) -> None:
        """Writes the data queued in this loop iteration, or passes it to a stream."""


class Outbox:
    """Collects the streams that have data to write in this event loop iteration, and flushes them together. If `flush` is not called
    explicitly, a scheduled callback calls it.
    """

    def __init__(self) -> None:
        self._streams: list[Flushable] = []

    def add(self, stream: Flushable, loop: asyncio.AbstractEventLoop) -> None:
        if not self._streams:
            loop.call_soon(self.flush)
        self._streams.append(stream)

    def flush(self) -> None:
        while self._streams:
            streams, self._streams = self._streams, []
            for stream in streams:
                stream.flush()


class Stream(asyncio.Protocol):
    """Either side of a framed connection. A subclass handles frames in `_on_frame` and the disconnect in `_on_closed`.

    Streams that share an Outbox are flushed together when the work of a loop iteration is done.
    """

    def __init__(self, *, frame_size_max: int, elements_max: int | None = None, outbox: Outbox | None = None) -> None:
        self._frame_size_max = frame_size_max
        count_max = frame_size_max if elements_max is None else elements_max
        self._new_unpacker = partial(
            msgpack.Unpacker,
            read_size=DECODER_BYTES,
            max_buffer_size=frame_size_max,
            max_array_len=count_max,
            max_map_len=count_max,
            use_list=True,
            raw=False,
            strict_map_key=True,
        )
        self._unpacker: msgpack.Unpacker | None = None
        self._unpacker_offset = 0
        """The difference between a position in this stream and the same position as the unpacker counts it."""
        self._transport: asyncio.Transport | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._outgoing: list[bytes] = []
        self._outgoing_size = 0
        self._deferred: deque[Callable[[], None]] = deque()
        self._paused = False
        self._outbox = outbox or Outbox()
        self.closed_because = ""
        """The reason why this side closed the connection. It is empty if the peer closed the connection."""
        self._received_bytes = 0
        self._frame_begins_at = 0
        self._frame_head = b""
        """The first bytes of the frame that is being received."""
        self._is_refusing = False
        """True while the rest of an oversized frame is being discarded, until the connection closes."""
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
    def takes_more(self) -> bool:
        """True if the amount of unsent data is small enough to queue more."""
        return not self._paused and self._outgoing_size < WRITE_HIGH_WATER

    def defer(self, work: Callable[[], None]) -> None:
        """Queues a callback that sends data. The callback runs once the send buffer has room, and is dropped if the connection closes. The
        caller must limit the number of queued callbacks.
        """
        self._deferred.append(work)

    @property
    def peer_name(self) -> str:
        return peer_name(self._transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use a cast instead of a check, because uvloop's TCP transports do not subclass asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._loop = asyncio.get_running_loop()
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_WATER)

    def data_received(self, data: bytes) -> None:
        if self._is_refusing:
            return
        if len(data) > FEED_BYTES_MAX:
            for start in range(0, len(data), FEED_BYTES_MAX):
                if not self.closed_because:
                    self.data_received(data[start : start + FEED_BYTES_MAX])
            return
        unpacker = self._unpacker
        if unpacker is None:
            unpacker = self._unpacker = self._take_unpacker()
            self._unpacker_offset = self._received_bytes - unpacker.tell()
        self._received_bytes += len(data)
        try:
            unpacker.feed(data)
            for frame in unpacker:
                self._frame_begins_at = unpacker.tell() + self._unpacker_offset
                self._on_frame(frame)
            if self._frame_begins_at != self._received_bytes:
                self._on_unfinished_frame(data)
        except QuorateError as error:
            is_tls = self._received_bytes == len(data) and data.startswith(TLS_RECORD)
            self.close(UNEXPECTED_TLS if is_tls else f"{error.code}: {error.message}")
        except msgpack.exceptions.BufferFull:
            self._on_oversized_frame()
        except (ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError) as error:
            # msgpack's own format errors are ValueErrors; UnicodeDecodeError is one too.
            self.close(f"invalid msgpack-RPC data: {error!r}")

    def _take_unpacker(self) -> msgpack.Unpacker:
        return self._new_unpacker()

    def _on_unfinished_frame(self, data: bytes) -> None:
        size = self._received_bytes - self._frame_begins_at
        if size <= len(data):
            self._frame_head = data[len(data) - size :][:HEAD_BYTES]
        else:
            self._frame_head += data[: HEAD_BYTES - len(self._frame_head)]
        # The decoder's own limit applies per element, so an array with many elements could grow without bound.
        if size > self._frame_size_max:
            self._on_oversized_frame()

    def _on_oversized_frame(self) -> None:
        self.close(f"received a frame larger than {self._frame_size_max} bytes")

    def end_if_unfinished(self, within_s: float, unfinished_at: int = -1) -> None:
        """Checks every `within_s` seconds for an incomplete frame, and aborts the connection if the same frame is incomplete in two
        consecutive checks.

        This detects a frame whose length was corrupted in transit. The decoder would otherwise treat all later data as part of that frame,
        and the connection would appear healthy.
        """
        assert self._loop is not None, "not connected yet"
        begins_at = self._received_bytes if self._unpacker is None else self._unpacker.tell() + self._unpacker_offset
        missing = self._received_bytes - begins_at
        if missing and begins_at == unfinished_at:
            self.abort(f"a frame is still incomplete after {within_s:g} s ({missing} bytes received); its length field may be corrupt")
            return
        self._unfinished_timer = self._loop.call_later(within_s, self.end_if_unfinished, within_s, begins_at if missing else -1)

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
        if self._transport.is_closing():
            return
        try:
            self._transport.write(b"".join(outgoing) if len(outgoing) > 1 else outgoing[0])
        except RuntimeError:
            # If a connection attempt is cancelled, uvloop closes the connection without notifying the protocol object.
            self._transport = None
            return
        if self._transport.get_write_buffer_size() > WRITE_BUFFER_MAX:
            self.abort("the peer is not reading its responses")
        elif self._deferred and not self._paused and self._loop is not None:
            self._loop.call_soon(self._catch_up)

    def _catch_up(self) -> None:
        while self._deferred and self.takes_more:
            self._deferred.popleft()()

    def pause_writing(self) -> None:
        self._paused = True
        # Backpressure: a peer that does not read its responses cannot send more requests.
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._paused = False
        self._catch_up()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def close(self, because: str) -> None:
        """Flushes the queued frames and closes the connection."""
        if self._transport is not None and not self._transport.is_closing():
            self.closed_because = because
            self.flush()
            self._transport.close()

    def abort(self, because: str) -> None:
        """Closes the connection immediately and discards unsent data."""
        if self._transport is not None:
            self.closed_because = self.closed_because or because
            self._transport.abort()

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
        self._deferred.clear()
        self._paused = False
        self._on_closed(exc)


class Method(NamedTuple):
    """The definition of an RPC method that a service provides.

    Example:
        ```python
        def echo(connection, request_id, text):
            connection.reply(request_id, text)

        methods = {"echo": Method(echo, (str,), needs=ANY_USER)}
        ```
    """

    handler: Callable[..., None]
    """The function that handles a request, called as `handler(connection, request_id, *params)`. It must either raise a `QuorateError` or
    respond exactly once with `connection.reply` or `connection.fail`. It can respond after it has returned.
    """
    types: tuple[type, ...]
    """The exact type of each parameter. A request with other types is rejected with `BadRequest`."""
    needs: RequiredPermissions | None = None
    """The permissions that a caller must have, as a tuple or as a function of the parameters. A node refuses to start if this is `None`."""
    claim: Callable[..., list[object]] | None = None
    """An optional function that records the calling user as the owner of whatever the request creates. It is called as `claim(owner,
    *params)` and returns the rewritten parameters for the handler.
    """
    written_key: Callable[..., tuple[str, bytes] | None] | None = None
    """An optional fast path for authorization, called as `written_key(owner, *params)`. The function returns a (group, key) pair if the
    request does nothing but write that one key and does not need the `claim` function. Otherwise the function returns `None`.
    """


class ExtendedTypes(tuple[type, ...]):
    """The parameter types of a method that has gained parameters. Clients of an earlier release send only the `older` ones."""

    older: tuple[type, ...]

    def __new__(cls, older: tuple[type, ...], *added: type) -> "ExtendedTypes":
        types = super().__new__(cls, older + added)
        types.older = older
        return types


class Caller(Protocol):
    """The interface through which a connection authorizes its client's requests when access control is enabled."""

    owner: bytes
    """The opaque tag that identifies the client's user as the owner of leases and sessions. It is empty for an anonymous client."""

    def admit(self, name: str, method: Method, params: list[object]) -> list[object]:
        """Authorizes a request and returns the parameters for the handler. Raises a QuorateError if the request is denied."""

    def may_write_unchecked(self, group: str, keys: Iterable[bytes | None]) -> bool:
        """Returns True if `admit` would allow a write to each of the keys without auditing or rate-limiting it. None stands for a write
        that is not a simple write of one key.
        """

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        """Returns True if the client is allowed to read the key `start` or, if `end` is given, all keys in [start, end)."""


class ServerConnection(Stream):
    """The server side of a client connection. Each RPC handler receives it as its first argument.

    The connection looks up the method of each request, validates the parameters, and calls the handler. The handler responds with `reply`
    or `fail`, either immediately or later. The node creates these objects, so services do not need to.

    Args:
        methods: The available methods, keyed by name.
        frame_size_max: The maximum size of a request, in bytes.
        outbox: An outbox that flushes the writes of several connections together.
        on_open: A callback that runs when the connection is established.
        on_closed: A callback that runs when the connection has closed.
        meters: The meters that count and time the requests.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        frame_size_max: int = CLIENT_FRAME_MAX,
        outbox: Outbox | None = None,
        on_open: Callable[["ServerConnection"], None] | None = None,
        on_closed: Callable[["ServerConnection"], None] | None = None,
        meters: RequestMeters | None = None,
    ) -> None:
        super().__init__(frame_size_max=frame_size_max, elements_max=CLIENT_ELEMENTS_MAX, outbox=outbox)
        self._methods = methods
        self._open_callback = on_open
        self._closed_callback = on_closed
        self._meters = meters
        self._meter_of = (meters.by_method if meters is not None else {}).get
        self._timings: dict[int, Timing] = {}
        """The requests in flight that are being timed, keyed by request ID."""
        self._has_grown = False
        self._is_draining = False
        self._spare_decoders = _spare_decoders.setdefault(frame_size_max, deque(maxlen=SPARE_DECODERS_MAX))
        self.caller: Caller | None = None
        self.in_flight = 0
        """The number of requests that have been received but have no response yet."""
        self.at_end: list[Callable[[], None]] = []
        """Callbacks that run when the connection has closed. A service can append a function to release its per-connection state."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Implements `asyncio.Protocol.connection_made`.

        :meta private:
        """
        super().connection_made(transport)
        set_keepalive(transport, CLIENT_KEEPALIVE_S)
        if self._open_callback is not None:
            self._open_callback(self)

    def _on_closed(self, error: Exception | None) -> None:
        if self._closed_callback is not None:
            self._closed_callback(self)
        for callback in self.at_end:
            callback()
        self.at_end.clear()  # The callbacks refer to this connection, and a node rarely runs the cyclic garbage collector.

    def _on_frame(self, frame: object) -> None:
        if type(frame) is not list or len(frame) != 4 or frame[0] != REQUEST:
            # Notifications are rejected too. If a handler responded to a notification, it would decrement `in_flight` without a matching
            # increment.
            raise ProtocolError(f"a request must be [0, id, method, params], got {frame!r:.100}")
        request_id, name, params = frame[1], frame[2], frame[3]
        if type(request_id) is not int or type(params) is not list:
            raise ProtocolError(f"a request must be [0, id, method, params], got {frame!r:.100}")
        self.dispatch(request_id, name, params)

    def dispatch(self, request_id: int, name: str, params: list[object]) -> None:
        """Counts, validates and authorizes a request, and then calls its handler.

        :meta private:
        """
        self.in_flight += 1
        if self._is_draining:
            self.fail(request_id, Unavailable(STOPPING))
            return
        if self.in_flight > IN_FLIGHT_MAX:
            self.fail(request_id, Overloaded(f"more than {IN_FLIGHT_MAX} requests are in flight on this connection"))
            return
        method = self._methods.get(name) if type(name) is str else None
        if method is None:
            self.fail(request_id, BadRequest(f"unknown method {name!r:.100}; the available methods are {', '.join(sorted(self._methods))}"))
            return
        if (meter := self._meter_of(name)) is not None:
            meter.count += 1
            if meter.count >= meter.next_timed_count:
                self._timings[request_id] = meter.start()
        if tuple(map(type, params)) != method.types and tuple(map(type, params)) != getattr(method.types, "older", None):
            want, got = (", ".join(kind.__name__ for kind in kinds) for kinds in (method.types, map(type, params)))
            self.fail(request_id, BadRequest(f"{name} expects parameters of types ({want}), got ({got})"))
            return
        try:
            if self.caller is not None:
                params = self.caller.admit(name, method, params)
            method.handler(self, request_id, *params)
        except QuorateError as error:
            self.fail(request_id, error)

    def count_as(self, request_id: int, name: str, count: int) -> None:
        """Records a request in the meters as `count` requests of the method `name`.

        :meta private:
        """
        if (meter := self._meter_of(name)) is not None:
            meter.count += count
            if meter.count >= meter.next_timed_count:
                self._timings[request_id] = meter.start()

    def data_received(self, data: bytes) -> None:
        """Implements `asyncio.Protocol.data_received`.

        :meta private:
        """
        buffered_bytes = self._received_bytes - self._frame_begins_at + len(data)
        super().data_received(data)
        self._has_grown = self._has_grown or buffered_bytes > DECODER_BYTES
        if self._frame_begins_at == self._received_bytes:
            # A decoder's buffer never shrinks, so a decoder that has held a large value is not reused.
            if self._unpacker is not None and not self._has_grown:
                self._spare_decoders.append(self._unpacker)
            self._unpacker, self._has_grown = None, False

    def _take_unpacker(self) -> msgpack.Unpacker:
        try:
            return self._spare_decoders.pop()  # Embedded nodes in other threads use the same queue.
        except IndexError:
            return self._new_unpacker()

    def _on_oversized_frame(self) -> None:
        """Responds to an oversized request with TooLarge, and closes the connection shortly afterwards.

        Closing the connection while the client is still sending would reset it, and the client would lose the response.
        """
        head = msgpack.Unpacker()
        head.feed(self._frame_head)
        with suppress(ValueError, msgpack.exceptions.UnpackException):
            if head.read_array_header() == 4 and head.unpack() == REQUEST and type(request_id := head.unpack()) is int:
                self.send(pack((RESPONSE, request_id, to_wire(too_large("the request", self._frame_size_max)), None)))
        self._is_refusing = True
        asyncio.get_running_loop().call_later(LINGER_S, super()._on_oversized_frame)

    def drain(self) -> bool:
        """Refuses further requests. If all accepted requests have been answered, it asks the client to disconnect and returns True.

        :meta private:
        """
        self._is_draining = True
        if not self.in_flight:
            self.send(pack((RESPONSE, DRAINED_ID, to_wire(Unavailable(STOPPING)), None)))
        return not self.in_flight

    def close(self, because: str) -> None:
        """Sends the reason to the client, flushes the queued responses, and closes the connection.

        Args:
            because: The reason, which the client reports in its error messages.
        """
        if self.is_open:
            self.send(closing_frame(Unavailable(because)))
        super().close(because)

    def reply(self, request_id: int, result: object) -> None:
        """Sends a successful response to a request.

        Args:
            request_id: The request ID that the handler received.
            result: The result, which must be serializable with MessagePack.
        """
        # Pack first. If the result cannot be packed, the request is still in flight and the handler can report the error.
        frame = pack((RESPONSE, request_id, None, result))
        self.in_flight -= 1
        if request_id in self._timings:
            self._stop_timing(request_id)
        self.send(frame)

    def fail(self, request_id: int, error: QuorateError) -> None:
        """Sends an error response to a request.

        Args:
            request_id: The request ID that the handler received.
            error: The error to raise in the client.
        """
        self.in_flight -= 1
        if request_id in self._timings:
            self._stop_timing(request_id)
        if self._meters is not None:
            self._meters.failed_count += 1
        self.send(pack((RESPONSE, request_id, to_wire(error), None)))

    def _stop_timing(self, request_id: int) -> None:
        timing = self._timings.pop(request_id)
        timing.meter.stop(timing)

    def notify(self, method: str, params: list[object]) -> None:
        """Sends a notification to the client. The notification is dropped if the connection is closed.

        Args:
            method: The name of the notification. For `Client.subscribe`, use the name of the method that started the subscription.
            params: The parameters, which must be serializable with MessagePack. For `Client.subscribe`, the first is the subscription ID.
        """
        self.send(pack((NOTIFICATION, method, params)))
