"""etcd's JSON gateway on an HTTP/1.1 connection: it routes each request, and refuses those of web pages.

h11 parses the requests, and wsproto the frames after an upgrade to WebSocket. The connection writes the responses itself, because some
clients need a large response to be one chunk.
"""

import re
from collections.abc import Callable
from enum import Enum, auto
from http import HTTPStatus
from urllib.parse import parse_qs

import h11
from wsproto.frame_protocol import FrameDecoder, Opcode, ParseFailed
from wsproto.utilities import generate_accept_token

from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import JSON, Page, timeout_ms
from quorate.cluster.etcd.messages import METHODS, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.json_calls import STEP_BYTES, Gateway, JsonCall, Responder, WebSocketCall, error_page
from quorate.cluster.etcd.transport.json_format import TEXT_BYTES_MAX
from quorate.cluster.etcd.transport.resources import (
    NEVER,
    REQUEST_TIMEOUT_MS,
    STALL_TIMEOUT_MS,
    UNPARSED_BYTES_MAX,
    message_too_large,
)

PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
CALLS_MAX = 20_000
"""The maximum number of JSON calls of a port. A call counts until the server ends it, even if its client has disconnected."""
IDLE_TIMEOUT_MS = 75_000
"""The time after a response within which the next request must arrive. Load balancers commonly close idle connections after 60 s."""
HEAD_BYTES_MAX = 16_384
"""The size above which the unfinished head of a request is refused."""


_METHODS = {prefix + path: method for method in METHODS.values() for path in method.json_paths for prefix in PREFIXES}
_PARTLY_SERVED = tuple(prefix + service for prefix in PREFIXES for service in ("auth/", "cluster/", "maintenance/"))
"""The paths under which etcd has methods that are not served."""
_METADATA = b"grpc-metadata-"
_AUTHORITY = re.compile(r"^https?://[^/]*")
_PROBES = "/health", "/livez", "/readyz"


class _Phase(Enum):
    """What a connection waits for. It cycles through the first three phases, unless a head upgrades it."""

    HEAD = auto()
    BODY = auto()
    """After an early response, the rest of the body is discarded. Closing a socket with unread data could destroy the response."""
    RESPONSE = auto()
    WEBSOCKET = auto()


class JsonConnection(Responder):
    """One HTTP/1.1 client connection, which handles one request at a time."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__(gateway)
        self._call: JsonCall | None = None
        """The call whose stream has not ended."""
        self._begin_request()

    def _begin_request(self) -> None:
        self._phase, self._verb, self._head_bytes = _Phase.HEAD, "", 0
        self._parser = h11.Connection(h11.SERVER, HEAD_BYTES_MAX)

    def _input_bytes(self) -> int:
        return max(0, len(self._input) + self._head_bytes - self.uploads.used_bytes)

    def _parse(self, end_s: float) -> bool:
        try:
            while self._is_serving and (self._call is None or not self._call.is_full) and self._step():
                if self.resources.scheduler.now_s() > end_s or not self.can_write():
                    return True
        except (h11.RemoteProtocolError, ParseFailed) as problem:
            problem.__traceback__ = None  # It refers to a frame of h11 that holds the exception, which is a reference cycle.
            what = "a WebSocket frame is invalid" if self._phase is _Phase.WEBSOCKET else "the request is neither HTTP/1.1 nor gRPC"
            self._give_up(RpcError(Code.INVALID_ARGUMENT, f"{what}: {problem!s:.200}"))
        return False

    def _give_up(self, error: RpcError) -> None:
        self._keeps_alive = False
        if self._call is not None:
            self._call.abort(error)
        elif self._phase is _Phase.HEAD:
            self.write_page(error_page(error))
        self._shut_down()

    def _step(self) -> bool:
        """Handles one event, or returns False if the connection has to wait."""
        if self._charged_input_bytes and (parsed_bytes := self._charged_input_bytes - self._input_bytes()) > 0:
            self._charged_input_bytes -= parsed_bytes  # Their call is about to be charged for them.
            self.received.release(parsed_bytes)
        if self._phase is _Phase.WEBSOCKET:
            return self._step_websocket()
        if self._phase is _Phase.RESPONSE:
            if self._call is not None or self.transport.is_closing():
                return False
            self._begin_request()
            self._expect_input(self.now_ms + IDLE_TIMEOUT_MS)
            if not self._keeps_alive:
                self._shut_down(STALL_TIMEOUT_MS)
            return bool(self._input)
        match event := self._parser.next_event():
            case h11.Request():
                self._on_request(event)
            case h11.Data():
                self._on_data(bytes(event.data), False)  # h11 returns a bytearray.
            case h11.EndOfMessage():
                self._leave_parser(_Phase.RESPONSE)
                self._on_data(b"", True)
            case _:
                return self._feed(self._parser.receive_data)
        return True

    def _step_websocket(self) -> bool:
        if (frame := self._frames.process_buffer()) is None:
            return self._feed(self._frames.receive_bytes)
        assert not isinstance(frame.payload, str | tuple), frame
        if frame.opcode is Opcode.CLOSE:
            self._give_up(RpcError(Code.CANCELLED, "the client has closed the WebSocket"))
        elif isinstance(call := self._call, WebSocketCall):
            if frame.opcode is Opcode.PING:
                call.on_ping(bytes(frame.payload))
            elif frame.opcode is not Opcode.PONG:
                call.on_data(bytes(frame.payload), frame.frame_finished and frame.message_finished and not call.method.streams_requests)
        return True

    def _feed(self, receive: Callable[[bytes], None]) -> bool:
        data, self._input = self._input[:STEP_BYTES], self._input[STEP_BYTES:]
        if data:
            self._head_bytes += len(data) if self._phase is _Phase.HEAD else 0
            receive(data)
        return bool(data)

    def _leave_parser(self, phase: _Phase) -> None:
        self._phase, self._input = phase, self._parser.trailing_data[0] + self._input

    def _on_data(self, data: bytes, has_ended: bool) -> None:
        if self._call is not None:
            self._call.on_data(data, has_ended)

    def _on_request(self, request: h11.Request) -> None:
        fields = dict(request.headers)
        if b"transfer-encoding" in fields and b"content-length" in fields:  # A proxy might see the end of the request elsewhere.
            raise h11.RemoteProtocolError("it has both Transfer-Encoding and Content-Length")
        self._verb, self._phase, self._input_due_ms = request.method.decode(), _Phase.BODY, NEVER
        self.has_chunks = request.http_version >= b"1.1"
        self._keeps_alive = self.has_chunks and b"close" not in fields.get(b"connection", b"").lower()
        try:
            page = self._route(request.target.decode(), fields)
        except RpcError as error:
            page = error_page(error)
        if page is not None:
            self._keeps_alive &= not self._parser.client_is_waiting_for_100_continue  # The body may or may not follow.
            self.write_page(page)
            self.end_response()

    def _route(self, target: str, fields: dict[bytes, bytes]) -> Page | None:
        """Returns the response, or starts a call."""
        path, _, query = _AUTHORITY.sub("", target).partition("?")
        is_upgrade = self._verb == "GET" and fields.get(b"upgrade", b"").lower() == b"websocket"
        if reason := self._refusal(path, fields, is_upgrade):
            if self.gateway.observer is not None:
                self.gateway.observer.on_refused(self, reason)
            raise RpcError(Code.PERMISSION_DENIED, reason)
        if (method := _METHODS.get(path)) is not None:
            if self._verb != "POST" and not is_upgrade:
                return self._wrong_verb(path, "POST")
            self._start_call(method, fields, is_upgrade)
            return None
        if (page := self.resources.api.page(path, parse_qs(query, keep_blank_values=True))) is not None:
            return page if self._verb in ("GET", "HEAD") else self._wrong_verb(path, "GET")
        return error_page(status.unimplemented(path), None if path.startswith(_PARTLY_SERVED) else HTTPStatus.NOT_FOUND)

    def _refusal(self, path: str, fields: dict[bytes, bytes], is_upgrade: bool) -> str:
        """Returns why a request may come from a web page, or an empty string. See `quorate.cluster.http.guard`.

        Browsers send Origin with every POST and WebSocket, also after DNS rebinding, so other clients can use any host name. Some WebSocket
        libraries send the port's own URL as the origin. No page has that origin if the host is known, because the port serves none.
        """
        host, origin = fields.get(b"host", b"").decode("latin-1"), fields.get(b"origin")
        if origin is not None and not (is_upgrade and origin.decode("latin-1") in (f"http://{host}", f"https://{host}")):
            return f"web pages are not allowed to use the etcd port, got the header Origin: {origin.decode('latin-1')!r:.100}"
        may_be_browser = origin is not None or b"referer" in fields or fields.get(b"user-agent", b"").startswith(b"Mozilla/")
        if may_be_browser and not path.startswith(_PROBES) and not self.gateway.is_known_host(host, self.transport):
            return f"browsers cannot use the host name {host!r:.100}, which is not known to this node; to allow it, add it to http.hosts"
        return ""

    def _wrong_verb(self, path: str, allowed: str) -> Page:
        page = error_page(RpcError(Code.UNIMPLEMENTED, f"{path} takes {allowed}, got {self._verb:.20}"), HTTPStatus.METHOD_NOT_ALLOWED)
        return page._replace(headers=f"{JSON}\r\nAllow: {allowed}")

    def _start_call(self, method: Method, fields: dict[bytes, bytes], is_upgrade: bool) -> None:
        within_ms = None if (timeout := fields.get(b"grpc-timeout")) is None else timeout_ms(timeout)
        size_bytes = 0 if method.streams_requests or is_upgrade else int(fields.get(b"content-length", 0))
        if timeout is not None and within_ms is None:
            raise RpcError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout!r:.40}")
        if size_bytes > TEXT_BYTES_MAX:
            raise message_too_large(size_bytes)
        if self.gateway.call_count >= CALLS_MAX:
            raise RpcError(*status.TOO_MANY_REQUESTS)
        if is_upgrade:
            self._upgrade(fields)
        elif self._parser.client_is_waiting_for_100_continue:
            self.output += b"HTTP/1.1 100 Continue\r\n\r\n"
        metadata = {name.removeprefix(_METADATA): fields[name] for name in fields if name == b"authorization" or name.startswith(_METADATA)}
        call = self._call = (WebSocketCall if is_upgrade else JsonCall)(self, method, metadata)
        self._head_bytes = 0
        call.start(sum(map(len, [*metadata, *metadata.values()])), within_ms)
        if size_bytes > UNPARSED_BYTES_MAX and call.is_open:
            call.await_admission(size_bytes)

    def _upgrade(self, fields: dict[bytes, bytes]) -> None:
        """Accepts a WebSocket. As in etcd, the subprotocols "Bearer, TOKEN" stand for the Authorization header."""
        if fields.get(b"sec-websocket-version") != b"13" or not (key := fields.get(b"sec-websocket-key")):
            raise RpcError(Code.INVALID_ARGUMENT, "a WebSocket needs the headers Sec-WebSocket-Key and Sec-WebSocket-Version: 13")
        self.output += b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        scheme, _, token = fields.get(b"sec-websocket-protocol", b"").partition(b",")
        if scheme == b"Bearer":
            fields[b"authorization"] = token.strip()
            self.output += b"Sec-WebSocket-Protocol: Bearer\r\n"
        self.output += b"Sec-WebSocket-Accept: %b\r\n\r\n" % generate_accept_token(key)
        self._frames = FrameDecoder(client=False)  # wsproto's connection would add a reference cycle, and a conversion to text.
        self._leave_parser(_Phase.WEBSOCKET)

    def end_response(self, *, has_stalled: bool = False) -> None:
        """Moves on to the next request, provided that the client finishes this one in time."""
        self._call = None
        if has_stalled:
            self.defer(self._shut_down)
        elif self._phase is not _Phase.RESPONSE:
            self._expect_input(self.resources.timing.now_ms() + REQUEST_TIMEOUT_MS)
        self.resume_parsing()
