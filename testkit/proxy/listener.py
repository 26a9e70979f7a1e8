"""The proxy's ports. A `Port` is a listener at the address that one source uses to reach one destination.

A port stays reserved while a fault makes it refuse connections. During that time, the port is held by a socket that is bound but does not
listen. Clients therefore get ECONNREFUSED, and no other process can bind to the port.
"""

import asyncio
import socket
from collections.abc import Callable

from quorate.clock import PreciseTiming
from quorate.cluster.security.tls.listening import Port as Served
from quorate.cluster.security.tls.node import Listening
from quorate.cluster.wire.tcp import hosts_to_listen_on, join_address, split_address
from quorate.errors import QuorateError
from quorate.testkit.proxy.framing import Framer
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.relay import Relay, Route

CONNECTIONS_MAX = 1_024
"""The maximum number of connections per port. At the limit, the oldest connection is reset to make room for a new one.

A limit is needed because every reconnection attempt on a cut link leaves a connection open until the link is healed.
"""
BACKLOG = 128
CONNECT_TIMEOUT_S = 0.5
"""The timeout for checking whether a port is in use. A local listener responds immediately."""


class PortTaken(QuorateError):
    """The proxy cannot listen on the configured address."""


class Port(Route):
    """Accepts the connections from one source to one destination, and starts a `Relay` for each connection."""

    def __init__(
        self,
        listen: str,
        upstream: str,
        forward: Link,
        backward: Link,
        timing: PreciseTiming,
        framer: Callable[[], Framer],
        reply_framer: Callable[[], Framer],
        *,
        is_peer_link: bool,
    ) -> None:
        super().__init__(upstream, forward, backward, framer, reply_framer, is_peer_link)
        self.listen = listen
        self.enabled = True
        self._timing = timing
        self._reservation: socket.socket | None = None
        self._server: Listening | None = None
        self._changing = asyncio.Lock()
        self._stopped = False
        self.relays: dict[Relay, None] = {}
        self.accepted = 0

    def __repr__(self) -> str:
        return f"<Port {self.forward.name} {self.address} relays={len(self.relays)}>"

    @property
    def address(self) -> str:
        """The port's address, whether or not it is currently accepting connections."""
        if self._reservation is None:
            return self.listen
        host, port = self._reservation.getsockname()[:2]
        return join_address(host, port)

    async def start(self) -> None:
        self._reservation = await self._reserved(self.listen)
        await self.adjust()

    async def _reserved(self, listen: str) -> socket.socket:
        try:
            host, port = split_address(listen)
            host = (await hosts_to_listen_on(host))[0]
            is_own = self.is_listening and port == split_address(self.address)[1]
            if port and not is_own and _is_listening(host, port):
                raise OSError("the address is already in use")
            return _bind(host, port)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            raise PortTaken(f"cannot listen on {listen} for {self.name}: {reason}; choose another address") from None

    async def is_at(self, listen: str) -> bool:
        """Returns True if this port is bound to the given address, however the host is spelled. Port number 0 matches any port."""
        host, port = split_address(listen)
        own_host, own_port = split_address(self.address)
        return port in (0, own_port) and own_host in await hosts_to_listen_on(host)

    async def move(self, listen: str, upstream: str) -> None:
        """Changes the listen and upstream addresses and closes all connections. On an error, the port is left unchanged."""
        split_address(upstream)
        if not await self.is_at(listen):
            reservation = await self._reserved(listen)
            async with self._changing:
                before = self._reservation, self._server, self.listen
                self._reservation, self._server, self.listen = reservation, None, listen
                try:
                    await self._update_listener()
                except OSError as error:
                    reservation.close()
                    self._reservation, self._server, self.listen = before
                    raise PortTaken(f"cannot listen on {listen} for {self.name}: {error.strerror}") from None
                for old in before[:2]:
                    if old is not None:
                        old.close()
        self.upstream = upstream
        self.close_connections()

    async def adjust(self) -> None:
        """Starts or stops listening, depending on whether the port is enabled and whether a fault currently refuses connections."""
        async with self._changing:
            await self._update_listener()

    async def _update_listener(self) -> None:
        wanted = self.enabled and not self._stopped and not self.forward.fault.refuse
        if wanted and self._server is None and self._reservation is not None:
            listening = _bind(*self._reservation.getsockname()[:2])
            if self.tls is not None:
                self._server = self.tls.destination.listen(Served(self._accept, lambda _: "", needs_certificate=True), [listening])
            else:
                self._server = await asyncio.get_running_loop().create_server(self._accept, sock=listening, backlog=BACKLOG)
        elif not wanted and self._server is not None:
            server, self._server = self._server, None
            server.close()

    @property
    def is_listening(self) -> bool:
        return self._server is not None

    def _accept(self) -> asyncio.Protocol:
        self.accepted += 1
        if len(self.relays) >= CONNECTIONS_MAX:
            next(iter(self.relays)).reset_both("too many connections")
        relay = Relay(self, self._timing, lambda ended: self.relays.pop(ended, None))
        self.relays[relay] = None
        return relay.near

    def heal(self) -> None:
        for relay in list(self.relays):
            relay.heal()

    def close_connections(self) -> None:
        for relay in list(self.relays):
            relay.close()

    async def stop(self) -> None:
        self._stopped = True
        await self.adjust()
        self.close_connections()
        if self._reservation is not None:
            self._reservation.close()


def _is_listening(host: str, port: int) -> bool:
    """Returns True if a process is listening on the address.

    Trying to bind to the address would not detect another proxy. All proxies set SO_REUSEPORT, so the bind would succeed.
    """
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as caller:
        caller.settimeout(CONNECT_TIMEOUT_S)
        return caller.connect_ex((host, port)) == 0


def _bind(host: str, port: int) -> socket.socket:
    made = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        made.setblocking(False)
        made.bind((host, port))
    except OSError:
        made.close()
        raise
    return made
