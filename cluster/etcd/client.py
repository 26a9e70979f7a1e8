"""A small gRPC client for etcd's v3 API, used by `quorate import` and by the chaos workload. It follows gRPC's PROTOCOL-HTTP2.md.

The client never repeats a request that the server may have executed. A call fails in one of three ways: with `NotSent`, with `NoResponse`,
or with a plain `RpcError` that holds the server's status.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from math import ceil
from typing import cast
from urllib.parse import unquote

from google.protobuf.message import DecodeError
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from quorate.cluster.etcd import status
from quorate.cluster.etcd.messages import METHODS, Message, Method, pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.security.tls.contexts import TlsFiles, reason_of
from quorate.cluster.wire import tcp

RESPONSE_BYTES_MAX = 64 * 1_048_576
"""The maximum size of one response. A larger response is refused as soon as its length is known."""
STREAM_WINDOW_BYTES = 4 * 1_048_576
"""How far a server can get ahead of the reader of one stream."""
CONNECTION_WINDOW_BYTES = 1 << 30
"""The flow-control window of a connection. It is so large that only the windows of the streams have an effect."""
PREFIX_BYTES = 5
"""The size of the compression flag and the length that precede each message."""
TIMEOUT_MS_MAX = 99_999_999
"""The largest number that the `grpc-timeout` header can hold."""

Headers = list[tuple[bytes, bytes]]


class NotSent(RpcError):
    """The server did not receive the request, or refused it unread. The request had no effect."""


class NoResponse(RpcError):
    """The request was sent, but no valid response arrived. The request may have taken effect, or may still do so."""


class ResponseTooLarge(NoResponse):
    """The response exceeds RESPONSE_BYTES_MAX."""


def tls_context(files: TlsFiles | None) -> ssl.SSLContext:
    """Returns a context that verifies the server's name and trusts the given CA, or the system's CAs if `files` is None.

    Raises BadRequest if a file is unusable.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # This allows TLS 1.2, which is the newest version that etcd 3.4 has.
    context.set_alpn_protocols(["h2"])
    if files is not None:
        return files.load_into(context)
    context.load_default_certs()
    return context


class EtcdClient:
    """A client of one server. It connects and logs in on first use, and again whenever the connection or the token has become invalid.

    If `requires_leader` is true, a server without a leader refuses calls and ends streams instead of waiting for an election.
    """

    def __init__(
        self, host: str, port: int, *, tls: ssl.SSLContext | None = None, user: str = "", password: str = "", requires_leader: bool = False
    ) -> None:
        self.address = tcp.join_address(host, port)
        self._host, self._port, self._tls = host, port, tls
        self._login = pb.AuthenticateRequest(name=user, password=password) if user else None
        self._token: bytes | None = None
        """None until the client has logged in. It is empty if the server has authentication turned off."""
        self._headers: Headers = [
            (b":method", b"POST"),
            (b":scheme", b"https" if tls else b"http"),
            (b":authority", self.address.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            *([(b"hasleader", b"true")] if requires_leader else []),
        ]
        self._connection: _Connection | None = None
        self._preparing = asyncio.Lock()

    def close(self) -> None:
        """Closes the connection, which fails the calls in progress."""
        if self._connection is not None:
            self._connection.close("the client was closed")

    async def call(self, name: str, request: Message, *, timeout_s: float) -> Message:
        """Calls a unary method, such as "Range", and returns its response. The timeout includes connecting and logging in."""
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        try:
            return await self._unary(await self._prepare(deadline_s), METHODS[name], request, deadline_s)
        except RpcError as error:
            if self._login is None or (error.code, error.message) not in (status.INVALID_TOKEN, status.USER_EMPTY):
                raise
        self._token = None
        return await self._unary(await self._prepare(deadline_s), METHODS[name], request, deadline_s)

    @asynccontextmanager
    async def stream(self, name: str, *, timeout_s: float) -> AsyncIterator[Stream]:
        """Starts a call of a streaming method, and cancels it when the block exits. The timeout applies to connecting and logging in."""
        self._token = None  # A server may report an expired token in the middle of a stream, where the call cannot be repeated.
        connection = await self._prepare(asyncio.get_running_loop().time() + timeout_s)
        with connection.open(METHODS[name], self._headers_of(METHODS[name])) as stream:
            yield stream

    def _headers_of(self, method: Method) -> Headers:
        return [(b":path", method.path), *self._headers, *([(b"token", self._token)] if self._token else [])]

    async def _unary(self, connection: _Connection, method: Method, request: Message, deadline_s: float) -> Message:
        left_ms = min(max(ceil((deadline_s - asyncio.get_running_loop().time()) * 1_000), 1), TIMEOUT_MS_MAX)
        read_count = connection.read_count
        with connection.open(method, [*self._headers_of(method), (b"grpc-timeout", b"%dm" % left_ms)]) as stream:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await stream.send(request, is_last=True)
                    response = await stream.receive()
                    if response is None or await stream.receive() is not None:
                        raise NoResponse(Code.INTERNAL, f"the server did not send exactly one response to {method.name}")
                    return response
            except TimeoutError:
                if connection.read_count == read_count:
                    connection.close("the server is not responding")  # Otherwise a dead connection would be used for many minutes.
                raise NoResponse(Code.DEADLINE_EXCEEDED, "the request timed out") from None

    async def _prepare(self, deadline_s: float) -> _Connection:
        """Returns an open connection, after logging in if necessary."""
        try:
            async with asyncio.timeout_at(deadline_s), self._preparing:
                if self._connection is None or self._connection.closed_because:
                    self._connection = await self._connect()
                if self._login is not None and self._token is None:
                    self._token = await self._log_in(self._connection, deadline_s)
                return self._connection
        except TimeoutError:
            raise NotSent(Code.DEADLINE_EXCEEDED, "timed out while connecting") from None
        except (OSError, UnicodeError) as error:
            raise NotSent(Code.UNAVAILABLE, _describe(error)) from None

    async def _connect(self) -> _Connection:
        connected = await tcp.connect_socket(await tcp.resolve(self._host, self._port))
        transport, connection = await asyncio.get_running_loop().create_connection(
            _Connection, sock=connected, ssl=self._tls, server_hostname=self._host if self._tls else None
        )
        tcp.set_keepalive(transport)
        try:
            await connection.settled.wait()
        except asyncio.CancelledError:
            connection.close("the call was cancelled")
            raise
        if connection.closed_because:
            cause = "may require a client certificate from a CA that it trusts" if self._tls else "may require TLS"
            raise NotSent(Code.UNAVAILABLE, f"{connection.closed_because}; the server {cause}, or this is not its gRPC port")
        return connection

    async def _log_in(self, connection: _Connection, deadline_s: float) -> bytes:
        try:
            token: str = (await self._unary(connection, METHODS["Authenticate"], self._login, deadline_s)).token
        except RpcError as error:
            if (error.code, error.message) == status.AUTH_NOT_ENABLED:
                return b""
            raise NotSent(error.code, error.message) from None
        return token.encode()


def _describe(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"the TLS handshake failed: {reason_of(error)}"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return reason_of(error) if isinstance(error, OSError) else str(error)


class Stream:
    """One call. At most one task may send, and at most one may receive. Cancelling `receive` loses no response."""

    def __init__(self, connection: _Connection, id: int, method: Method) -> None:
        self._connection = connection
        self._id = id
        self._method = method
        self._received = bytearray()
        self.unacknowledged_bytes = 0
        self._end: RpcError | None = None
        """The status of the call once it has ended, which may be OK."""
        self._readable = asyncio.Event()
        self.writable = asyncio.Event()

    async def send(self, request: Message, *, is_last: bool = False) -> None:
        """Sends a request, and waits while flow control holds it back. If the call has ended, `receive` reports the reason."""
        body = request.SerializeToString()
        rest = memoryview(b"\0" + len(body).to_bytes(4, "big") + body)
        while self._end is None:
            rest = rest[self._connection.send(self._id, rest, is_last=is_last) :]
            if not rest:
                return
            self.writable.clear()
            await self.writable.wait()

    async def receive(self) -> Message:
        """Returns the next response, or None if the call has ended successfully. Raises RpcError if the call has failed."""
        while (response := self._take()) is None:
            if self._end is not None:
                if self._end.code is not Code.OK:
                    raise self._end
                if self._received:
                    raise NoResponse(Code.INTERNAL, "the call ended in the middle of a response")
                return None
            self._connection.acknowledge(self._id, self)
            self._readable.clear()
            await self._readable.wait()
        return response

    def _take(self) -> Message:
        received = self._received
        if len(received) < PREFIX_BYTES:
            return None
        size = int.from_bytes(received[1:PREFIX_BYTES], "big")
        if received[0]:
            raise NoResponse(Code.INTERNAL, "the response is compressed, although the client offered no compression")
        if size > RESPONSE_BYTES_MAX:
            raise ResponseTooLarge(Code.RESOURCE_EXHAUSTED, f"a response must be at most {RESPONSE_BYTES_MAX} bytes, got {size} bytes")
        if len(received) < PREFIX_BYTES + size:
            return None
        body = bytes(memoryview(received)[PREFIX_BYTES : PREFIX_BYTES + size])
        del received[: PREFIX_BYTES + size]
        try:
            return self._method.response.FromString(body)
        except DecodeError:
            raise NoResponse(Code.INTERNAL, f"the response to {self._method.name} is malformed") from None

    def on_event(self, event: events.Event) -> None:
        match event:
            case events.DataReceived():
                self.unacknowledged_bytes += event.flow_controlled_length
                if self._end is None:
                    self._received += event.data
                    self._readable.set()
            case events.ResponseReceived() | events.TrailersReceived():
                self._on_headers(dict(event.headers), is_first=isinstance(event, events.ResponseReceived))
            case events.StreamEnded():
                self.end(NoResponse(Code.INTERNAL, "the call ended without a status"))
            case events.StreamReset() if event.error_code == ErrorCodes.REFUSED_STREAM:
                self.end(NotSent(Code.UNAVAILABLE, "the server refused the call"))
            case events.StreamReset():
                self.end(NoResponse(Code.UNAVAILABLE, f"the server reset the call with HTTP/2 error {int(event.error_code)}"))

    def _on_headers(self, headers: dict[bytes, bytes], *, is_first: bool) -> None:
        if b"grpc-status" in headers:
            code = next((code for code in Code if b"%d" % code == headers[b"grpc-status"]), Code.UNKNOWN)
            self.end(RpcError(code, unquote(headers.get(b"grpc-message", b"").decode(errors="replace"))))
        elif is_first and not headers.get(b"content-type", b"").startswith(b"application/grpc"):
            http_status = headers.get(b":status", b"").decode(errors="replace")
            self.end(NoResponse(Code.UNKNOWN, f"the server does not speak gRPC: it responded with HTTP status {http_status:.10}"))

    def end(self, outcome: RpcError) -> None:
        """Records how the call ended. Only the first outcome counts."""
        self._end = self._end or outcome
        self._readable.set()
        self.writable.set()


class _Connection(asyncio.Protocol):
    """One HTTP/2 connection and its open streams."""

    def __init__(self) -> None:
        self._http = H2Connection(H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False))
        self._streams: dict[int, Stream] = {}
        self._transport: asyncio.Transport
        self.settled = asyncio.Event()
        """Set when the server's settings have arrived or the connection has closed."""
        self.closed_because = ""
        self.read_count = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._http.initiate_connection()
        self._http.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES, SettingCodes.ENABLE_PUSH: 0})
        self._http.increment_flow_control_window(CONNECTION_WINDOW_BYTES)
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.close("the server closed the connection" if error is None else _describe(error))

    def data_received(self, data: bytes) -> None:
        if self.closed_because:
            return
        self.read_count += 1
        try:
            received = self._http.receive_data(data)
        except H2Error:
            self.close("the server's response is not valid HTTP/2")
            return
        for event in received:
            if isinstance(event, events.ConnectionTerminated):
                self._on_goaway(event.last_stream_id or 0)
            elif isinstance(event, events.RemoteSettingsChanged | events.WindowUpdated):
                self.settled.set()
                for each in self._streams.values():
                    each.writable.set()
            elif (stream := self._streams.get(getattr(event, "stream_id", 0))) is not None:
                stream.on_event(event)
        self._flush()

    def _on_goaway(self, last_stream_id: int) -> None:
        reason = "the server is closing the connection"
        for id, stream in self._streams.items():
            if id > last_stream_id:  # RFC 9113, section 6.8: the server has not processed these streams and never will.
                stream.end(NotSent(Code.UNAVAILABLE, reason))
        self.close(reason)  # h2 accepts no frame after a GOAWAY.

    def close(self, reason: str) -> None:
        if self.closed_because:
            return
        self.closed_because = reason
        self.settled.set()
        self._transport.abort()
        for stream in self._streams.values():
            stream.end(NoResponse(Code.UNAVAILABLE, reason))

    @contextmanager
    def open(self, method: Method, headers: Headers) -> Iterator[Stream]:
        """Yields a new stream. When the block exits, the stream is reset unless both sides have ended it."""
        if self.closed_because:
            raise NotSent(Code.UNAVAILABLE, self.closed_because)
        try:
            id = self._http.get_next_available_stream_id()
            self._http.send_headers(id, headers)
        except H2Error as error:
            raise NotSent(Code.UNAVAILABLE, f"cannot start another call on this connection: {error}") from None
        stream = self._streams[id] = Stream(self, id, method)
        try:
            yield stream
        finally:
            del self._streams[id]
            stream.end(NoResponse(Code.CANCELLED, "the call was cancelled"))
            with suppress(H2Error):
                self._http.reset_stream(id, ErrorCodes.CANCEL)
            self.acknowledge(id, stream)

    def send(self, id: int, data: memoryview, *, is_last: bool) -> int:
        """Sends as much of `data` as flow control allows, and returns the number of bytes sent."""
        sent = 0
        while (size := min(len(data) - sent, self._http.local_flow_control_window(id), self._http.max_outbound_frame_size)) > 0:
            self._http.send_data(id, bytes(data[sent : sent + size]), end_stream=is_last and sent + size == len(data))
            sent += size
        self._flush()
        return sent

    def acknowledge(self, id: int, stream: Stream) -> None:
        """Allows the server to replace the data that the stream has received."""
        if stream.unacknowledged_bytes and not self.closed_because:
            self._http.acknowledge_received_data(stream.unacknowledged_bytes, id)
            stream.unacknowledged_bytes = 0
        self._flush()

    def _flush(self) -> None:
        if (data := self._http.data_to_send()) and not self._transport.is_closing():
            self._transport.write(data)
