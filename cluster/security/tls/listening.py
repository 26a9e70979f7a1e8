"""A port that speaks TLS: it accepts a connection, looks at its first byte, and shakes hands with the context of that moment.

Only a few handshakes run at a time. Each occupies the event loop for some milliseconds, so a crowd that reconnects after a failover would
delay heartbeats for longer than an election timeout. A slow caller yields its place to the next one, and its further data is read in turns,
so that replies which arrive together are not processed together. Each port has its own limit, so peers never wait behind clients.
"""

import asyncio
import select
import socket
import ssl
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

from quorate.cluster.security.tls.connecting import Checking
from quorate.cluster.security.tls.contexts import reason_of
from quorate.cluster.wire.rpc import TLS_RECORD

HANDSHAKES_MAX = 4
"""Concurrent handshakes at one port. As many slow handshakes may take a turn in addition."""
PLACE_S_MAX = 0.05
"""A handshake that takes longer waits for the network and not for this process, so the next one begins: silent callers block nobody."""
TURN_S = 0.001
"""The turn of a slow handshake: the shortest sleep during which the event loop reads once."""
HELD_BYTES = 32_768
"""The low-water mark that pauses a handshake: more than a caller sends in one, and too little to make the kernel enlarge the buffer."""
SILENT_S_MAX = 2.0
"""For the first byte, and again for the handshake."""
BACKLOG = 1_024
"""Connections that wait in the kernel take no file of this process. Those beyond are repeated by their senders a second later."""
ACCEPT_PAUSE_S = 0.1
"""After the system has refused to accept one, for lack of files or memory."""


class Port(NamedTuple):
    """What is served."""

    make_protocol: Callable[[], asyncio.BaseProtocol]
    refusal: Callable[[int], str]
    """Why the connection of this socket cannot be accepted; empty if it can."""
    answer_to_plain: bytes | None = None
    """What a caller without TLS is told where TLS is required. None: it is served all the same."""
    needs_certificate: bool = False


class TlsListener:
    """Listens on bound sockets, which it takes over.

    `on_connected` is called at the end of a handshake, before anything is read, and may refuse the connection by raising Untrusted.
    `on_failed` receives the caller's host and the reason."""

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
        self._places = asyncio.Semaphore(HANDSHAKES_MAX)
        self._turns = asyncio.Semaphore(HANDSHAKES_MAX)
        self._tasks: set[asyncio.Task[None]] = set()
        self.sockets = sockets
        for listening in self.sockets:
            listening.setblocking(False)
            listening.listen(BACKLOG)
            self._start(self._accept(listening))

    @property
    def pending_count(self) -> int:
        """Connections that are accepted and not served yet."""
        return len(self._tasks) - len(self.sockets)

    def close(self) -> None:
        """Those that are served stay open."""
        for task in self._tasks:
            task.cancel()

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _accept(self, listening: socket.socket) -> None:
        with listening:
            while True:
                try:
                    accepted, address = await self._loop.sock_accept(listening)
                except OSError:
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                    continue
                if self._port.refusal(accepted.fileno()):
                    accepted.close()
                else:
                    self._start(self._serve(accepted, address[0]))

    async def _serve(self, accepted: socket.socket, host: str) -> None:
        with accepted:  # whoever takes it over detaches it first
            try:
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                first = await self._first_byte(accepted)
                if first == TLS_RECORD[:1]:
                    await self._shake_hands(accepted)
                elif first:  # else a probe of the port
                    await self._serve_plain(accepted, host)
            except TimeoutError:
                self._on_failed(host, f"silent for {SILENT_S_MAX:g} s")
            except (ConnectionResetError, BrokenPipeError):
                pass  # a command that has its answer from another node ends in the middle of its other handshakes
            except OSError as error:
                self._on_failed(host, reason_of(error))

    async def _first_byte(self, accepted: socket.socket) -> bytes:
        """It stays in the socket."""
        is_readable = asyncio.Event()
        self._loop.add_reader(accepted.fileno(), is_readable.set)
        try:
            async with asyncio.timeout(SILENT_S_MAX):
                await is_readable.wait()
        finally:
            self._loop.remove_reader(accepted.fileno())
        return accepted.recv(1, socket.MSG_PEEK)

    async def _shake_hands(self, accepted: socket.socket) -> None:
        await self._places.acquire()
        if _has_left(accepted):
            self._places.release()
            return  # in a long queue, handshakes for those who gave up would make the others give up too
        taken = _detached(accepted)
        place: asyncio.Future[None] = self._loop.create_future()
        place.add_done_callback(lambda _: self._places.release())
        pacing = self._loop.create_task(self._pace(taken, place))
        checking = Checking(self._on_connected, self._port.make_protocol)
        try:
            await self._loop.connect_accepted_socket(
                lambda: checking,
                taken,
                ssl=self._context(),
                ssl_handshake_timeout=SILENT_S_MAX,
                ssl_shutdown_timeout=SILENT_S_MAX,
            )
        finally:
            pacing.cancel()
            place.cancel()
            _set_low_water_mark(taken, 1)
        checking.result()

    async def _pace(self, shaking: socket.socket, place: asyncio.Future[None]) -> None:
        """Give up the place of a slow handshake, then let it read only in turns. This task is cancelled when the handshake ends."""
        await asyncio.sleep(PLACE_S_MAX)
        place.cancel()
        while True:
            _set_low_water_mark(shaking, HELD_BYTES)
            await asyncio.sleep(PLACE_S_MAX)
            async with self._turns:
                _set_low_water_mark(shaking, 1)
                await asyncio.sleep(TURN_S)

    async def _serve_plain(self, accepted: socket.socket, host: str) -> None:
        answer = self._port.answer_to_plain
        if answer is None:
            await self._loop.connect_accepted_socket(self._port.make_protocol, _detached(accepted))
        else:
            self._on_failed(host, "it does not speak TLS")
            await self._loop.connect_accepted_socket(lambda: _Answering(answer), _detached(accepted))


class _Answering(asyncio.Protocol):
    """Answers once the request is read: to close a socket with unread bytes would reset it, and lose the answer."""

    def __init__(self, answer: bytes) -> None:
        self._answer = answer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._answer)
        self._transport.close()


def _set_low_water_mark(connection: socket.socket, byte_count: int) -> None:
    """Report the socket as readable only once `byte_count` bytes have arrived. During a handshake there is no transport to pause."""
    with suppress(OSError):  # the socket is already closed
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, byte_count)


def _has_left(accepted: socket.socket) -> bool:
    polling = select.poll()
    polling.register(accepted, select.POLLRDHUP)
    return bool(polling.poll(0))


def _detached(accepted: socket.socket) -> socket.socket:
    taken = socket.socket(fileno=accepted.detach())
    taken.setblocking(False)
    return taken
