"""gRPC on an HTTP/2 connection: calls, messages, statuses, flow control and deadlines. See gRPC's document PROTOCOL-HTTP2."""

import struct
import zlib
from functools import lru_cache
from typing import ClassVar, Final
from urllib.parse import quote

from google.protobuf.message import DecodeError
from h2.errors import ErrorCodes
from h2.exceptions import DenialOfServiceError, ProtocolError
from hpack import HPACKError
from hyperframe.exceptions import HyperframeError

from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import timeout_ms
from quorate.cluster.etcd.messages import HEALTH_METHODS, METHODS, Message, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.connection import Connection
from quorate.cluster.etcd.transport.encoding import check_transaction, protobuf_slices
from quorate.cluster.etcd.transport.framing import FRAME_BYTES_MAX, NUMBER_MAX, STREAM_WINDOW_BYTES, Framer, Stream
from quorate.cluster.etcd.transport.headers import HEADER_BYTES_MAX, OVERSIZED, RequestHeaders, literal_field
from quorate.cluster.etcd.transport.life_cycle import Encoder, TransportCall
from quorate.cluster.etcd.transport.resources import MESSAGE_BYTES_MAX, NEVER, REQUEST_TIMEOUT_MS, Resources, message_too_large

CALLS_MAX = 10_000
"""The maximum number of calls on one connection. A Go program multiplexes all of its calls and streams on one connection to each node."""
WASTE_MAX, WASTE_PER_S = 3 * CALLS_MAX, 1_000
"""The burst and the sustained rate of frames that do no useful work, such as resets and empty frames. A client that exceeds them is
disconnected. The burst lets a client cancel all of its calls at once. Each call that gets a response pays for one such frame.
"""
STATUS_MESSAGE_LENGTH_MAX: Final = 1_000
"""The number of characters at which an error message is truncated, so that the trailers fit into one frame."""

_PREFIX: Final = struct.Struct(">BI")
"""The start of a gRPC message: whether it is compressed, and its length."""
_PREFIX_BYTES: Final = _PREFIX.size
_METHODS = {method.path: method for method in (METHODS | HEALTH_METHODS).values()}
_UNESCAPED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_RESPONSE_HEADERS: Final = b"\x88\x0f\x10\x10application/grpc"
"""The HPACK encoding of `:status: 200` and `content-type: application/grpc`."""
_OK_TRAILERS: Final = literal_field(b"grpc-status", b"0")
_RESETS = {Code.DEADLINE_EXCEEDED: ErrorCodes.CANCEL, Code.RESOURCE_EXHAUSTED: ErrorCodes.ENHANCE_YOUR_CALM}
"""The reset that clients translate into each status. Any other status becomes Internal, after which etcd's clients resume a stream."""
_GZIP_WINDOW_BITS: Final = zlib.MAX_WBITS | 16


@lru_cache(maxsize=1)  # A connection that closes gives thousands of calls the same status.
def _trailers(code: Code, message: str) -> bytes:
    # HTTP/2 forbids white space at either end of a value.
    text = quote(message[:STATUS_MESSAGE_LENGTH_MAX].strip(" "), safe=_UNESCAPED, errors="replace")
    return literal_field(b"grpc-status", b"%d" % code) + literal_field(b"grpc-message", text.encode())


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


class Http2Connection(Connection):
    """One gRPC client connection."""

    def __init__(self, resources: Resources) -> None:
        super().__init__(resources)
        self.framer = Framer(self.output, CALLS_MAX)
        self.waste_count = 0.0
        self._wasted_ms = self.now_ms

    def announce_stop(self) -> None:
        self.framer.write_goaway(NUMBER_MAX, ErrorCodes.NO_ERROR, "")  # This rejects no stream (RFC 9113, section 6.8).
        self.schedule()

    def _write_last_bytes(self, reason: str, code: int = ErrorCodes.NO_ERROR) -> None:
        self.framer.write_goaway(self.framer.last_stream_id, code, reason[:STATUS_MESSAGE_LENGTH_MAX])

    def _input_bytes(self) -> int:
        return 0 if self._is_reading else len(self._input)

    def _can_send(self) -> bool:
        return self.framer.send_window > 0 and super()._can_send()

    def _parse(self, end_s: float) -> bool:
        data, index, has_more, scheduler = self._input, 0, False, self.resources.scheduler
        try:
            while self._is_serving and (end := self.framer.handle(data, index, self)):
                index = end
                if index == len(data) or (has_more := scheduler.now_s() > end_s):
                    break
        except (ProtocolError, HyperframeError, HPACKError) as error:
            self._write_last_bytes(str(error), error.error_code if isinstance(error, ProtocolError) else ErrorCodes.PROTOCOL_ERROR)
            self._shut_down()
        self._input = self._input[index:]
        if not (self._input or self.framer.required):
            self._input_due_ms = NEVER
        elif index or self._input_due_ms == NEVER:
            self._expect_input(self.now_ms + REQUEST_TIMEOUT_MS)
        return has_more

    def on_waste(self, count: int) -> None:
        self.waste_count = max(0, self.waste_count - (self.now_ms - self._wasted_ms) * WASTE_PER_S / 1000) + count
        self._wasted_ms = self.now_ms
        if self.waste_count > WASTE_MAX:
            raise DenialOfServiceError("received too many resets, settings or empty frames")

    def on_request(self, stream: Stream, headers: RequestHeaders, timeout: bytes | None) -> None:
        fields, within_ms = headers.fields, None if timeout is None else timeout_ms(timeout)
        if len(self.calls) >= CALLS_MAX:
            self.framer.write_reset(stream, ErrorCodes.REFUSED_STREAM)
            self.on_waste(1)
        elif headers is OVERSIZED:
            self._refuse(stream, RpcError(Code.RESOURCE_EXHAUSTED, f"the metadata of a call can have at most {HEADER_BYTES_MAX} bytes"))
        elif fields[b":method"] != b"POST" or not fields.get(b"content-type", b"").startswith(b"application/grpc"):
            error = RpcError(Code.INVALID_ARGUMENT, "HTTP/2 is served only for gRPC; use HTTP/1.1 for JSON")
            self._refuse(stream, error, literal_field(b":status", b"415"))
        elif (method := _METHODS.get(fields[b":path"])) is None:
            self._refuse(stream, status.unimplemented(fields[b":path"].decode(errors="replace")))
        elif timeout is not None and within_ms is None:
            self._refuse(stream, RpcError(Code.INTERNAL, f"malformed grpc-timeout: {timeout!r:.40}"))
        else:
            call = stream.receiver = _GrpcCall(self, method, fields, stream)
            self.framer.streams[stream.id] = stream
            call.start(headers.size_bytes, within_ms)
            if stream.has_client_ended:
                call.on_data(b"", True)

    def _refuse(self, stream: Stream, error: RpcError, headers: bytes = _RESPONSE_HEADERS) -> None:
        self.framer.write_headers(stream, headers + _trailers(error.code, error.message), ends_stream=True)


class _GrpcCall(TransportCall):
    """One call on one stream."""

    MALFORMED: ClassVar[Code] = Code.INTERNAL

    def __init__(self, connection: Http2Connection, method: Method, headers: dict[bytes, bytes], stream: Stream) -> None:
        TransportCall.__init__(self, connection, method, headers)
        self._http2, self._framer, self._stream = connection, connection.framer, stream

    def _on_unary_data(self) -> None:
        if not self._has_client_ended and len(self._buffer) <= self._next_request_bytes():
            self._allow_input()
        elif (request := self._take_request()) is None:
            raise RpcError(Code.INTERNAL, "the stream ended without a complete request")
        elif self._buffer:
            raise RpcError(Code.INTERNAL, f"{self.method.name} takes one request, got more")
        else:
            self._serve(request)

    def _next_request_bytes(self) -> int:
        """Returns the size of the first buffered request with its prefix, as far as it is known."""
        size_bytes: int = _PREFIX.unpack_from(self._buffer)[1] if len(self._buffer) >= _PREFIX_BYTES else 0
        if size_bytes > MESSAGE_BYTES_MAX:
            raise message_too_large(size_bytes)
        return _PREFIX_BYTES + size_bytes

    def _has_request(self) -> bool:
        return len(self._buffer) >= self._next_request_bytes()

    def _may_be_large(self) -> bool:
        return self._admitted_bytes > 0 or self.headers.get(b"grpc-encoding") == b"gzip"

    def _take_request(self) -> Message:
        if (end := self._next_request_bytes()) > len(self._buffer):
            return None
        flag, data = self._buffer[0], bytes(self._buffer[_PREFIX_BYTES:end])
        del self._buffer[:end]
        if flag > 1:
            raise RpcError(Code.INTERNAL, f"grpc: received unexpected payload format {flag}")
        if flag:
            data = _decompress(data, self.headers.get(b"grpc-encoding"))
            if not self.method.streams_requests:
                self._hold(len(data))
        try:
            if self.method.name == "Txn":
                check_transaction(data)
            return self.method.request.FromString(data)
        except DecodeError as error:
            raise RpcError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None

    def _allow_input(self) -> None:
        """Lets the client send up to one window beyond what has been decoded, or all of a large request that has been admitted."""
        needed_bytes, allowed_bytes = self._next_request_bytes(), len(self._buffer) + self._stream.receive_window
        if needed_bytes > STREAM_WINDOW_BYTES and not self._admitted_bytes:
            self.await_admission(needed_bytes)
        elif allowed_bytes <= needed_bytes or allowed_bytes < STREAM_WINDOW_BYTES // 2:
            # Rust's hyper sends the empty frame that ends a request only while the window has a spare byte.
            increment = max(needed_bytes + 1, STREAM_WINDOW_BYTES) - allowed_bytes
            self._stream.receive_window += increment
            self._framer.write_window_update(self._stream.id, increment)
            self._connection.schedule()

    def _encode(self, response: Message) -> bytes:
        data: bytes = response.SerializeToString()
        return _PREFIX.pack(0, len(data)) + data

    def _encode_in_slices(self, response: Message) -> Encoder:
        pieces = yield from protobuf_slices(response)
        yield _PREFIX_BYTES
        return [_PREFIX.pack(0, sum(map(len, pieces))), *pieces]

    def _writable_bytes(self) -> int:
        return min(FRAME_BYTES_MAX, self._stream.send_window, self._framer.send_window)

    def _write_head(self, size_bytes: int) -> None:
        self._framer.write_headers(self._stream, _RESPONSE_HEADERS)
        self._http2.waste_count -= 1

    def _write_data(self, data: bytes) -> None:
        self._framer.write_data(self._stream, data)

    def _write_status(self, error: RpcError | None) -> None:
        trailers = _OK_TRAILERS if error is None else _trailers(error.code, error.message)
        self._framer.write_headers(self._stream, trailers if self._has_responded else _RESPONSE_HEADERS + trailers, ends_stream=True)

    def _write_reset(self, error: RpcError) -> None:
        self._framer.write_reset(self._stream, _RESETS.get(error.code, ErrorCodes.INTERNAL_ERROR))

    def _forget_stream(self) -> None:
        del self._framer.streams[self._stream.id], self._stream.receiver
