"""etcd's JSON gateway on an HTTP/1.1 connection: a method is a POST, and each response of a stream is one chunk and one line.

aiohttp parses the requests and writes the heads of the responses. The connection passes bytes to aiohttp only within its share of
the event loop and of memory. It writes the bodies itself, because some clients need a large response to be one chunk.
"""

import asyncio
import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import chain
from typing import Any, cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from quorate.clock import Cancellable
from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import WAITING_METHODS, Call, Peer, PeerObserver, timeout_ms
from quorate.cluster.etcd.messages import METHODS, Message, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.encoding import SLICE_BYTES, in_slices
from quorate.cluster.etcd.transport.json_format import TEXT_BYTES_MAX, Splitter, from_json, from_json_in_steps, json_parts, to_json
from quorate.cluster.etcd.transport.resources import (
    CLOSE_TIMEOUT_MS,
    LARGE_RECEIVE_S,
    MESSAGES_PER_RECEIVE_MAX,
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
from quorate.cluster.http.exposition import METRICS_TYPE
from quorate.cluster.scheduler import STEP_S

PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
CALLS_MAX = 20_000
"""The maximum number of JSON calls of a port. A call counts until the server ends it, even if its client has disconnected."""
IDLE_TIMEOUT_MS = 75_000
"""The time after a response within which the next request must arrive. Load balancers commonly close idle connections after 60 s."""
FEED_BYTES = 8_192
"""The bytes that aiohttp parses at a time. A slice of one-byte chunks, which is the worst case, takes a few milliseconds."""
DECODE_S_PER_BYTE = 0.000_000_5
"""An upper estimate of the time to decode JSON, which a connection is charged in advance."""
DECODED_AT_ONCE_BYTES = 2_048
"""The size above which a request is decoded in steps."""

HostCheck = Callable[[str, asyncio.BaseTransport], bool]
"""Takes a Host header and the connection on which it arrived, and returns False if the request must be refused."""

_METHODS = {prefix + path: method for method in METHODS.values() for path in method.json_paths for prefix in PREFIXES}
_PARTLY_SERVED = tuple(prefix + service for prefix in PREFIXES for service in ("auth/", "cluster/", "maintenance/"))
"""The paths under which etcd has methods that are not served."""
_METADATA = b"grpc-metadata-"
_JSON = {"Content-Type": "application/json"}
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


def _error_response(error: RpcError, http_status: int | None = None) -> web.Response:
    body = _dumps({"error": error.message, "message": error.message, "code": error.code})
    return web.Response(status=http_status or _http_status(error), body=body, headers=_JSON)


def _stream_error(error: RpcError) -> bytes:
    """Returns the last line of a stream that fails. It has another form than the error of a unary call."""
    http = _http_status(error)
    return _dumps({"error": {"grpc_code": error.code, "http_code": http, "message": error.message, "http_status": http.phrase}}) + b"\n"


def _metadata(request: web.BaseRequest) -> dict[bytes, bytes]:
    headers = ((name.lower(), value) for name, value in request.raw_headers)
    return {name.removeprefix(_METADATA): value for name, value in headers if name == b"authorization" or name.startswith(_METADATA)}


class Gateway:
    """What the JSON connections of one port share."""

    def __init__(self, resources: Resources, is_known_host: HostCheck, observer: PeerObserver | None) -> None:
        self.resources = resources
        self.is_known_host = is_known_host
        self.observer = observer
        self.call_count = 0


class _HttpHandler(web.RequestHandler):
    """aiohttp's protocol, except that a malformed request gets a JSON error, is not logged, and leaves no reference cycle."""

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._messages and (error := getattr(self._messages[-1][0], "exc", None)) is not None:
            error.__traceback__ = None  # The traceback of a parser's error refers to the frame that holds the error, which is a cycle.

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._messages.clear()  # The body of a pipelined request refers to this protocol.

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        response = _error_response(RpcError(Code.INVALID_ARGUMENT, f"the request is neither HTTP/1.1 nor gRPC: {message!s:.200}"))
        response.force_close()
        return response


class _GatedTransport:
    """The transport that aiohttp sees. When aiohttp pauses reading, the connection stops feeding it."""

    def __init__(self, transport: asyncio.Transport, on_resume: Callable[[], None]) -> None:
        self._transport = transport
        self.on_resume: Callable[[], None] | None = on_resume
        self.is_paused = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False
        if self.on_resume is not None:
            self.on_resume()


class _Timer:
    """A timer that can be restarted."""

    def __init__(self, resources: Resources) -> None:
        self._timing = resources.timing
        self._running: Cancellable | None = None

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def start(self, delay_ms: int, callback: Callable[[], object]) -> None:
        self.stop()
        self._running = self._timing.call_later(delay_ms, callback)

    def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
            self._running = None


class JsonConnection(asyncio.Protocol, Peer):
    """One HTTP/1.1 client connection, which has at most one call at a time."""

    def __init__(self, gateway: Gateway) -> None:
        self.at_end = []
        self._gateway = gateway
        self._scheduler = gateway.resources.scheduler
        self._share = self._scheduler.join(self)
        self.unsent, self._received, self._upload = gateway.resources.accounts(
            self, lambda: not self._is_writable, lambda: self._read_timer.is_running and not self._unparsed
        )
        self._fed_bytes = 0
        """The input that aiohttp or the call still holds."""
        self._handler: _HttpHandler | None = None
        """None once the connection is lost."""
        self._unparsed = bytearray()
        self._is_reading = True
        self._is_feed_scheduled = False
        self._is_writable = True
        self._buffered_bytes = 0
        self._is_draining = False
        self._is_closing = False
        self._call: _JsonCall | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._read_timer, self._write_timer, self._close_timer = (_Timer(gateway.resources) for _ in range(3))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._gate = _GatedTransport(self.transport, self._schedule_feed)
        options: dict[str, Any] = {"access_log": None, "auto_decompress": False, "lingering_time": 0}
        loop = asyncio.get_running_loop()
        # The default factory is a method of the server, which would make a reference cycle.
        server = web.Server(self._handle, request_factory=partial(web.BaseRequest, loop=loop), handler_cancellation=True)
        self._handler = _HttpHandler(server, loop=loop, **options)
        self._handler.connection_made(cast(asyncio.Transport, self._gate))
        self._expect_input(REQUEST_TIMEOUT_MS)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self._unparsed += data
        if self._is_reading and len(self._unparsed) > UNPARSED_BYTES_MAX:
            self._is_reading = False
            self.transport.pause_reading()
        self._charge_received()
        self._schedule_feed()

    def _charge_received(self) -> None:
        if not self._received.resize(max(0, len(self._unparsed) + self._fed_bytes - self._upload.used_bytes)):
            self.close(status.TOO_MANY_REQUESTS[1])

    def pause_writing(self) -> None:
        self._is_writable = False
        if self.unsent.take(size_bytes := self.transport.get_write_buffer_size()):
            self._buffered_bytes = size_bytes
        elif not self._is_closing:
            self.transport.abort()
        self._write_timer.start(STALL_TIMEOUT_MS, self.transport.abort)
        if self._handler is not None:
            self._handler.pause_writing()

    def resume_writing(self) -> None:
        self.unsent.release(self._buffered_bytes)
        self._is_writable, self._buffered_bytes = True, 0
        self._write_timer.stop()
        self._notify()
        if self._handler is not None:
            self._handler.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        assert self._handler is not None
        handler, self._handler, self._gate.on_resume = self._handler, None, None
        self._stop_serving("the connection was closed")
        for timer in (self._read_timer, self._write_timer, self._close_timer):
            timer.stop()
        handler.connection_lost(None)
        while self.at_end:
            self._scheduler.add(self.at_end.pop(0), self)
        self._scheduler.leave(self._share)

    def announce_stop(self) -> None:
        self._is_draining = True

    @property
    def is_busy(self) -> bool:
        return self._call is not None or self._is_feed_scheduled

    def close(self, reason: str) -> None:
        if not self._is_closing:
            self._stop_serving(reason)
            self._close_timer.start(CLOSE_TIMEOUT_MS, self.transport.abort)
            if self._call is None:  # Otherwise, the call's handler first writes the error.
                self.transport.close()

    def _stop_serving(self, reason: str) -> None:
        self._is_closing = True
        self._received.close()
        self._upload.close()
        self.unsent.close()
        self._unparsed.clear()
        if self._call is not None:
            self._call.abort(RpcError(Code.UNAVAILABLE, reason))
        self._notify()

    def _expect_input(self, within_ms: int) -> None:
        if not self._is_closing:
            self._read_timer.start(within_ms, partial(self.close, f"the request was not finished within {within_ms // 1000} s"))

    def _schedule_feed(self) -> None:
        if self._unparsed and not self._is_feed_scheduled:
            self._is_feed_scheduled = True
            self._scheduler.add(self._feed, self)

    def _feed(self) -> None:
        self._is_feed_scheduled, end_s = False, self._scheduler.end_s()
        while self._unparsed and self._handler is not None and not self._gate.is_paused:
            data = bytes(self._unparsed[:FEED_BYTES])
            del self._unparsed[:FEED_BYTES]
            self._fed_bytes += len(data)
            self._upload.owed_bytes -= len(data)
            self._handler.data_received(data)
            if self._scheduler.now_s() > end_s:
                self._schedule_feed()
                break
        self._notify()
        if not self._is_reading and len(self._unparsed) <= UNPARSED_BYTES_MAX // 2 and not self.transport.is_closing():
            self._is_reading = True
            self.transport.resume_reading()

    def _release_received(self) -> None:
        self._fed_bytes = 0
        self._upload.resize(0)
        self._charge_received()

    def _notify(self) -> None:
        """Wakes the tasks in `_change`, each in its turn."""
        while self._waiters:
            self._scheduler.add(partial(self._scheduler.wake, self._waiters.pop()), self)

    async def _change(self) -> None:
        """Waits until bytes have arrived, the socket has become writable, or the state of the call has changed."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters = [*(other for other in self._waiters if not other.done()), waiter]
        await waiter

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self._read_timer.stop()
        try:
            response: web.StreamResponse | None = self._refusal(request)
            if response is None and request.path == "/metrics" and request.method in ("GET", "HEAD"):
                response = web.Response(body=await self._gateway.resources.api.metrics(), headers={"Content-Type": METRICS_TYPE})
            if response is None:
                response = self._probe(request) if request.path in ("/version", "/health") else await self._serve(request)
            if self._is_draining and not response.prepared:
                response.force_close()
            if self._is_closing or not request.content.is_eof():
                await self._respond_early(request, response)
            return response
        finally:
            self._call = None
            self._release_received()
            self._expect_input(IDLE_TIMEOUT_MS)

    async def _respond_early(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Sends a response and discards the rest of the request. Closing a socket with unread data could destroy the response."""
        self._call = None
        if not response.prepared:
            response.force_close()
        with suppress(ConnectionError):
            await response.prepare(request)
            await response.write_eof()
        self._expect_input(REQUEST_TIMEOUT_MS)
        while not (self._is_closing or request.content.is_eof() or request.content.exception()):
            self._release_received()
            if not request.content.read_nowait():
                await self._change()
        if self._is_closing:
            self.transport.close()

    def _refusal(self, request: web.BaseRequest) -> web.Response | None:
        """Refuses requests that a web page may have made a browser send. See `quorate.cluster.http.guard`."""
        if (origin := request.headers.get("Origin")) is not None:
            reason = f"web pages are not allowed to use the etcd port, got the header Origin: {origin!r:.100}"
        elif request.path not in ("/health", "/metrics") and not self._gateway.is_known_host(
            host := request.headers.get("Host", ""), self.transport
        ):
            reason = f"the host name {host!r:.100} is not known to this node; to allow it, add it to http.hosts"
        else:
            return None
        if self._gateway.observer is not None:
            self._gateway.observer.on_refused(self, reason)
        return _error_response(RpcError(Code.PERMISSION_DENIED, reason))

    def _probe(self, request: web.BaseRequest) -> web.Response:
        if request.method not in ("GET", "HEAD"):
            return self._wrong_method(request, "GET")
        api = self._gateway.resources.api
        if request.path == "/version":
            return web.Response(body=_dumps(dict(api.version())), headers=_JSON)
        is_ready, reason = api.health()
        body = {"health": "true"} if is_ready else {"health": "false", "reason": reason}
        return web.Response(status=HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE, body=_dumps(body), headers=_JSON)

    def _wrong_method(self, request: web.BaseRequest, allowed: str) -> web.Response:
        error = RpcError(Code.UNIMPLEMENTED, f"{request.path} takes {allowed}, got {request.method:.20}")
        response = _error_response(error, HTTPStatus.METHOD_NOT_ALLOWED)
        response.headers["Allow"] = allowed
        return response

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        method = _METHODS.get(request.path)
        if method is None:
            is_known = request.path.startswith(_PARTLY_SERVED)
            return _error_response(status.unimplemented(request.path), None if is_known else HTTPStatus.NOT_FOUND)
        if request.method != "POST":
            return self._wrong_method(request, "POST")
        timeout = request.headers.get("Grpc-Timeout")
        within_ms = None if timeout is None else timeout_ms(timeout.encode(errors="replace"))
        if timeout is not None and within_ms is None:
            return _error_response(RpcError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout:.40}"))
        if self._is_closing:
            return _error_response(RpcError(Code.UNAVAILABLE, "the connection is closing"))
        if request.headers.get("Expect", "").lower() == "100-continue" and request.version == HttpVersion11:
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")
        call = self._call = _JsonCall(self, method, request)
        deadline = _Timer(self._gateway.resources)
        if within_ms is not None:
            deadline.start(int(within_ms), partial(call.abort, deadline_exceeded()))
        try:
            await call.start()
            return await call.respond()
        except ConnectionError:
            return web.Response()  # Nobody receives it, but aiohttp would log the exception.
        finally:
            deadline.stop()
            call.abort(RpcError(Code.CANCELLED, "the request has ended"))

    def _write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)


class _JsonCall(Call):
    """One POST request."""

    def __init__(self, connection: JsonConnection, method: Method, request: web.BaseRequest) -> None:
        super().__init__(connection, method, _metadata(request))
        self._connection = connection
        self._gateway = connection._gateway
        self._scheduler = connection._scheduler
        self._request = request
        self._splitter = Splitter()
        self._is_working = False
        """True from the time that the server gets the call until the server ends it."""
        self._responses: deque[bytes | Message] = deque()
        """The unsent responses. A large one is not encoded yet."""
        self._large_count = 0
        self._unsent_bytes = 0
        self._error: RpcError | None = None
        self._is_aborted = False
        self._room_callbacks: list[Callable[[], None]] = []
        self._before, self._after = (b'{"result":', b"}\n") if method.streams_responses else (b"", b"")

    # Requests

    async def start(self) -> None:
        """Reads the request, unless the method streams its requests, and passes the call to the server."""
        try:
            request = None if self.method.streams_requests else await self._read_request()
            if self._gateway.call_count >= CALLS_MAX:
                raise RpcError(*status.TOO_MANY_REQUESTS)
        except RpcError as error:
            self.abort(error)
        if self.is_open:
            self._is_working = True
            self._gateway.call_count += 1
            self._gateway.resources.api.serve(self, request)

    async def _read_request(self) -> Message:
        body = bytearray()
        if (self._request.content_length or 0) > TEXT_BYTES_MAX:
            raise message_too_large(self._request.content_length or 0)
        if (self._request.content_length or 0) > UNPARSED_BYTES_MAX:
            await self._admit(self._request.content_length or 0)
        if not self._request.content.is_eof():
            self._connection._expect_input(REQUEST_TIMEOUT_MS)
        while self.is_open and not self._request.content.at_eof():
            body += await self._read()
            if len(body) > TEXT_BYTES_MAX:
                raise message_too_large(len(body))
        self._connection._read_timer.stop()
        if len(body) <= DECODED_AT_ONCE_BYTES:
            # Pipelined requests reach this point without passing the scheduler.
            await self._scheduler.turn(self.peer, len(body) * DECODE_S_PER_BYTE)
            return from_json(self.method.request, bytes(body))
        if self.method.name in WAITING_METHODS:  # It would keep other large requests waiting too.
            self._connection._upload.resize(0)
            self._connection._charge_received()
        return await self._scheduler.run(from_json_in_steps(self.method.request, body), self.peer)

    async def _admit(self, size_bytes: int) -> None:
        """Waits until memory is reserved for all of a large request."""
        connection = self._connection
        while self.is_open and not connection._upload.has_room(size_bytes):
            connection._upload.when_room(connection._notify, size_bytes)
            await connection._change()
        if self.is_open:
            connection._upload.take(size_bytes)

    async def _read(self) -> bytes:
        """Returns the next bytes of the body. If there are none, it waits for a change and returns nothing."""
        if not self.is_open:
            return b""
        if (problem := self._request.content.exception()) is not None:
            raise RpcError(Code.INVALID_ARGUMENT, f"the request's body is invalid: {problem!s:.200}")
        data = self._request.content.read_nowait()
        if not data and not self._request.content.at_eof():
            await self._connection._change()
        return data

    async def receive(self) -> list[Message]:
        try:
            while self.is_open:
                await self._scheduler.turn(self.peer, min(LARGE_RECEIVE_S, RECEIVE_S + len(self._splitter.buffer) * DECODE_S_PER_BYTE))
                if requests := self._take_requests():
                    return requests
                if self._request.content.at_eof():
                    if self._splitter.buffer and self.is_open:
                        raise RpcError(Code.INVALID_ARGUMENT, "the body ended within a request")
                    break
                self._splitter.buffer.extend(await self._read())
        except RpcError as error:
            self.abort(error)
        return []

    def _take_requests(self) -> list[Message]:
        requests: list[Message] = []
        if not self.is_open:
            return requests
        while len(requests) < MESSAGES_PER_RECEIVE_MAX and (text := self._splitter.take()) is not None:
            requests.append(from_json(self.method.request, text))
        if requests or not self._splitter.buffer:
            self._connection._release_received()
            self._connection._read_timer.stop()
        elif not self._connection._read_timer.is_running:
            self._connection._expect_input(REQUEST_TIMEOUT_MS)
        return requests

    # Responses

    @property
    def has_room(self) -> bool:
        return not self.is_open or (self._has_own_room() and self._has_node_room)

    def _has_own_room(self) -> bool:
        return self._unsent_bytes < ROOM_BYTES and not self._large_count

    def when_room(self, callback: Callable[[], None]) -> None:
        self._room_callbacks.append(callback)
        self._report_room()

    def _report_room(self) -> None:
        while self._room_callbacks and self.has_room:
            self._scheduler.add(partial(self._run_if_room, self._room_callbacks.pop(0)), self.peer)
        if self._room_callbacks and self._has_own_room():
            self.peer.unsent.when_room(self._report_room)

    def _run_if_room(self, callback: Callable[[], None]) -> None:
        if self.has_room:
            callback()
        else:
            self.when_room(callback)

    def send(self, response: Message, *, is_large: bool = False) -> None:
        if not self.is_open:
            return
        if is_large:
            self._reserve_unencoded()
            self._large_count += 1
            self._responses.append(response)
        elif self._charge(len(data := self._before + to_json(response) + self._after)):
            self._responses.append(data)
        self._connection._notify()

    def _charge(self, size_bytes: int) -> bool:
        """Charges unsent bytes to the connection. If they do not fit, it ends the call and returns False."""
        if not self._take_unsent(size_bytes):
            self.abort(response_dropped(is_stream=self.method.streams_responses))
            return False
        self._unsent_bytes += size_bytes
        return True

    def _release(self, size_bytes: int) -> None:
        self._unsent_bytes -= size_bytes
        self._connection.unsent.release(size_bytes)
        self._report_room()

    async def respond(self) -> web.StreamResponse:
        """Writes the responses and the error of the call, and returns when the call has ended."""
        pieces = await self._next_response()
        if not pieces and self._error is not None:
            if self._is_aborted or not self.method.streams_responses:
                return _error_response(self._error)
            return web.Response(status=_http_status(self._error), body=_stream_error(self._error), headers=_JSON)
        if not self.method.streams_responses and len(pieces) <= 1:
            return web.Response(body=pieces[0] if pieces else b"{}", headers=_JSON)
        response = web.StreamResponse(headers=_JSON)
        if self._connection._is_draining:
            response.force_close()
        if not self.method.streams_responses:
            response.content_length = sum(map(len, pieces))
        await response.prepare(self._request)
        is_chunked = "Transfer-Encoding" in response.headers
        while pieces:
            await self._write(pieces, is_chunked)
            pieces = await self._next_response()
        if self._error is not None and self.method.streams_responses:
            await response.write(_stream_error(self._error))
        return response

    async def _next_response(self) -> deque[bytes]:
        """Waits for the next response and returns its encoding, or nothing if the call has ended."""
        while self.is_open and not self._responses:
            await self._connection._change()
        pieces = deque[bytes]()
        if self._responses and isinstance(self._responses[0], bytes):
            pieces.append(self._responses.popleft())
        elif self._responses:
            slices = in_slices(chain([self._before], json_parts(self._responses.popleft()), [self._after]))
            while piece := await self._next_slice(slices):
                if self._is_aborted or not self._charge(len(piece)):
                    return deque()
                # A TLS transport does not report what it holds of its last write.
                pieces += (piece[start : start + SLICE_BYTES] for start in range(0, len(piece), SLICE_BYTES))
            self._large_count -= 1
            self._end_reservation()
        return deque() if self._is_aborted else pieces

    async def _next_slice(self, slices: Iterator[bytes]) -> bytes:
        await self._scheduler.turn(self.peer, 2 * STEP_S)
        return next(slices, b"")

    async def _write(self, pieces: deque[bytes], is_chunked: bool) -> None:
        """Writes one response as fast as the client reads it. Raises ConnectionError if the call is aborted in the middle."""
        connection = self._connection
        before = b"%x\r\n" % sum(map(len, pieces)) if is_chunked else b""
        while pieces:
            while not connection._is_writable and not self._is_aborted:
                await connection._change()
            if self._is_aborted:
                connection.transport.abort()
                raise ConnectionAbortedError
            piece = pieces.popleft()
            connection._write(before + piece + (b"\r\n" if is_chunked and not pieces else b""))
            before = b""
            self._release(len(piece))
            if pieces:
                await self._scheduler.turn(self.peer)

    # The end

    def finish(self, response: Message = None, *, is_large: bool = False) -> None:
        if response is not None:
            self.send(response, is_large=is_large)
        self._end_work(None)

    def fail(self, error: RpcError) -> None:
        self._end_work(error)

    def _end_work(self, error: RpcError | None) -> None:
        if self._is_working:
            self._is_working = False
            self._gateway.call_count -= 1
        self.on_cancel = None
        if self.is_open:
            self._close(error)

    def _close(self, error: RpcError | None) -> None:
        if self.is_open:
            self._gateway.resources.api.handled_counts[self.method.name, error.code if error else Code.OK] += 1
        self.is_open = False
        self._error = error and RpcError(error.code, error.message)  # The traceback of a raised error would refer to this call.
        self._report_room()
        self._connection._notify()

    def abort(self, error: RpcError) -> None:
        """Ends the call at once, and drops the unsent responses. The server is notified later, because it may be the caller."""
        if not self._is_aborted:
            self._is_aborted = True
            self._responses.clear()
            self._close(error)
            self._release(self._unsent_bytes)
            self._end_reservation()
            if self._is_working:
                self._scheduler.add(self._report_cancellation, self.peer)

    def _report_cancellation(self) -> None:
        callback, self.on_cancel = self.on_cancel, None
        if callback is not None:
            callback()
