"""An etcd port whose calls a test answers itself, and clients that can send any frame or byte to it."""

import asyncio
import json
import socket
import struct
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from urllib.parse import unquote

import hpack
import pytest
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, PingFrame, RstStreamFrame, SettingsFrame, WindowUpdateFrame

from quorate.clock import ManualClock
from quorate.cluster.etcd.calls import EtcdCall, Page
from quorate.cluster.etcd.messages import METHODS, Message, pb
from quorate.cluster.etcd.transport.port import EtcdPort
from quorate.cluster.scheduler import Scheduler
from quorate.cluster.wire.budgets import Budgets
from tests.support.waiting import PATIENCE_S, until

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES, WINDOW_BYTES, WINDOW_BYTES_MAX = 16_384, 65_535, 2**31 - 1
SOCKET_BUFFER_BYTES = 32_768
"""Small socket buffers let a client that does not read block the server soon."""
HELD = b"held"
"""The calls with this key are left to the test."""


class Served:
    """A port and its `Api`. Put, Range and LeaseKeepAlive are answered at once. Any other call is only appended to `calls`."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.budgets = Budgets(Scheduler())
        self.port = EtcdPort(self, self.budgets, is_known_host=lambda host, transport: host.startswith("127.0.0.1"), timing=self.clock)
        self.address = ""
        self.handled_counts = defaultdict(int)
        self.calls: list[EtcdCall] = []
        self.requests: list[Message] = []
        self.cancelled_count = 0
        self.closers: list[Callable[[], None]] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def page(self, path: str, query: Mapping[str, list[str]]) -> Page | None:
        return Page(200, json.dumps(query).encode()) if path in ("/version", "/health") else None

    def serve(self, call: EtcdCall, request: Message) -> None:
        if call.method.name == "Put" and request.key != HELD:
            call.finish(pb.PutResponse(prev_kv={"key": request.key, "value": request.value}))
        elif call.method.name == "Range" and request.key != HELD:
            call.finish(pb.RangeResponse(kvs=[{"key": request.key}] * (request.limit % 2_000), count=request.limit), is_large=True)
        elif call.method.name == "LeaseKeepAlive":
            self._tasks.add(task := asyncio.create_task(self._echo(call)))
            task.add_done_callback(self._tasks.discard)
        else:
            call.on_cancel = self._count_cancellation
            self.calls.append(call)
            self.requests.append(request)

    def _count_cancellation(self) -> None:
        self.cancelled_count += 1

    async def _echo(self, call: EtcdCall) -> None:
        while requests := await call.receive():
            for request in requests:
                call.send(pb.LeaseKeepAliveResponse(ID=request.ID))
        call.finish()

    async def next_call(self) -> EtcdCall:
        await until(lambda: self.calls, "a call arrives")
        self.requests.pop(0)
        return self.calls.pop(0)

    def finish_all(self) -> None:
        self.requests.clear()
        while self.calls:
            self.calls.pop().finish()

    @property
    def received_bytes(self) -> int:
        return self.budgets.received.used_bytes + self.budgets.uploads.used_bytes

    @property
    def unsent_bytes(self) -> int:
        return self.budgets.unsent.used_bytes

    async def pass_time(self, seconds: float) -> None:
        """Advances the port's clock, and lets the port act on its timers."""
        self.clock.advance(seconds)
        for _ in range(3):
            for peer in [None, *self.port._peers]:
                await self.budgets.scheduler.turn(peer)

    async def grpc(self, window_bytes: int = WINDOW_BYTES_MAX) -> RawGrpc:
        client = await RawGrpc.connect(self.address, window_bytes)
        self.closers.append(client.close)
        return client

    async def http(self) -> RawHttp:
        client = RawHttp(*await open_connection(self.address))
        self.closers.append(client.close)
        return client


@asynccontextmanager
async def serving() -> AsyncIterator[Served]:
    """Yields a port. At the end, it checks that no callback has failed and that the port has released all of its memory."""
    loop, served, failures = asyncio.get_running_loop(), Served(), []
    loop.set_exception_handler(lambda _, context: failures.append(context))
    listening = socket.create_server(("127.0.0.1", 0))
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    served.address = f"127.0.0.1:{listening.getsockname()[1]}"
    server = await loop.create_server(served.port.make_protocol, sock=listening)
    try:
        yield served
    finally:
        server.close()
        while served.closers:
            served.closers.pop()()
        async with asyncio.timeout(PATIENCE_S):
            await served.port.close()
    assert [] == failures
    assert (0, 0) == (served.received_bytes, served.unsent_bytes)


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    async with serving() as made:
        yield made


async def open_connection(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = address.rsplit(":", 1)
    connection = socket.socket(proto=socket.IPPROTO_TCP)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
    connection.setblocking(False)
    await asyncio.get_running_loop().sock_connect(connection, (host, int(port)))
    return await asyncio.open_connection(sock=connection)


def framed(message: Message | bytes, flag: int = 0) -> bytes:
    """Returns a message with gRPC's prefix."""
    data = message if isinstance(message, bytes) else message.SerializeToString()
    return struct.pack(">BI", flag, len(data)) + data


def raw_frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream_id) + payload


def request_headers(method: str, **more: str) -> list[tuple[str, str]]:
    """Returns the headers of a call. `method` is a name or a path. An underscore in the name of a further header stands for a hyphen."""
    path = METHODS[method].path.decode() if method in METHODS else method
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "node", "content-type": "application/grpc"}
    return list((fields | {name.replace("_", "-"): value for name, value in more.items()}).items())


@dataclass
class Stream:
    """What a client has received on one stream."""

    headers: dict[str, str] = field(default_factory=dict)
    data: bytearray = field(default_factory=bytearray)
    reset: int | None = None
    window_bytes: int = WINDOW_BYTES
    """The number of bytes that the client may still send."""

    @property
    def has_ended(self) -> bool:
        return "grpc-status" in self.headers or self.reset is not None

    @property
    def status(self) -> tuple[int, str]:
        return int(self.headers["grpc-status"]), unquote(self.headers.get("grpc-message", ""))

    def messages(self, kind: type[Message]) -> list[Message]:
        found, start = [], 0
        while start < len(self.data):
            end = start + 5 + int.from_bytes(self.data[start + 1 : start + 5])
            found.append(kind.FromString(bytes(self.data[start + 5 : end])))
            start = end
        return found


class RawGrpc:
    """A gRPC client that obeys no rule unless the test does. It reads only while the test waits for something."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self.encoder.header_table_size = 0
        self.streams: dict[int, Stream] = defaultdict(Stream)
        self.settings: dict[int, int] = {}
        self.goaway: GoAwayFrame | None = None
        self.pong_count = 0
        self._ping_count = 0
        self._last_stream_id = -1
        self.is_closed = False

    @classmethod
    async def connect(cls, address: str, window_bytes: int = WINDOW_BYTES_MAX) -> RawGrpc:
        """Connects with the given window for each stream, and with the largest window for the connection unless that is the default."""
        client = cls(*await open_connection(address))
        client.send(PREFACE, SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: window_bytes}))
        if window_bytes != WINDOW_BYTES:
            client.send(WindowUpdateFrame(0, WINDOW_BYTES_MAX - WINDOW_BYTES))
        await client.sync()
        return client

    def close(self) -> None:
        self._writer.transport.abort()

    def send(self, *frames: Frame | bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(b"".join(frame if isinstance(frame, bytes) else frame.serialize() for frame in frames))

    async def drain(self) -> None:
        await self._writer.drain()

    def new_stream_id(self) -> int:
        self._last_stream_id += 2
        return self._last_stream_id

    def open(self, method: str, **headers: str) -> int:
        self.send(
            HeadersFrame(stream_id := self.new_stream_id(), self.encoder.encode(request_headers(method, **headers)), flags=["END_HEADERS"])
        )
        return stream_id

    def start(self, method: str, request: Message | bytes, **headers: str) -> int:
        """Sends a whole request that fits into one frame. Bytes are sent as they are."""
        stream_id = self.open(method, **headers)
        self.send(DataFrame(stream_id, request if isinstance(request, bytes) else framed(request), flags=["END_STREAM"]))
        return stream_id

    async def call(self, method: str, request: Message | bytes, **headers: str) -> Stream:
        stream_id = self.open(method, **headers)
        await self.upload(stream_id, request if isinstance(request, bytes) else framed(request), ends=True)
        return await self.end_of(stream_id)

    async def upload(self, stream_id: int, data: bytes, *, ends: bool = False) -> None:
        """Sends data within the stream's window, unless the server ends the stream first."""
        stream, start = self.streams[stream_id], 0
        while start < len(data) and not stream.has_ended:
            part = data[start : start + min(FRAME_BYTES, stream.window_bytes)]
            start, stream.window_bytes = start + len(part), stream.window_bytes - len(part)
            if part:
                self.send(DataFrame(stream_id, part))
            if start < len(data):
                await self.read_until(lambda: stream.window_bytes or stream.has_ended)
        if ends:
            self.send(DataFrame(stream_id, flags=["END_STREAM"]))

    async def end_of(self, stream_id: int) -> Stream:
        await self.read_until(lambda: self.streams[stream_id].has_ended)
        return self.streams[stream_id]

    async def sync(self) -> None:
        """Waits until the server has handled all frames that were sent before, and has written what they caused."""
        for _ in range(2):
            self._ping_count += 1
            self.send(PingFrame(opaque_data=b"sync...."))
            await self.read_until(lambda: self.pong_count >= self._ping_count)

    async def closing_code(self) -> int | None:
        """Waits until the server closes the connection, and returns the error code of its GOAWAY, if one arrived."""
        await self.read_until(lambda: self.is_closed)
        return self.goaway and self.goaway.error_code

    async def read_until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                if self.is_closed:
                    raise ConnectionError(f"the server closed the connection: {self.goaway}")
                try:
                    frame, size_bytes = Frame.parse_frame_header(memoryview(await self._reader.readexactly(9)))
                    assert size_bytes <= FRAME_BYTES
                    frame.parse_body(memoryview(await self._reader.readexactly(size_bytes)))
                except asyncio.IncompleteReadError, ConnectionError:
                    self.is_closed = True
                else:
                    self._on_frame(frame)

    def _on_frame(self, frame: Frame) -> None:
        match frame:
            case HeadersFrame():
                self.streams[frame.stream_id].headers.update(self._decoder.decode(frame.data))
            case DataFrame():
                self.streams[frame.stream_id].data += frame.data
            case RstStreamFrame() if self.streams[frame.stream_id].reset is None:
                self.streams[frame.stream_id].reset = frame.error_code
            case WindowUpdateFrame():
                self.streams[frame.stream_id].window_bytes += frame.window_increment
            case SettingsFrame():
                self.settings |= frame.settings
            case PingFrame():
                self.pong_count += frame.opaque_data == b"sync...."
            case GoAwayFrame():
                self.goaway = frame


class RawHttp:
    """An HTTP/1.1 client that shows the chunks of a response, and can leave its request open."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.headers: dict[str, str] = {}

    def close(self) -> None:
        self._writer.transport.abort()

    def send(self, data: bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(data)

    def start(self, path: str, body: object = None, *, verb: str = "POST", **headers: object) -> None:
        """Sends a request. Without `body`, the request is chunked and stays open. Anything but bytes is sent as JSON."""
        data = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        fields = {"Host": "127.0.0.1"} | ({"Transfer_Encoding": "chunked"} if body is None else {"Content_Length": len(data)}) | headers
        head = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in fields.items())
        self.send(f"{verb} {path} HTTP/1.1\r\n{head}\r\n".encode() + data)

    def send_chunk(self, data: bytes) -> None:
        self.send(b"%x\r\n%b\r\n" % (len(data), data))

    async def status(self) -> int:
        """Reads the head of a response into `headers`, and returns its status."""
        first, *lines = (await asyncio.wait_for(self._reader.readuntil(b"\r\n\r\n"), PATIENCE_S)).decode().strip().split("\r\n")
        self.headers = dict(line.split(": ", 1) for line in lines)
        return int(first.split()[1])

    async def chunk(self):
        """Returns the JSON value of the next chunk, which must be one line, or None at the end of the response."""
        async with asyncio.timeout(PATIENCE_S):
            data = (await self._reader.readexactly(int(await self._reader.readline(), 16) + 2))[:-2]
        assert not data or data.index(b"\n") == len(data) - 1
        return json.loads(data) if data else None

    async def response(self):
        """Returns the status and the JSON body of a response that is not chunked."""
        status = await self.status()
        return status, json.loads(await asyncio.wait_for(self._reader.readexactly(int(self.headers["Content-Length"])), PATIENCE_S))

    async def call(self, path: str, body: object, **options: object):
        self.start(path, body, **options)
        return await self.response()

    async def rest(self) -> bytes:
        """Returns what arrives until the server closes the connection."""
        with suppress(ConnectionError):
            return await asyncio.wait_for(self._reader.read(), PATIENCE_S)
        return b""
