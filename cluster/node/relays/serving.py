"""The destination of relayed connections.

A relayed client is served exactly like one that has connected to the client port. Its transport reports the client's address and
certificate, so no code in the node or in a service can mistake it for the relay.
"""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import msgpack

from quorate.cluster.node.services import HostingNode
from quorate.cluster.security.tls.names import certificate_of, is_encrypted
from quorate.cluster.wire.draining import wait_while
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANYBODY
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import Forbidden, Unavailable

DRAIN_S_MAX = 1.5
"""How long the requests of a stopping relay's clients are awaited. The relay closes their connections after that time."""


def describe_client(transport: asyncio.BaseTransport) -> tuple[str, int, bool, bytes]:
    """Returns the parameters of `serve_relayed` for the client at the other end of a transport."""
    address = transport.get_extra_info("peername")
    host, port = address[:2] if isinstance(address, tuple) else ("unknown", 0)
    return host, port, is_encrypted(transport), msgpack.packb(transport.get_extra_info("peercert"))


class RelayedClients:
    """Turns tunnels into client connections. `refusal` applies the limits of the client port to a file descriptor."""

    def __init__(
        self, node: HostingNode, new_connection: Callable[[], ServerConnection], refusal: Callable[[int], str], *, requires_tls: bool
    ) -> None:
        self._node = node
        self._new_connection = new_connection
        self._refusal = refusal
        self._requires_tls = requires_tls
        self.relay_of: dict[ServerConnection, str] = {}
        """The name of the relay of each relayed connection."""

    def methods(self) -> dict[str, Method]:
        return {"serve_relayed": Method(self._serve, (str, int, bool, bytes), ANYBODY), "drain_relayed": Method(self._drain, (), ANYBODY)}

    def _serve(self, tunnel: ServerConnection, id: int, host: str, port: int, uses_tls: bool, certificate: bytes) -> None:
        _check_tunnel(tunnel)
        name = self._node.name
        if uses_tls and certificate_of(tunnel.transport) is None:  # Anyone could claim a certificate, and read the client's secrets.
            raise Forbidden(f"{tunnel.member} cannot relay a TLS connection to {name}, because they are connected without TLS")
        if self._requires_tls and not uses_tls:
            raise Forbidden(f"{name} requires TLS; pass --authority FILE, or set QUORATE_AUTHORITY")
        fields = msgpack.unpackb(certificate, use_list=False) if uses_tls else None
        # A connection cannot be handed over while it decodes requests.
        asyncio.get_running_loop().call_soon(self._replace, tunnel, id, {"peername": (host, port), "peercert": fields, "ssl_object": None})

    def _replace(self, tunnel: ServerConnection, id: int, client: dict[str, object]) -> None:
        if not tunnel.is_open:
            return
        if refusal := self._refusal(tunnel.descriptor):
            tunnel.fail(id, Unavailable(f"{self._node.name} cannot accept more clients: {refusal}"))
            return
        connection = self._new_connection()
        self.relay_of[connection] = tunnel.member
        connection.at_end.append(lambda: self._forget(connection))
        tunnel.reply(id, None)
        transport = cast(asyncio.Transport, _ClientTransport(tunnel.transport, client))
        tunnel.hand_over(asyncio.Protocol())
        transport.set_protocol(connection)
        connection.connection_made(transport)

    def _forget(self, connection: ServerConnection) -> None:
        del self.relay_of[connection]

    def _drain(self, tunnel: ServerConnection, id: int) -> None:
        _check_tunnel(tunnel)
        busy = [connection for connection, relay in self.relay_of.items() if relay == tunnel.member]

        def busy_count() -> int:
            busy[:] = [each for each in busy if each.is_open and not each.drain()]
            return len(busy)

        self._node.answer(tunnel, id, wait_while(busy_count, DRAIN_S_MAX))


def _check_tunnel(connection: ServerConnection) -> None:
    if not connection.member:
        raise Forbidden("only another node can call this method, on the peer port")


class _ClientTransport:
    """The transport of a tunnel, except that it describes the relayed client as its remote end."""

    def __init__(self, tunnel: asyncio.Transport, client: dict[str, object]) -> None:
        self._tunnel = tunnel
        self._client = client

    def get_extra_info(self, name: str, default: object = None) -> object:
        return self._client[name] if name in self._client else self._tunnel.get_extra_info(name, default)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tunnel, name)
