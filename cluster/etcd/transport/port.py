"""The etcd port, which serves gRPC and JSON on one socket. The first bytes of a connection decide which of the two it speaks."""

import asyncio
from functools import partial
from typing import cast

from quorate.clock import LoopTiming, Timing
from quorate.cluster.etcd.calls import Api, Peer, PeerObserver
from quorate.cluster.etcd.transport.gateway import JsonConnection
from quorate.cluster.etcd.transport.http2 import Http2Connection
from quorate.cluster.etcd.transport.json_calls import Gateway, HostCheck
from quorate.cluster.etcd.transport.resources import REQUEST_TIMEOUT_MS, Resources
from quorate.cluster.wire.budgets import Budgets
from quorate.cluster.wire.tcp import limit_unsent, set_keepalive

HTTP2_START = b"PRI "
STOPPING = "the node is stopping"


class EtcdPort:
    """Serves `api` on the connections that a listener accepts. It must be created in the running event loop."""

    def __init__(
        self, api: Api, budgets: Budgets, *, is_known_host: HostCheck, observer: PeerObserver | None = None, timing: Timing | None = None
    ) -> None:
        self._resources = Resources(api, timing or LoopTiming(), budgets)
        self._gateway = Gateway(self._resources, is_known_host, observer)
        self._observer = observer
        self._peers: set[Peer] = set()
        self._is_draining = False
        self._refuses_grpc = False
        self._is_closed = False
        self._is_empty = asyncio.Event()

    @property
    def connection_count(self) -> int:
        return len(self._peers)

    def make_protocol(self) -> asyncio.Protocol:
        """Returns the protocol for a new connection, with or without TLS."""
        return _NewConnection(self)

    @property
    def is_busy(self) -> bool:
        return any(peer.is_busy for peer in self._peers)

    def announce_stop(self) -> None:
        """Asks all clients to make further calls elsewhere."""
        self._is_draining = True
        for peer in self._peers:
            peer.announce_stop()

    def refuse_grpc(self, refuses: bool) -> None:
        """Starts or stops turning gRPC connections away. A client's load balancer uses every endpoint to which it can connect."""
        self._refuses_grpc = refuses
        for peer in self._peers if refuses else ():
            if isinstance(peer, Http2Connection):
                peer.announce_stop()

    async def close(self) -> None:
        """Ends all calls with Unavailable and closes all connections, without waiting for clients that do not read."""
        self._is_closed = True
        for peer in list(self._peers):
            peer.close(STOPPING)
        if self._peers:
            await self._is_empty.wait()

    def _add(self, peer: Peer) -> None:
        self._peers.add(peer)
        self._is_empty.clear()
        peer.at_end.append(partial(self._remove, peer))

    def _remove(self, peer: Peer) -> None:
        self._peers.discard(peer)
        if not self._peers:
            self._is_empty.set()

    def _hand_over(self, transport: asyncio.Transport, received: bytes) -> None:
        if self._refuses_grpc and received.startswith(HTTP2_START):
            transport.abort()
            return
        connection = Http2Connection(self._resources) if received.startswith(HTTP2_START) else JsonConnection(self._gateway)
        self._add(connection)
        limit_unsent(transport)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if self._observer is not None:
            self._observer.on_connected(connection)
        connection.data_received(received)
        if self._is_draining:
            connection.announce_stop()


class _NewConnection(asyncio.Protocol, Peer):
    """A connection that has not sent enough bytes yet to show its protocol."""

    def __init__(self, port: EtcdPort) -> None:
        self.at_end = []
        self._port = port
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._timer = self._port._resources.timing.call_later(REQUEST_TIMEOUT_MS, self.transport.abort)
        self._port._add(self)
        if self._port._is_closed:
            self.close(STOPPING)
        else:
            set_keepalive(transport)  # A watch can be silent forever, so only the kernel keeps it known to a firewall.

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) >= len(HTTP2_START) or not HTTP2_START.startswith(self._received):
            self.transport.pause_reading()
            self._port._resources.scheduler.add(self._hand_over, self._port)  # Thousands of clients can connect at once.

    def _hand_over(self) -> None:
        if self.at_end and not self.transport.is_closing():
            self.transport.resume_reading()
            self._port._hand_over(self.transport, self._received)
            self.connection_lost(None)

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        while self.at_end:
            self.at_end.pop()()

    def close(self, reason: str) -> None:
        self.transport.abort()
