"""The calls of etcd's JSON gateway. Each response of a stream is one chunk and one line, or one WebSocket message."""

import asyncio
import json
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from itertools import chain

from wsproto.frame_protocol import CloseReason, Opcode

from quorate.cluster.etcd.calls import JSON, Page, PeerObserver
from quorate.cluster.etcd.messages import Message, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.connection import Connection
from quorate.cluster.etcd.transport.encoding import in_slices
from quorate.cluster.etcd.transport.json_format import TEXT_BYTES_MAX, Splitter, from_json, from_json_in_steps, json_parts, to_json
from quorate.cluster.etcd.transport.life_cycle import ENDED, FLUSHING, Encoder, State, TransportCall
from quorate.cluster.etcd.transport.resources import NEVER, Resources, message_too_large
from quorate.steps import Steps

STEP_BYTES = 8_192
"""The bytes that a connection parses or writes at a time."""
DECODED_AT_ONCE_BYTES = 2_048
"""The size above which a request is decoded in steps."""

HostCheck = Callable[[str, asyncio.BaseTransport], bool]
"""Takes a Host header and the connection on which it arrived, and returns True if the header names this node or its cluster."""

_HTTP_STATUSES = {
    Code.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Code.ABORTED: HTTPStatus.CONFLICT,
    Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


def _http_status(error: RpcError) -> HTTPStatus:
    return _HTTP_STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)


def _dumps(value: Mapping[str, object]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def error_page(error: RpcError, http_status: int | None = None) -> Page:
    return Page(http_status or _http_status(error), _dumps({"error": error.message, "message": error.message, "code": error.code}))


def _stream_error(error: RpcError) -> bytes:
    """Returns the last line of a stream that fails. It has another form than the error of a unary call."""
    http = _http_status(error)
    return _dumps({"error": {"grpc_code": error.code, "http_code": http, "message": error.message, "http_status": http.phrase}})


@dataclass
class Gateway:
    """What the JSON connections of one port share."""

    resources: Resources
    is_known_host: HostCheck
    observer: PeerObserver | None
    call_count: int = 0


class Responder(Connection):
    """The half of an HTTP/1.1 connection that writes responses."""

    _verb: str

    def __init__(self, gateway: Gateway) -> None:
        super().__init__(gateway.resources)
        self.gateway = gateway
        self.has_chunks = True
        """False for a client of HTTP/1.0."""
        self._keeps_alive = True
        self._is_draining = False

    def announce_stop(self) -> None:
        self._is_draining = True

    def write_head(self, http_status: int, size_bytes: int | None, headers: str = JSON) -> None:
        """Begins a response. The size is None for a stream."""
        self._keeps_alive &= not self._is_draining
        if size_bytes is not None or self.has_chunks:
            headers += "\r\nTransfer-Encoding: chunked" if size_bytes is None else f"\r\nContent-Length: {size_bytes}"
        if not self._keeps_alive:
            headers += "\r\nConnection: close"
        self.output += f"HTTP/1.1 {http_status} {HTTPStatus(http_status).phrase}\r\n{headers}\r\n\r\n".encode()

    def write_page(self, page: Page) -> None:
        self.write_head(page.status, len(page.body), page.headers)
        if self._verb != "HEAD":
            self.output += page.body

    @abstractmethod
    def end_response(self, *, has_stalled: bool = False) -> None: ...


class JsonCall(TransportCall):
    """One POST request."""

    MALFORMED = Code.INVALID_ARGUMENT
    _connection: Responder

    def __init__(self, connection: Responder, method: Method, headers: Mapping[bytes, bytes]) -> None:
        super().__init__(connection, method, headers)
        self._splitter = Splitter()
        self._buffer = self._splitter.buffer
        connection.gateway.call_count += 1

    def _become(self, state: State, code: Code) -> None:
        super()._become(state, code)
        self._connection.gateway.call_count -= state is ENDED

    @property
    def is_full(self) -> bool:
        """True while the call cannot take more of the request's body."""
        if self.method.streams_requests:
            return self.is_open and self._splitter.unscanned_bytes > STEP_BYTES
        return self in self._connection.awaiting_admission

    def _on_unary_data(self) -> None:
        if len(self._buffer) > TEXT_BYTES_MAX:
            raise message_too_large(len(self._buffer))
        if self._has_client_ended:
            text, self._buffer, self.stalled_at_ms = self._buffer, bytearray(), NEVER
            if len(text) <= DECODED_AT_ONCE_BYTES:
                self._serve(from_json(self.method.request, bytes(text)))
            else:
                self._continue(self._decode(text))

    def _decode(self, text: bytearray) -> Steps[None]:
        try:
            self._serve((yield from from_json_in_steps(self.method.request, text)))
        except RpcError as error:
            self.abort(error)

    def _continue(self, steps: Steps[None]) -> None:
        if self.is_open and not next(steps, True):
            self._connection.defer(partial(self._continue, steps))

    def _has_request(self) -> bool:
        return self._splitter.unscanned_bytes > 0

    def _may_be_large(self) -> bool:
        return len(self._buffer) > 2 * STEP_BYTES

    def _take_request(self) -> Message:
        text = self._splitter.take()
        return None if text is None else from_json(self.method.request, text)

    def _allow_input(self) -> None:
        self._connection.resume_parsing()

    def _delimiters(self, size_bytes: int) -> tuple[bytes, bytes]:
        """Returns the bytes before and after a JSON text of the given size."""
        if not self.method.streams_responses:
            return b"", b""
        return (b"%x\r\n" % (size_bytes + 1), b"\n\r\n") if self._connection.has_chunks else (b"", b"\n")

    def _delimited(self, text: bytes) -> bytes:
        return text.join(self._delimiters(len(text)))

    def _encode(self, response: Message) -> bytes:
        return self._delimited(b'{"result":%b}' % to_json(response) if self.method.streams_responses else to_json(response))

    def _encode_in_slices(self, response: Message) -> Encoder:
        pieces, parts = [], json_parts(response)
        for piece in in_slices(chain([b'{"result":'], parts, [b"}"]) if self.method.streams_responses else parts):
            pieces.append(piece)
            yield len(piece)
        before, after = self._delimiters(sum(map(len, pieces)))
        yield len(before) + len(after)
        return [before, *pieces, after]

    def _writable_bytes(self) -> int:
        return STEP_BYTES

    def _write_head(self, size_bytes: int) -> None:
        self._connection.write_head(HTTPStatus.OK, None if self.method.streams_responses else size_bytes)

    def _write_data(self, data: bytes) -> None:
        self._connection.output += data

    def _write_status(self, error: RpcError | None) -> None:
        connection, is_stream = self._connection, self.method.streams_responses
        if self._has_responded:
            if is_stream and error is not None:
                self._write_data(self._delimited(_stream_error(error)))
            if is_stream and connection.has_chunks:
                self._write_data(b"0\r\n\r\n")
        elif error is None:
            connection.write_page(Page(HTTPStatus.OK, b"" if is_stream else b"{}"))
        elif is_stream and self._state is FLUSHING:
            connection.write_page(Page(_http_status(error), _stream_error(error) + b"\n"))
        else:
            connection.write_page(error_page(error))

    def _write_reset(self, error: RpcError) -> None:
        self._connection.transport.abort()

    def _forget_stream(self) -> None:
        self._connection.end_response(has_stalled=self.stalled_at_ms <= self._connection.now_ms)


class WebSocketCall(JsonCall):
    """A call whose requests and responses are the messages of a WebSocket, which closes when the call ends. See RFC 6455."""

    def on_ping(self, payload: bytes) -> None:
        if self.is_open:
            self.send_encoded(_frame_header(Opcode.PONG, len(payload)) + payload)

    def _delimiters(self, size_bytes: int) -> tuple[bytes, bytes]:
        return _frame_header(Opcode.TEXT, size_bytes), b""

    def _write_head(self, size_bytes: int) -> None:
        """Writes nothing, because the handshake was the head."""

    def _write_status(self, error: RpcError | None) -> None:
        if error is not None and error.code != Code.CANCELLED:
            self._write_data(self._delimited(_stream_error(error) if self.method.streams_responses else error_page(error).body))
        self._write_data(_frame_header(Opcode.CLOSE, 2) + CloseReason.NORMAL_CLOSURE.to_bytes(2))


def _frame_header(opcode: Opcode, size_bytes: int) -> bytes:
    """Returns the start of a final frame. wsproto would need a large response in one piece."""
    code, length_bytes = (size_bytes, 0) if size_bytes < 126 else (126, 2) if size_bytes < 1 << 16 else (127, 8)
    return bytes([0x80 | opcode, code]) + (size_bytes.to_bytes(length_bytes) if length_bytes else b"")
