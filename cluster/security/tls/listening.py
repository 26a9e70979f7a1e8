"""A TLS listener. It accepts a connection, peeks at the first byte, and performs the handshake with the current SSL context.

Only a few handshakes run at a time. Each handshake blocks the event loop for a few milliseconds, so many clients reconnecting after a
failover could otherwise delay heartbeats for longer than the election timeout. A handshake with a slow client releases its concurrency slot
to the next connection. Only a few of these slow handshakes can read from their sockets at a time. This spreads out the work if many slow
clients respond at once. Each port has its own limit, so peers never wait behind clients.
"""

import asyncio
import select
import socket
import ssl
import struct
import sys
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

from quorate.cluster.security.tls.connecting import VerifyingProtocol
from quorate.cluster.security.tls.contexts import reason_of
from quorate.cluster.wire.stream import TLS_RECORD
from quorate.tasks import BackgroundTasks

HANDSHAKES_MAX = 4
"""The maximum number of concurrent handshakes per port. Handshakes with slow clients stop counting towards this limit. The same number also
limits how many slow handshakes can read from their sockets at once.
"""
SLOT_S_MAX = 0.05
"""How long a handshake counts towards the limit on concurrent handshakes. A handshake that takes longer is waiting for the network, so the
next handshake is started. This prevents silent clients from blocking other clients.
"""
TURN_S = 0.001
"""How long a slow handshake is allowed to read from its socket before it is paused again. This is the shortest sleep that still lets the
event loop poll its sockets.
"""
PAUSE_LOW_WATER_BYTES = 32_768
"""The SO_RCVLOWAT value that is used to pause a handshake. It is larger than the data that a client sends in a handshake, but small enough
that the kernel does not enlarge the receive buffer.
"""
HANDSHAKE_TIMEOUT_S = 2.0
"""The timeout for receiving the first byte of a connection. The same timeout then applies separately to the handshake."""
SO_ATTACH_FILTER = 26
"""This socket option of Linux has no constant in Python."""
BACKLOG = 1_024
"""The size of the listen backlog. Connections in the backlog use no file descriptors in this process. If the backlog overflows, clients
retry a second later.
"""
ACCEPT_RETRY_S = 0.1
"""The delay after `accept` fails, which happens when file descriptors or memory run out."""


class Port(NamedTuple):
    """The protocol and the admission rules of a listening port."""

    make_protocol: Callable[[], asyncio.BaseProtocol]
    refusal: Callable[[int], str]
    """A function that takes the file descriptor of a new connection. It returns the reason for rejecting the connection, or an empty string
    to accept it.
    """
    plaintext_response: bytes | None = None
    """The response to a plaintext client when TLS is required. If it is None, plaintext clients are served normally."""
    needs_certificate: bool = False
    name: str = ""
    """For the port of a service, the name under which `NodeTls` keeps its contexts."""
    alpn: Sequence[str] = ()
    """For the port of a service, the protocols to offer by ALPN."""
    allows_tls_1_2: bool = False


def ignore_connection_requests(listening: socket.socket) -> bool:
    """Makes a listening socket drop SYN packets, and returns False if the system cannot. Their retransmissions will be refused.

    Closing the socket resets each connection whose TCP handshake is under way, although its client may already have sent a request.
    """
    if sys.platform == "linux":
        # This classic BPF program loads the TCP flags, tests SYN, and returns the number of bytes to keep. See socket(7).
        instructions = (0x30, 0, 0, 13), (0x45, 0, 1, 0x02), (0x06, 0, 0, 0), (0x06, 0, 0, 0xFFFFFFFF)
        program = array("B", b"".join(struct.pack("HBBI", *each) for each in instructions))
        with suppress(OSError):
            listening.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(instructions), program.buffer_info()[0]))
            return True
    return False


def close_after_backlog(sockets: Sequence[socket.socket]) -> list[tuple[socket.socket, str]]:
    """Closes listening sockets, and returns the connections that were queued, with their hosts. The kernel would otherwise reset them."""
    queued = []
    for listening in sockets:
        with listening, suppress(OSError):
            listening.setblocking(False)
            for _ in range(BACKLOG):
                accepted, address = listening.accept()
                accepted.setblocking(False)
                queued.append((accepted, address[0]))
    return queued


class TlsListener:
    """Takes ownership of bound sockets and listens on them.

    `on_connected` is called after a handshake, before any data is read, and can reject the connection by raising Untrusted. `on_failed`
    receives the client's host and the reason for the failure.
    """

    def __init__(
        self,
        port: Port,
        sockets: Sequence[socket.socket],
        *,
        context: Callable[[], ssl.SSLContext],
        on_connected: Callable[[asyncio.Transport], None],
        on_failed: Callable[[str, str], None],
    ) -> None:
        self._port = port
        self._context = context
        self._on_connected = on_connected
        self._on_failed = on_failed
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(HANDSHAKES_MAX)
        self._turns = asyncio.Semaphore(HANDSHAKES_MAX)
        self._tasks = BackgroundTasks()
        self.sockets = sockets
        for listening in self.sockets:
            listening.setblocking(False)
            listening.listen(BACKLOG)
        self._accepting = [self._tasks.start(self._accept(listening)) for listening in self.sockets]

    @property
    def pending_count(self) -> int:
        """The number of connections that have been accepted but are not being served yet."""
        return len(self._tasks.running) - sum(task in self._tasks.running for task in self._accepting)

    async def stop_accepting(self) -> None:
        """Stops listening, but completes the handshakes of the connections that are already established."""
        copies = [each.dup() for each in self.sockets]
        for task in self._accepting:
            task.cancel()
        await asyncio.wait(self._accepting)
        for accepted, host in close_after_backlog(copies):
            self._tasks.start(self._serve(accepted, host))

    def close(self) -> None:
        """Stops listening, and frees the address at once. Established connections stay open."""
        for task in self._tasks.running:
            task.cancel()
        for listening in self.sockets:
            self._unwatch(listening)
            listening.close()

    async def _accept(self, listening: socket.socket) -> None:
        with listening:
            while True:
                try:
                    await self._readable(listening)  # `sock_accept` would drop a connection if it were cancelled at the wrong moment.
                    accepted, address = listening.accept()
                    accepted.setblocking(False)
                except BlockingIOError:
                    continue
                except OSError:
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                if self._port.refusal(accepted.fileno()):
                    accepted.close()
                else:
                    self._tasks.start(self._serve(accepted, address[0]))

    async def _serve(self, accepted: socket.socket, host: str) -> None:
        with accepted:  # Any code that takes over the socket detaches it first.
            try:
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                first = await self._first_byte(accepted)
                if first == TLS_RECORD[:1]:
                    await self._handshake(accepted)
                elif first:  # A connection that closes without sending data is a port probe.
                    await self._serve_plain(accepted, host)
            except TimeoutError:
                self._on_failed(host, f"timed out after {HANDSHAKE_TIMEOUT_S:g} s")
            except ConnectionResetError, BrokenPipeError:
                pass  # A CLI command that gets its response from another node exits in the middle of its other handshakes.
            except OSError as error:
                self._on_failed(host, reason_of(error))

    async def _first_byte(self, accepted: socket.socket) -> bytes:
        """Returns the first byte without removing it from the socket."""
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await self._readable(accepted)
        return accepted.recv(1, socket.MSG_PEEK)

    async def _readable(self, watched: socket.socket) -> None:
        is_readable = asyncio.Event()
        self._loop.add_reader(watched.fileno(), is_readable.set)
        try:
            await is_readable.wait()
        finally:
            self._unwatch(watched)

    def _unwatch(self, watched: socket.socket) -> None:
        if watched.fileno() >= 0:
            self._loop.remove_reader(watched.fileno())

    async def _handshake(self, accepted: socket.socket) -> None:
        await self._slots.acquire()
        if _has_disconnected(accepted):
            self._slots.release()
            # Skip clients that have disconnected. In a long queue, handshakes with them would make the remaining clients time out too.
            return
        taken = _detached(accepted)
        slot: asyncio.Future[None] = self._loop.create_future()
        slot.add_done_callback(lambda _: self._slots.release())
        pacing = self._loop.create_task(self._pace(taken, slot))
        checking = VerifyingProtocol(self._on_connected, self._port.make_protocol)
        try:
            await self._loop.connect_accepted_socket(
                lambda: checking,
                taken,
                ssl=self._context(),
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
                ssl_shutdown_timeout=HANDSHAKE_TIMEOUT_S,
            )
        finally:
            pacing.cancel()
            slot.cancel()
            _set_low_water_mark(taken, 1)
        checking.result()

    async def _pace(self, handshaking: socket.socket, slot: asyncio.Future[None]) -> None:
        """Stops counting a slow handshake towards the concurrency limit, and then allows the handshake to read only during short, periodic
        intervals. This task is cancelled when the handshake ends.
        """
        await asyncio.sleep(SLOT_S_MAX)
        slot.cancel()
        while True:
            _set_low_water_mark(handshaking, PAUSE_LOW_WATER_BYTES)
            await asyncio.sleep(SLOT_S_MAX)
            async with self._turns:
                _set_low_water_mark(handshaking, 1)
                await asyncio.sleep(TURN_S)

    async def _serve_plain(self, accepted: socket.socket, host: str) -> None:
        response = self._port.plaintext_response
        if response is None:
            await self._loop.connect_accepted_socket(self._port.make_protocol, _detached(accepted))
        else:
            self._on_failed(host, "the client is not using TLS")
            await self._loop.connect_accepted_socket(lambda: _FixedResponse(response), _detached(accepted))


class _FixedResponse(asyncio.Protocol):
    """Sends a fixed response after reading the request. The request must be read first, because closing a socket with unread data resets
    the connection and discards the response.
    """

    def __init__(self, response: bytes) -> None:
        self._response = response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._response)
        self._transport.close()


def _set_low_water_mark(connection: socket.socket, byte_count: int) -> None:
    """Makes the socket readable only once `byte_count` bytes have arrived. This is used to pause reading during a handshake, when no
    transport exists yet.
    """
    with suppress(OSError):  # The socket is already closed.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, byte_count)


def _has_disconnected(accepted: socket.socket) -> bool:
    """Returns True if the client has closed its end. Only Linux reports this while received data is still unread."""
    if not hasattr(select, "POLLRDHUP"):
        return False
    polling = select.poll()
    polling.register(accepted, select.POLLRDHUP)
    return bool(polling.poll(0))


def _detached(accepted: socket.socket) -> socket.socket:
    taken = socket.socket(fileno=accepted.detach())
    taken.setblocking(False)
    return taken
