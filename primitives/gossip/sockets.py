"""The gossip transport: UDP datagrams, and length-prefixed frames of any size over TCP.

Sending never blocks and delivery is not guaranteed; the protocol detects lost messages. A response is sent on the connection on which the
request arrived. A connection that is idle for IDLE_S is closed, so a peer that sends half a frame cannot hold resources for long.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from errno import EACCES, EADDRINUSE
from typing import Protocol, cast

from quorate.cluster.wire.tcp import connect, hosts_to_listen_on, join_address, resolve, split_address
from quorate.platforms import ignore_undeliverable_datagrams
from quorate.primitives.gossip.format import is_reachable
from quorate.primitives.threads import ForkSafeRandom
from quorate.protocols.gossip.node import JOIN_COUNT_MAX
from quorate.tasks import BackgroundTasks

FRAME_BYTES_MAX = 16 << 20
"""The maximum size of a frame. Even a full member list or a `Delta` message with shared data is far smaller."""
LENGTH_BYTES = 4
IDLE_S = 5.0
"""The idle timeout of a connection. It is longer than a normal request-response exchange."""
CONNECT_S = 3.0
FLUSH_S = 1.0
"""The time allowed on shutdown for sending buffered data."""
STREAMS_MAX = 500
"""The maximum number of connections. Further connections are closed immediately. Each connection can buffer one frame."""
FRAMES_WAITING_MAX = 10
"""The maximum number of frames that are queued for one peer while the connection to it is being established."""
PORTS_TRIED = 20
"""The number of ports to try, because a port that is free for TCP may be in use for UDP, or reserved by Windows (EACCES)."""

Receive = Callable[[str, bytes, bool], None]
"""The callback for incoming data. It takes the sender's address, the data, and whether the data arrived on a stream."""


def frame(data: bytes) -> bytes:
    """Returns the data with its length prefix, as it is sent on a stream."""
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


class Network(Protocol):
    """The transport through which a Gossip reaches other members."""

    async def open(self, address: str, receive: Receive) -> str:
        """Starts listening, and passes all incoming data to `receive`. Returns the address, with the actual port if port 0 was given."""

    def send(self, to: str, data: bytes, *, is_stream: bool) -> None: ...

    async def close(self) -> None: ...


class Sockets:
    """A UDP socket and a TCP listener on the same address."""

    def __init__(self) -> None:
        self._receive: Receive = lambda sender, data, is_stream: None
        self._server: asyncio.Server | None = None
        self._datagrams: asyncio.DatagramTransport | None = None
        self._streams: dict[str, Stream] = {}
        """The open connections, by the peer's address."""
        self._waiting: dict[str, list[bytes]] = {}
        """The frames that are queued for peers whose connections are being established."""
        self._dialling = BackgroundTasks()

    async def open(self, address: str, receive: Receive) -> str:
        self._receive = receive
        host, wanted_port = split_address(address)
        loop = asyncio.get_running_loop()
        for tried in range(PORTS_TRIED):
            self._server = await loop.create_server(lambda: Stream(self), host, wanted_port)
            port = self._server.sockets[0].getsockname()[1]
            try:
                transport, _ = await loop.create_datagram_endpoint(lambda: Datagrams(self), local_addr=(host, port))
            except OSError as error:
                self._server.close()
                if wanted_port or error.errno not in (EADDRINUSE, EACCES) or tried == PORTS_TRIED - 1:
                    raise
                continue
            ignore_undeliverable_datagrams(transport)
            self._datagrams = transport
            return join_address(host, port)
        raise AssertionError("unreachable: the last attempt to bind a port must return or raise")

    def send(self, to: str, data: bytes, *, is_stream: bool) -> None:
        if not is_stream:
            if self._datagrams is not None:
                # The datagram is treated as lost. The standard asyncio event loop calls `error_received` instead of raising.
                with suppress(OSError, ValueError):
                    self._datagrams.sendto(data, split_address(to))
        else:
            self._send_frame(to, data, self._dial if is_reachable(to) else self._send_by_name)

    def _send_frame(self, to: str, data: bytes, deliver: Callable[[str], Coroutine[object, object, None]]) -> None:
        if to in self._streams:
            self._streams[to].write(data)
        elif to in self._waiting:
            if len(self._waiting[to]) < FRAMES_WAITING_MAX:
                self._waiting[to].append(data)
        else:
            self._waiting[to] = [data]
            self._dialling.start(deliver(to))

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        if self._datagrams is not None:
            self._datagrams.close()
        await self._dialling.close()
        streams = list(self._streams.values())
        for stream in streams:
            stream.finish()
        if streams:
            await asyncio.wait([stream.closed for stream in streams], timeout=FLUSH_S)
        for stream in streams:
            stream.close()

    async def _send_by_name(self, to: str) -> None:
        """Sends to several addresses of a name, because resolvers list this host's own address first."""
        try:
            name, port = split_address(to)
            hosts = await hosts_to_listen_on(name)
        except OSError, ValueError:
            return  # A service's name may not exist before its first member is ready.
        finally:
            frames = self._waiting.pop(to)
        for host in ForkSafeRandom().sample(hosts, min(len(hosts), JOIN_COUNT_MAX)):
            for data in frames:
                self._send_frame(join_address(host, port), data, self._dial)

    async def _dial(self, to: str) -> None:
        try:
            async with asyncio.timeout(CONNECT_S):
                host, port = split_address(to)
                _, stream = await connect(lambda: Stream(self, to), await resolve(host, port))
            for data in self._waiting[to]:
                stream.write(data)
        except OSError, ValueError:
            pass  # The peer is down or has not started yet.
        finally:
            del self._waiting[to]

    def on_datagram(self, sender: str, data: bytes) -> None:
        self._receive(sender, data, False)

    def on_frame(self, stream: Stream, data: bytes) -> None:
        self._receive(stream.peer, data, True)

    def on_open(self, stream: Stream) -> bool:
        """Registers a new connection. Returns False if the connection limit is reached."""
        if len(self._streams) >= STREAMS_MAX:
            return False
        self._streams[stream.peer] = stream
        return True

    def on_closed(self, stream: Stream) -> None:
        if self._streams.get(stream.peer) is stream:
            del self._streams[stream.peer]


class Datagrams(asyncio.DatagramProtocol):
    def __init__(self, sockets: Sockets) -> None:
        self._sockets = sockets

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._sockets.on_datagram(join_address(addr[0], addr[1]), data)

    def error_received(self, exc: Exception) -> None:
        """Ignores the error, because a datagram that could not be sent is treated as lost."""


class Stream(asyncio.Protocol):
    """One TCP connection. `peer` is the dialed address of an outgoing connection, or the source address of an accepted one."""

    def __init__(self, sockets: Sockets, peer: str = "") -> None:
        self.peer = peer
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sockets = sockets
        self._transport: asyncio.Transport | None = None
        self._idle: asyncio.TimerHandle | None = None
        self._buffer = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not self.peer:
            at = transport.get_extra_info("peername")
            self.peer = join_address(at[0], at[1]) if at else "unknown"
        if self._sockets.on_open(self):
            self._wait()
        else:
            self.close()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= LENGTH_BYTES:
            end = LENGTH_BYTES + int.from_bytes(self._buffer[:LENGTH_BYTES], "big")
            if end > FRAME_BYTES_MAX:
                self._sockets.on_frame(self, b"")  # The empty frame is counted as malformed.
                self.close()
                return
            if len(self._buffer) < end:
                return
            frame = bytes(self._buffer[LENGTH_BYTES:end])
            del self._buffer[:end]
            self._wait()
            self._sockets.on_frame(self, frame)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._idle is not None:
            self._idle.cancel()
        self._sockets.on_closed(self)
        if not self.closed.done():
            self.closed.set_result(None)

    def write(self, data: bytes) -> None:
        if self._transport is not None and self._transport.get_write_buffer_size() <= FRAME_BYTES_MAX:
            self._transport.write(frame(data))

    def finish(self) -> None:
        """Closes the connection once all buffered data has been sent."""
        if self._transport is not None:
            self._transport.close()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _wait(self) -> None:
        """Restarts the idle timer for the next frame."""
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(IDLE_S, self.close)
