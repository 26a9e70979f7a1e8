"""The outbound connection from a node to a peer.

The dialing node sends `Hello`, and the peer responds with `Welcome`. After this handshake, the dialing node sends its messages, and the
peer sends only reports and urgent messages that bypass a backlog (delivery.py).
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Final

from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import Welcome, from_row, to_row
from quorate.cluster.wire.dispatch import NOTIFICATION, PEER_FRAME_MAX, REQUEST, pack
from quorate.cluster.wire.stream import Stream, StreamFlusher
from quorate.cluster.wire.tcp import NEXT_ADDRESS_S, Connect, Resolve, connect, resolve, set_keepalive, split_address
from quorate.errors import ProtocolError, from_wire
from quorate.protocols.core import NodeId

HELLO_S_MAX: Final = 2.0
"""The timeout for connecting to a peer and receiving its response to the `Hello` message."""
PEER_TIMEOUT_S: Final = 5
"""How long sent data can remain unacknowledged at the TCP level before the connection is replaced.

On a healthy connection, heartbeats are acknowledged several times per second.
"""
WRITE_BYTES_MAX: Final = 1 << 20
"""The size of the frames after which the others wait for the next iteration of the event loop."""


class PeerOutbound(Stream):
    """An outbound peer connection. It sends `Hello` and waits for `Welcome`, and then passes the peer's frames to `on_reverse_frame`."""

    def __init__(
        self,
        identity: PeerIdentity,
        destination: NodeId,
        outbox: StreamFlusher | None,
        history: Callable[[], bytes] = bytes,
        method: str = "hello",
    ) -> None:
        super().__init__(frame_size_max=PEER_FRAME_MAX, outbox=outbox)
        self._identity = identity
        self._destination = destination
        self._history = history
        self._method = method
        self.on_reverse_frame: Callable[[object], None] = lambda frame: None
        loop = asyncio.get_running_loop()
        self.welcomed: asyncio.Future[Welcome] = loop.create_future()
        self.ended: asyncio.Future[None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        set_keepalive(transport, PEER_TIMEOUT_S)
        hello = replace(self._identity.hello_to(self._destination), history=self._history())
        self.send(pack((REQUEST, 0, self._method, to_row(hello))))

    def flush(self) -> None:
        """Writes a bounded part of the frames, and none while the transport is full, because TLS copies its whole backlog at once."""
        if self._paused:
            return
        if self._outgoing_size <= WRITE_BYTES_MAX or not self.is_open:
            super().flush()
            return
        count = 1 + bisect_left(list(accumulate(map(len, self._outgoing))), WRITE_BYTES_MAX)
        data, self._outgoing = b"".join(self._outgoing[:count]), self._outgoing[count:]
        self._outgoing_size -= len(data)
        self._write(data)
        if self._outgoing:
            asyncio.get_running_loop().call_soon(self.flush)

    def pause_writing(self) -> None:
        self._paused = True  # Reading continues, because the peer's reports and heartbeats matter most when the link is full.

    def resume_writing(self) -> None:
        self._paused = False
        asyncio.get_running_loop().call_soon(self.flush)

    def _on_frame(self, frame: object) -> None:
        match frame:
            case [2, "ping", [number]] if type(number) is int:
                self.send(pack((NOTIFICATION, "pong", (number,))))
            case _ if self.welcomed.done():
                self.on_reverse_frame(frame)
            case [1, 0, None, list(row)]:
                self.welcomed.set_result(from_row(Welcome, row))
            case [1, 0, error, None]:
                self._fail(from_wire(error))
            case _:
                raise ProtocolError(f"expected a response to the 'hello' request, got {frame!r:.100}")

    def _on_closed(self, error: Exception | None) -> None:
        if not self.welcomed.done():
            self._fail(ConnectionResetError(self.closed_because or "the connection was closed before the peer responded to hello"))
        if not self.ended.done():
            self.ended.set_result(None)

    def _fail(self, error: Exception) -> None:
        self.welcomed.set_exception(error)
        # Mark the exception as retrieved. Nothing awaits the future if the connection attempt is cancelled or times out just after
        # connecting, and asyncio would then log an unretrieved exception.
        self.welcomed.exception()


async def say_hello(
    identity: PeerIdentity,
    destination: NodeId,
    address: str,
    outbox: StreamFlusher | None = None,
    resolve: Resolve = resolve,
    history: Callable[[], bytes] = bytes,
    method: str = "hello",
    wait_s: float = 0.0,
) -> tuple[PeerOutbound, Welcome]:
    """Connects to a peer and performs the handshake. Returns a pair: the open connection and the peer's `Welcome` message.

    Raises `OSError`, `TimeoutError`, or the error with which the peer rejected the handshake. The timeout does not cover name resolution,
    for which the caller can set a separate limit. `wait_s` extends the timeout for a method that the peer does not answer at once.
    """
    addresses = await resolve(*split_address(address))
    dial: Connect[PeerOutbound] = connect if identity.tls is None else partial(identity.tls.connect, destination)
    async with asyncio.timeout(HELLO_S_MAX + wait_s + NEXT_ADDRESS_S * (len(addresses) - 1)):
        _, stream = await dial(lambda: PeerOutbound(identity, destination, outbox, history, method), addresses)
        try:
            return stream, await stream.welcomed
        except BaseException:
            stream.abort("the handshake failed")
            # Break the reference cycle between the stream, the error and this stack frame. A node rarely collects cycles (see
            # node/process/garbage.py).
            del stream
            raise
