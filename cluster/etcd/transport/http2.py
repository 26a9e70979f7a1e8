"""gRPC on an HTTP/2 connection: calls, messages, statuses, flow control and deadlines. See gRPC's document PROTOCOL-HTTP2.

A connection does all of its work in `_work`, which the node's scheduler runs for a bounded time, and writes to its socket once at the end.

A call has two life cycles, which end in either order. Its stream ends when the trailers are written or when either side resets it. Its work
ends when the server calls `finish` or `fail`. The call counts against the limits of its connection until both have ended.
"""

import asyncio
import struct
import zlib
from collections import deque
from collections.abc import Callable, Generator
from enum import Enum, auto
from functools import partial
from typing import Any, cast
from urllib.parse import quote

from google.protobuf.message import DecodeError
from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import DenialOfServiceError, ProtocolError
from h2.stream import H2Stream

from quorate.clock import Cancellable
from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import WAITING_METHODS, Call, Peer, timeout_ms
from quorate.cluster.etcd.messages import METHODS, Message, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.encoding import check_transaction, protobuf_slices
from quorate.cluster.etcd.transport.framing import FRAME_BYTES_MAX, STREAM_WINDOW_BYTES, ServerConnection, literal_field
from quorate.cluster.etcd.transport.resources import (
    CLOSE_TIMEOUT_MS,
    LARGE_RECEIVE_S,
    MESSAGE_BYTES_MAX,
    MESSAGES_PER_RECEIVE_MAX,
    MIB,
    RECEIVE_S,
    REQUEST_TIMEOUT_MS,
    ROOM_BYTES,
    STALL_TIMEOUT_MS,
    UNPARSED_BYTES_MAX,
    Resources,
    deadline_exceeded,
    message_too_large,
    response_dropped,
)

CALLS_MAX = 10_000
"""The maximum number of calls on one connection. A Go program multiplexes all of its calls and streams on one connection to each node."""
CALL_BYTES = 1_536
"""The memory that is charged for a call in addition to its headers and requests."""
LARGE_REQUEST_BYTES_MAX = 16 * MIB
"""The total size of the requests of a connection that may exceed the initial window. Further large requests wait by flow control."""
OUTPUT_BYTES_MAX = 256 * 1024
"""A connection writes about this much to its socket in one turn at most."""
CONNECTION_ROOM_BYTES = 16 * MIB
"""While a connection has this many unsent bytes, only its calls that have none have room."""
LARGE_RESPONSE_ROOM_BYTES = 128 * MIB
"""While a connection has this many unsent bytes, its unary calls have no room, because the largest response might not fit."""
WASTE_MAX, WASTE_PER_S = 3 * CALLS_MAX, 1_000
"""The burst and the sustained rate of frames that do no useful work, such as resets and empty frames. A client that exceeds them is
disconnected. The burst lets a client cancel all of its calls at once. Each call that gets a response pays for one such frame.
"""
SETTINGS_WASTE = 100
"""The weight of a SETTINGS frame, which can affect every stream."""
SWEEP_MS_MIN, SWEEP_MS_MAX = 25, 5_000
"""The bounds on the interval at which a connection checks its deadlines and timeouts. One timer serves all calls of the connection."""
STATUS_MESSAGE_LENGTH_MAX = 1_000
"""The number of characters at which an error message is truncated, so that the trailers fit into one frame."""

_PREFIX = struct.Struct(">BI")
"""The start of a gRPC message: whether it is compressed, and its length."""
_PREFIX_BYTES = _PREFIX.size
_METHODS = {method.path: method for method in METHODS.values()}
_NEVER = float("inf")
_UNESCAPED = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_RESPONSE_HEADERS = b"\x88\x0f\x10\x10application/grpc"
"""The HPACK encoding of `:status: 200` and `content-type: application/grpc`."""
_OK_TRAILERS = literal_field(b"grpc-status", b"0")
_RESETS = {Code.DEADLINE_EXCEEDED: ErrorCodes.CANCEL, Code.RESOURCE_EXHAUSTED: ErrorCodes.ENHANCE_YOUR_CALM}
"""The reset that clients translate into each status. Any other status becomes Internal, after which etcd's clients resume a stream."""
_GZIP_WINDOW_BITS = zlib.MAX_WBITS | 16


def _trailers(error: RpcError) -> bytes:
    # HTTP/2 forbids white space at either end of a value.
    text = quote(error.message[:STATUS_MESSAGE_LENGTH_MAX].strip(" "), safe=_UNESCAPED, errors="replace")
    return literal_field(b"grpc-status", b"%d" % error.code) + literal_field(b"grpc-message", text.encode())


def _decompress(data: bytes, encoding: bytes | None) -> bytes:
    if encoding in (None, b"identity"):
        raise RpcError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    if encoding != b"gzip":
        raise RpcError(Code.UNIMPLEMENTED, f"grpc-encoding must be gzip or identity, got {encoding!r:.40}")
    decompressor = zlib.decompressobj(_GZIP_WINDOW_BITS)
    try:
        plain = decompressor.decompress(data, MESSAGE_BYTES_MAX + 1)
    except zlib.error as error:
        raise RpcError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
    if len(plain) > MESSAGE_BYTES_MAX:
        raise message_too_large(len(plain))
    if not decompressor.eof or decompressor.unused_data:
        raise RpcError(Code.INTERNAL, "grpc: failed to decompress the received message: it is not one complete gzip member")
    return plain


class _State(Enum):
    """The life cycle of a connection. It only moves forwards."""

    PREFACE = auto()
    OPEN = auto()
    CLOSING = auto()
    """The final GOAWAY has been written, and nothing more is read or written."""
    CLOSED = auto()


class Http2Connection(asyncio.Protocol, Peer):
    """One gRPC client connection."""

    def __init__(self, resources: Resources) -> None:
        self.at_end = []
        self._api = resources.api
        self._timing = resources.timing
        self._scheduler = resources.scheduler
        self._share = resources.scheduler.join(self)
        self.unsent, self._received, self._uploads = resources.accounts(self, self._is_unread, self._is_uploading)
        self._unparsed_bytes = 0
        """The input that is charged although it belongs to no call yet."""
        self._h2 = ServerConnection(CALLS_MAX)
        self._state = _State.PREFACE
        self._is_serving = True
        """True in the states PREFACE and OPEN. It is cheaper to test than the state."""
        self._calls: dict[int, _GrpcCall] = {}
        self._sending: dict[_GrpcCall, None] = {}
        """The calls that have data and an open stream window, in round-robin order."""
        self._encoding: dict[_GrpcCall, None] = {}
        """The calls that have a large response to encode."""
        self._awaiting_window: dict[_GrpcCall, int] = {}
        """The calls that wait for permission to send a large request, and the request's size."""
        self._awaiting_room: dict[_GrpcCall, None] = {}
        """The unary calls that wait until the connection has room for a large response."""
        self._due: deque[Callable[[], object]] = deque()
        """Callbacks that are deferred, so that they neither run within a method of `Call` nor all in one turn."""
        self._is_scheduled = False
        self._is_reading = True
        self._now_ms = self._timing.now_ms()
        self._blocked_since_ms: int | None = None
        """The time since which the socket's buffer has been full."""
        self._buffered_bytes = 0
        self._last_frame_ms = self._now_ms
        self._waste_count = 0.0
        self._swept_ms = self._now_ms
        self._next_sweep_ms = _NEVER
        self._timer: Cancellable | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._sweep_at(self._now_ms + SWEEP_MS_MAX)

    def data_received(self, data: bytes) -> None:
        if not self._is_serving:
            return
        if self._state is _State.OPEN and not self._h2.is_within_frame:
            self._last_frame_ms = self._timing.now_ms()
        try:
            self._h2.feed(data)
        except ProtocolError as error:
            self._go_away(error.error_code, str(error))
            return
        if self._is_reading and self._h2.unparsed_bytes > UNPARSED_BYTES_MAX:
            self._is_reading = False
            self.transport.pause_reading()
            if self._received.take(self._h2.unparsed_bytes):
                self._unparsed_bytes = self._h2.unparsed_bytes
            else:
                self._received.evict()
        if not self._is_scheduled:
            self._is_scheduled = True
            self._scheduler.call(self._work, self._share)

    def pause_writing(self) -> None:
        self._blocked_since_ms = self._timing.now_ms()
        if self.unsent.take(size_bytes := self.transport.get_write_buffer_size()):
            self._buffered_bytes = size_bytes
        elif self._is_serving:
            self.transport.abort()

    def resume_writing(self) -> None:
        self.unsent.release(self._buffered_bytes)
        self._blocked_since_ms, self._buffered_bytes = None, 0
        self._last_frame_ms = self._timing.now_ms()
        self._schedule()

    def connection_lost(self, error: Exception | None) -> None:
        self._stop_serving()
        self._state = _State.CLOSED
        self._set_timer(None)
        self._due.extend(self.at_end)
        self.at_end.clear()
        self._schedule()
        self._scheduler.leave(self._share)

    def _is_unread(self) -> bool:
        return self._blocked_since_ms is not None or (not self._can_send() and any(call._pieces for call in self._calls.values()))

    def _is_uploading(self) -> bool:
        return not self._is_scheduled and any(call._admitted_bytes and call._buffer for call in self._calls.values())

    def announce_stop(self) -> None:
        self._h2.announce_stop()
        self._schedule()

    @property
    def is_busy(self) -> bool:
        return bool(self._calls)

    def close(self, reason: str) -> None:
        if self._is_serving:
            trailers = _trailers(RpcError(Code.UNAVAILABLE, reason))
            for call in self._calls.values():
                call.write_last_trailers(trailers)
            self._go_away(ErrorCodes.NO_ERROR, reason)

    def _go_away(self, code: int, reason: str) -> None:
        if self._is_serving:
            self._h2.close_connection(code, reason[:STATUS_MESSAGE_LENGTH_MAX].encode(errors="replace"))
            self._flush()
            self._stop_serving()
            self._state = _State.CLOSING
            self.transport.close()
            self._set_timer(self._timing.call_later(CLOSE_TIMEOUT_MS, self.transport.abort))

    def _stop_serving(self) -> None:
        if self._is_serving:
            self._is_serving = False
            self._received.close()
            self._uploads.close()
            self.unsent.close()
            self._awaiting_window.clear()
            self._h2.dispose()
            for call in self._calls.values():
                call.is_open = False
                self._due.append(call.cancel)
            self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._scheduler.add(self._work, self)

    def _defer(self, callback: Callable[[], object]) -> None:
        self._due.append(callback)
        self._schedule()

    def _work(self) -> None:
        """Makes progress with each kind of work, until nothing is left or the turn ends."""
        self._now_ms = self._timing.now_ms()
        has_more = True
        try:
            has_more = self._handle_frames()
            if self._due:
                self._run_due()
            if self._encoding:
                self._encode()
            if self._sending:
                self._send()
            if self._awaiting_room and self._has_room_for_large_response():
                self._due.extend(call.report_room for call in self._awaiting_room)
                self._awaiting_room.clear()
        except ProtocolError as error:
            self._go_away(error.error_code, str(error))
        except Exception:
            self._go_away(ErrorCodes.INTERNAL_ERROR, "internal error; see the node's log")
            raise
        finally:
            self._flush()
            self._is_scheduled = False
            if has_more or self._due or (self._is_serving and (self._encoding or self._can_send())):
                self._schedule()

    def _flush(self) -> None:
        if self._is_serving and self._h2.output and not self.transport.is_closing():
            self.transport.write(self._h2.take_output())

    def _run_due(self) -> None:
        end_s = self._scheduler.end_s()
        while self._due:
            self._due.popleft()()
            if self._scheduler.now_s() >= end_s:
                return

    def _encode(self) -> None:
        end_s = self._scheduler.end_s()
        while self._encoding and self._is_serving:
            next(iter(self._encoding)).encode_slice()
            if self._scheduler.now_s() >= end_s:
                return

    def _has_room_for_large_response(self) -> bool:
        return self.unsent.used_bytes < LARGE_RESPONSE_ROOM_BYTES and not self._encoding

    def _can_send(self) -> bool:
        return bool(self._sending) and self._blocked_since_ms is None and self._h2.outbound_flow_control_window > 0

    def _send(self) -> None:
        end_s = self._scheduler.end_s()
        while self._is_serving and self._can_send() and len(self._h2.output) < OUTPUT_BYTES_MAX:
            call = next(iter(self._sending))
            del self._sending[call]
            call.write_frame()
            if self._scheduler.now_s() >= end_s:
                return

    def _handle_frames(self) -> bool:
        """Handles received frames, and returns True if the turn ended first.

        Nothing is handled while the client does not read from its socket, so the answers to pings and settings cannot accumulate.
        """
        if self._blocked_since_ms is not None:
            return False
        h2, now_s, end_s, has_more = self._h2, self._scheduler.now_s, self._scheduler.end_s(), False
        while self._is_serving and not has_more and (found := h2.next_events()) is not None:
            self._last_frame_ms = self._now_ms
            event: Any = found[0] if found else None
            if type(event) is events.DataReceived:
                call = self._calls[event.stream_id]
                if not event.data and not event.stream_ended:
                    self._waste(1)
                call.on_data(event.data, event.stream_ended is not None)
            elif type(event) is events.RequestReceived:
                self._on_request(h2.streams[event.stream_id], event.stream_ended is not None)
            else:
                self._on_other_event(event)
            has_more = now_s() > end_s
        if not self._is_serving:
            return False
        h2.replenish_window()
        if not self._is_reading and h2.unparsed_bytes <= UNPARSED_BYTES_MAX // 2:
            self._is_reading = True
            self._received.release(self._unparsed_bytes)
            self.transport.resume_reading()
        return has_more

    def _on_other_event(self, event: events.Event | None) -> None:
        if isinstance(event, events.WindowUpdated):
            if call := self._calls.get(event.stream_id or 0):
                call.resume_sending()
        elif isinstance(event, events.StreamReset):
            self._waste(1)
            self._calls[event.stream_id].cancel()
        elif isinstance(event, events.RemoteSettingsChanged):
            self._waste(SETTINGS_WASTE)
            self._state = _State.OPEN
            for call in self._calls.values():
                call.resume_sending()
        elif isinstance(event, events.ConnectionTerminated):
            self._go_away(ErrorCodes.NO_ERROR, "")
        elif not isinstance(event, events.PingReceived):
            self._waste(1)

    def _waste(self, count: int) -> None:
        self._waste_count += count
        if self._waste_count > WASTE_MAX:
            raise DenialOfServiceError("received too many resets, settings or empty frames")

    def _on_request(self, stream: H2Stream, has_ended: bool) -> None:
        headers, timeout = self._h2.decoder.headers, self._h2.decoder.timeout
        fields, within_ms = headers.fields, None if timeout is None else timeout_ms(timeout)
        method = _METHODS.get(fields.get(b":path", b""))
        if self._state is not _State.OPEN:
            raise ProtocolError("a connection must begin with a SETTINGS frame")
        if len(self._calls) >= CALLS_MAX:
            self._h2.forget(stream, ErrorCodes.REFUSED_STREAM)
            self._waste(1)
        elif fields[b":method"] != b"POST" or not fields.get(b"content-type", b"").startswith(b"application/grpc"):
            error = RpcError(Code.INVALID_ARGUMENT, "HTTP/2 is served only for gRPC; use HTTP/1.1 for JSON")
            self._refuse(stream, has_ended, error, literal_field(b":status", b"415"))
        elif method is None:
            self._refuse(stream, has_ended, status.unimplemented(fields[b":path"].decode(errors="replace")))
        elif timeout is not None and within_ms is None:
            self._refuse(stream, has_ended, RpcError(Code.INTERNAL, f"malformed grpc-timeout: {timeout!r:.40}"))
        elif not self._received.take(CALL_BYTES + headers.size_bytes):
            self._refuse(stream, has_ended, RpcError(*status.TOO_MANY_REQUESTS))
        else:
            call = self._calls[stream.stream_id] = _GrpcCall(self, method, fields, stream, CALL_BYTES + headers.size_bytes)
            if within_ms is not None:
                call.deadline_ms = self._now_ms + within_ms
                if call.deadline_ms < self._next_sweep_ms - SWEEP_MS_MIN:
                    self._sweep_at(call.deadline_ms)
            if method.streams_requests:
                call.serve(None)
            if has_ended:
                call.on_data(b"", True)

    def _refuse(self, stream: H2Stream, has_ended: bool, error: RpcError, headers: bytes = _RESPONSE_HEADERS) -> None:
        self._h2.write_headers(stream.stream_id, headers + _trailers(error), ends_stream=True)
        self._h2.forget(stream, None if has_ended else ErrorCodes.NO_ERROR)

    def _admit_large_requests(self) -> None:
        while self._awaiting_window:
            call, size_bytes = next(iter(self._awaiting_window.items()))
            if self._uploads.used_bytes + size_bytes > LARGE_REQUEST_BYTES_MAX:
                return
            if not self._uploads.has_room(size_bytes):
                self._uploads.when_room(self._admit_large_requests, size_bytes)
                return
            del self._awaiting_window[call]
            self._uploads.take(size_bytes)
            call.admit(size_bytes)

    def _set_timer(self, timer: Cancellable | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _sweep_at(self, when_ms: float) -> None:
        self._next_sweep_ms = max(when_ms, self._now_ms + SWEEP_MS_MIN)
        self._set_timer(self._timing.call_later(int(self._next_sweep_ms - self._now_ms) + 1, partial(self._defer, self._sweep)))

    def _sweep(self) -> None:
        """Ends the calls whose time is over, and closes the connection if the client has stalled."""
        if not self._is_serving:
            return
        now_ms = self._now_ms
        self._waste_count = max(0, self._waste_count - (now_ms - self._swept_ms) * WASTE_PER_S / 1000)
        self._swept_ms = now_ms
        if self._blocked_since_ms is not None:
            if now_ms - self._blocked_since_ms >= STALL_TIMEOUT_MS:
                raise DenialOfServiceError(f"the client has read nothing for {STALL_TIMEOUT_MS // 1000} s")
        elif (self._state is _State.PREFACE or self._h2.is_within_frame) and now_ms - self._last_frame_ms >= REQUEST_TIMEOUT_MS:
            raise ProtocolError(f"the client has not finished its preface or a frame within {REQUEST_TIMEOUT_MS // 1000} s")
        next_ms: float = now_ms + SWEEP_MS_MAX
        for call in self._calls.values():
            due_ms = call.deadline_ms if call.deadline_ms < call.stalled_at_ms else call.stalled_at_ms
            if due_ms <= now_ms:
                self._due.append(call.expire)
            elif due_ms < next_ms:
                next_ms = due_ms
        self._sweep_at(next_ms)


class _GrpcCall(Call):
    """One call on one stream."""

    __slots__ = (
        "_admitted_bytes",
        "_buffer",
        "_connection",
        "_encoder",
        "_has_client_ended",
        "_headers_block",
        "_held_bytes",
        "_is_working",
        "_pieces",
        "_receiver",
        "_room_callbacks",
        "_stream",
        "_stream_id",
        "_trailers",
        "_unencoded",
        "_unsent_bytes",
        "deadline_ms",
        "stalled_at_ms",
    )

    def __init__(self, connection: Http2Connection, method: Method, headers: dict[bytes, bytes], stream: H2Stream, held_bytes: int) -> None:
        Call.__init__(self, connection, method, headers)
        self._connection = connection
        self._stream: H2Stream | None = stream
        """None once the stream has ended."""
        self._stream_id = stream.stream_id
        self._is_working = False
        """True from the time that the server gets the call until the server ends it."""
        self.deadline_ms = _NEVER
        self.stalled_at_ms: float = _NEVER if method.streams_requests else connection._now_ms + REQUEST_TIMEOUT_MS
        """The time at which the call ends unless the client has finished its request, or has read more of the last response."""
        self._has_client_ended = False
        self._buffer: bytearray | None = None
        """The received bytes that have not been decoded yet."""
        self._held_bytes = held_bytes
        self._admitted_bytes = 0
        """The size of the large request for which the stream's window has been opened."""
        self._receiver: asyncio.Future[None] | None = None
        self._headers_block = _RESPONSE_HEADERS
        """The response headers, until they have been written."""
        self._pieces: deque[bytes | memoryview] | None = None
        """The encoded responses that wait for flow control."""
        self._unencoded: deque[Message | bytes] | None = None
        """A large response that is being encoded, and the responses that must follow it."""
        self._encoder: Generator[int, None, list[bytes]] | None = None
        self._unsent_bytes = 0
        self._trailers = b""
        """The status, once it is known. It is written after the last response."""
        self._room_callbacks: tuple[Callable[[], None], ...] = ()

    # Requests

    def serve(self, request: Message) -> None:
        self._is_working = True
        self.stalled_at_ms = _NEVER
        self._connection._api.serve(self, request)

    def on_data(self, data: bytes, has_ended: bool) -> None:
        self._has_client_ended = has_ended
        if not self.is_open:
            return
        is_whole = has_ended and self._buffer is None and not self.method.streams_requests and len(data) >= _PREFIX_BYTES
        try:
            if self._admitted_bytes:
                self._connection._uploads.owed_bytes -= len(data)
            if not self._admitted_bytes or self.method.streams_requests:
                self._hold(len(data))
            if is_whole and _PREFIX.unpack_from(data) == (0, len(data) - _PREFIX_BYTES):
                request = self._decode(data[_PREFIX_BYTES:])
            else:
                request = self._on_partial_data(data)
        except RpcError as error:
            self._abort(error)
            return
        if request is not None:
            self.serve(request)

    def _on_partial_data(self, data: bytes) -> Message:
        """Buffers data, and returns the request of a unary call once the client has ended its side."""
        if self._buffer is None:
            self._buffer = bytearray()
        self._buffer += data
        if self.method.streams_requests:
            if self._has_request() or self._has_client_ended:
                self._wake_receiver()
        elif len(self._buffer) > self._next_request_bytes():
            raise RpcError(Code.INTERNAL, f"{self.method.name} takes one request, got more")
        elif self._has_client_ended:
            if not self._has_request():
                raise RpcError(Code.INTERNAL, "the stream ended without a complete request")
            request, self._buffer = self._take_request(), None
            if self._admitted_bytes and self.method.name in WAITING_METHODS:  # It would keep other large requests waiting too.
                self._hold(self._admitted_bytes)
                self._release_admission()
            return request
        self._open_window()
        return None

    def _hold(self, size_bytes: int) -> None:
        if not self._connection._received.take(size_bytes):
            raise RpcError(*status.TOO_MANY_REQUESTS)
        self._held_bytes += size_bytes

    def _next_request_bytes(self) -> int:
        """Returns the size of the first buffered request with its prefix, as far as it is known."""
        if self._buffer is None or len(self._buffer) < _PREFIX_BYTES:
            return _PREFIX_BYTES
        size_bytes: int = _PREFIX.unpack_from(self._buffer)[1]
        if size_bytes > MESSAGE_BYTES_MAX:
            raise message_too_large(size_bytes)
        return _PREFIX_BYTES + size_bytes

    def _has_request(self) -> bool:
        return self._buffer is not None and len(self._buffer) >= self._next_request_bytes()

    def _take_request(self) -> Message:
        assert self._buffer is not None
        end, flag = self._next_request_bytes(), self._buffer[0]
        data = bytes(self._buffer[_PREFIX_BYTES:end])
        del self._buffer[:end]
        if flag > 1:
            raise RpcError(Code.INTERNAL, f"grpc: received unexpected payload format {flag}")
        if flag:
            data = _decompress(data, self.headers.get(b"grpc-encoding"))
            if not self.method.streams_requests:
                self._hold(len(data))
        return self._decode(data)

    def _decode(self, data: bytes) -> Message:
        try:
            if self.method.name == "Txn":
                check_transaction(data)
            return self.method.request.FromString(data)
        except DecodeError as error:
            raise RpcError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None

    def _open_window(self) -> None:
        """Lets the client send up to one window beyond what has been decoded, or all of a large request that has been admitted."""
        connection, stream = self._connection, self._stream
        if stream is None or self._buffer is None or self._has_client_ended:
            return
        needed_bytes = self._next_request_bytes()
        if needed_bytes > STREAM_WINDOW_BYTES and not self._admitted_bytes:
            self.stalled_at_ms = _NEVER
            connection._awaiting_window[self] = needed_bytes
            connection._admit_large_requests()
            return
        if self._is_working and not 0 < len(self._buffer) < needed_bytes:
            self.stalled_at_ms = _NEVER
        elif self.stalled_at_ms == _NEVER:
            self.stalled_at_ms = connection._timing.now_ms() + REQUEST_TIMEOUT_MS
        allowed_bytes = len(self._buffer) + stream.inbound_flow_control_window
        increment = max(needed_bytes, STREAM_WINDOW_BYTES) - allowed_bytes
        if allowed_bytes < needed_bytes or increment > STREAM_WINDOW_BYTES // 2:
            connection._h2.increment_flow_control_window(increment, self._stream_id)
            connection._schedule()

    def admit(self, size_bytes: int) -> None:
        self._admitted_bytes = size_bytes
        self._open_window()

    def _release_admission(self) -> None:
        connection = self._connection
        connection._uploads.release(self._admitted_bytes)
        self._admitted_bytes = 0
        connection._admit_large_requests()

    def _wake_receiver(self) -> None:
        if self._receiver is not None:
            may_be_large = self._admitted_bytes or self.headers.get(b"grpc-encoding") == b"gzip"
            self._connection._defer(
                partial(self._connection._scheduler.wake, self._receiver, LARGE_RECEIVE_S if may_be_large else RECEIVE_S)
            )
            self._receiver = None

    async def receive(self) -> list[Message]:
        requests: list[Message] = []
        try:
            while self.is_open and not requests:
                # The task always waits for the scheduler, so that a client with many buffered requests cannot hold the loop.
                receiver = self._receiver = asyncio.get_running_loop().create_future()
                if self._has_request() or self._has_client_ended:
                    self._wake_receiver()
                await receiver
                requests = self._take_requests()
                if self._has_client_ended and not requests:
                    if self._buffer and self.is_open:
                        raise RpcError(Code.INTERNAL, "the stream ended within a request")
                    break
        except RpcError as error:
            self._abort(error)
            return []
        return requests

    def _take_requests(self) -> list[Message]:
        if not self.is_open or not self._buffer:
            return []
        requests: list[Message] = []
        buffered_bytes = len(self._buffer)
        while len(requests) < MESSAGES_PER_RECEIVE_MAX and self._has_request():
            is_compressed = self._buffer[0]
            requests.append(self._take_request())
            if is_compressed:  # It can be a thousand times larger than its frames.
                break
        if requests:
            self._held_bytes -= buffered_bytes - len(self._buffer)
            self._connection._received.release(buffered_bytes - len(self._buffer))
            self.stalled_at_ms = _NEVER
            self._release_admission()
            self._open_window()
        return requests

    # Responses

    @property
    def has_room(self) -> bool:
        if not self.is_open:
            return True
        return self._has_own_room() and self._has_node_room

    def _has_own_room(self) -> bool:
        if not self.method.streams_responses:
            return self._connection._has_room_for_large_response()
        if self._unencoded:
            return False
        return not self._unsent_bytes or (self._unsent_bytes < ROOM_BYTES and self._connection.unsent.used_bytes < CONNECTION_ROOM_BYTES)

    def when_room(self, callback: Callable[[], None]) -> None:
        self._room_callbacks += (callback,)
        self.report_room()

    def report_room(self) -> None:
        if not self._room_callbacks:
            return
        if self.has_room:
            for callback in self._room_callbacks:
                self._connection._defer(partial(self._run_if_room, callback))
            self._room_callbacks = ()
            self._connection._awaiting_room.pop(self, None)
        elif self._has_own_room():
            self._connection.unsent.when_room(self.report_room)
        elif not self.method.streams_responses:
            self._connection._awaiting_room[self] = None

    def _run_if_room(self, callback: Callable[[], None]) -> None:
        if self.has_room:
            callback()
        else:
            self.when_room(callback)

    def send(self, response: Message, *, is_large: bool = False) -> None:
        stream, connection = self._stream, self._connection
        if not self.is_open or stream is None:
            return
        h2 = connection._h2
        if self._headers_block:
            h2.write_headers(self._stream_id, self._headers_block)
            self._headers_block = b""
            connection._waste_count -= 1
        if not connection._is_scheduled:
            connection._schedule()
        if is_large:
            self._reserve_unencoded()
            self._queue_unencoded(response)
            return
        data = response.SerializeToString()
        data = _PREFIX.pack(0, len(data)) + data
        size_bytes = len(data)
        if (
            size_bytes <= FRAME_BYTES_MAX
            and size_bytes <= stream.outbound_flow_control_window
            and size_bytes <= h2.outbound_flow_control_window
            and not (self._pieces or self._unencoded)
            and len(h2.output) < OUTPUT_BYTES_MAX
            and connection._blocked_since_ms is None
        ):
            h2.write_data(stream, data)
        elif self._charge(size_bytes):
            if self._unencoded:
                self._queue_unencoded(data)
            else:
                self._queue([data])

    def _charge(self, size_bytes: int) -> bool:
        """Charges unsent bytes to the connection. If they do not fit, it ends the call and returns False."""
        if not self._take_unsent(size_bytes):
            self._abort(response_dropped(is_stream=self.method.streams_responses))
            return False
        self._unsent_bytes += size_bytes
        return True

    def _queue_unencoded(self, response: Message | bytes) -> None:
        if self._unencoded is None:
            self._unencoded = deque()
        self._unencoded.append(response)
        self._connection._encoding[self] = None

    def _queue(self, pieces: list[bytes]) -> None:
        if self._pieces is None:
            self._pieces = deque()
        self._pieces.extend(pieces)
        self.resume_sending()

    def encode_slice(self) -> None:
        """Encodes one slice of the first unencoded response. gRPC needs the length first, so nothing is sent until the last slice."""
        assert self._unencoded
        if isinstance(self._unencoded[0], bytes):
            self._queue([self._unencoded[0]])
        else:
            self._encoder = self._encoder or protobuf_slices(self._unencoded[0])
            try:
                self._charge(next(self._encoder))
                return
            except StopIteration as end:
                pieces, self._encoder = end.value, None
            if not self._charge(_PREFIX_BYTES):
                return
            self._queue([_PREFIX.pack(0, sum(map(len, pieces))), *pieces])
        self._unencoded.popleft()
        if not self._unencoded:
            del self._connection._encoding[self]
            self._end_reservation()
            self.report_room()

    def resume_sending(self) -> None:
        if self._pieces and self._stream is not None and self._stream.outbound_flow_control_window > 0:
            self._connection._sending[self] = None

    def write_frame(self) -> None:
        """Writes as much of the queued responses as one frame and the flow-control windows allow."""
        connection, stream, pieces = self._connection, self._stream, self._pieces
        assert stream is not None and pieces
        free_bytes = min(FRAME_BYTES_MAX, stream.outbound_flow_control_window, connection._h2.outbound_flow_control_window)
        if free_bytes <= 0:  # A SETTINGS frame has shrunk the window.
            return
        parts = []
        while pieces and free_bytes:
            part = pieces.popleft()
            if len(part) > free_bytes:
                view = memoryview(part)
                pieces.appendleft(view[free_bytes:])
                part = view[:free_bytes]
            parts.append(part)
            free_bytes -= len(part)
        data = b"".join(parts)
        connection._h2.write_data(stream, data)
        self._unsent_bytes -= len(data)
        connection.unsent.release(len(data))
        self.resume_sending()
        self.report_room()
        if self._trailers:
            self._write_trailers_or_wait()

    # The end

    def finish(self, response: Message = None, *, is_large: bool = False) -> None:
        if response is not None:
            self.send(response, is_large=is_large)
        self._end_work(Code.OK, _OK_TRAILERS)

    def fail(self, error: RpcError) -> None:
        self._end_work(error.code, _trailers(error))

    def _close(self, code: Code) -> None:
        if self.is_open:
            self.is_open = False
            self._connection._api.handled_counts[self.method.name, code] += 1

    def _end_work(self, code: Code, trailers: bytes) -> None:
        self._is_working = False
        self.on_cancel = None
        if self.is_open:
            self._close(code)
            self._trailers = trailers
            if self._receiver is not None or self._room_callbacks:
                self._wake_waiters()
            self._write_trailers_or_wait()
        elif self._stream is None:
            self._retire()

    def _wake_waiters(self) -> None:
        self._wake_receiver()
        self.report_room()

    def _write_trailers_or_wait(self) -> None:
        if self._pieces or self._unencoded:
            self.stalled_at_ms = self._connection._timing.now_ms() + STALL_TIMEOUT_MS
        else:
            self._connection._h2.write_headers(self._stream_id, self._headers_block + self._trailers, ends_stream=True)
            self._end_stream(None if self._has_client_ended else ErrorCodes.NO_ERROR)

    def write_last_trailers(self, trailers: bytes) -> None:
        """Writes a status just before the connection closes, unless a response may be partly written."""
        if self._stream is not None and not self._pieces:
            self._connection._h2.write_headers(self._stream_id, self._headers_block + trailers, ends_stream=True)

    def expire(self) -> None:
        """Ends the call if its deadline has passed or its client has stalled."""
        if self.deadline_ms <= self._connection._now_ms:
            self._abort(deadline_exceeded())
        elif self.stalled_at_ms <= self._connection._now_ms:
            self._abort(RpcError(Code.DEADLINE_EXCEEDED, f"the request was not finished within {REQUEST_TIMEOUT_MS // 1000} s"))

    def _abort(self, error: RpcError) -> None:
        """Ends the stream at once, and drops the unsent responses. The server is notified later, because it may be the caller."""
        if self._stream is None:
            return
        self._close(error.code)
        if self._pieces:  # Trailers cannot follow a partly written response.
            self._end_stream(_RESETS.get(error.code, ErrorCodes.INTERNAL_ERROR))
        else:
            self.write_last_trailers(_trailers(error))
            self._end_stream(None if self._has_client_ended else ErrorCodes.NO_ERROR)
        self._connection._defer(self.cancel)

    def cancel(self) -> None:
        """Ends the stream without writing anything, and notifies the server."""
        self._close(Code.CANCELLED)
        if self._stream is not None:
            self._end_stream(None)
        self._wake_waiters()
        callback, self.on_cancel = self.on_cancel, None
        if callback is not None:
            callback()

    def _end_stream(self, reset: ErrorCodes | None) -> None:
        connection = self._connection
        assert self._stream is not None
        connection._h2.forget(self._stream, reset)
        self._stream = None
        self.deadline_ms = self.stalled_at_ms = _NEVER
        if self._buffer is not None:
            self._buffer = None
            connection._awaiting_window.pop(self, None)
        if self._reserved_bytes:
            self._end_reservation()
        if self._pieces is not None or self._unencoded is not None:
            self._pieces = self._unencoded = self._encoder = None
            connection.unsent.release(self._unsent_bytes)
            connection._sending.pop(self, None)
            connection._encoding.pop(self, None)
        if not connection._is_scheduled:
            connection._schedule()
        if not self._is_working:
            self._retire()

    def _retire(self) -> None:
        """Stops counting the call, once both its stream and its work have ended."""
        if self._connection._calls.pop(self._stream_id, None) is not None:
            self._connection._received.release(self._held_bytes)
            if self._admitted_bytes:
                self._release_admission()
