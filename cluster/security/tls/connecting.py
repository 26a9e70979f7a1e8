"""TLS connections to a node. The rule: nothing is sent before its certificate is known to be a node's."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple, cast

from quorate.cluster.security.tls.contexts import reason_of
from quorate.cluster.security.tls.names import Certificate, certificate_of
from quorate.cluster.wire import tcp
from quorate.cluster.wire.tcp import Address, AnyProtocol

CLOSED_AT_ONCE = (
    "closed the connection after the TLS handshake: this client's certificate may have ended, or be of an authority that the node does "
    "not trust; the node's log says which"
)
"""In TLS 1.3 a client has finished its handshake before the server looks at its certificate."""


class Untrusted(OSError):
    """The other side is not who was looked for."""


class NoHandshake(OSError):
    """The other side did not answer in TLS."""


class Connector(NamedTuple):
    """Connects to `node`, or to any node, whose certificate names it or one of `hosts`; the first of these is the one that is dialled."""

    context: ssl.SSLContext
    hosts: Sequence[str]
    node: str | None = None
    accepts_plain: bool = False
    """Whether to do without TLS where the other side does not speak it."""
    on_connected: Callable[[asyncio.Transport], None] = lambda transport: None
    """Called at the end of a handshake, before anything is sent or read. It may refuse the connection by raising Untrusted."""

    async def connect(
        self, make_protocol: Callable[[], AnyProtocol], addresses: Sequence[Address]
    ) -> tuple[asyncio.Transport, AnyProtocol]:
        """As `tcp.connect`."""
        connected = await tcp.connect_socket(addresses)
        checking = Checking(self._admit, make_protocol)
        try:
            with _explained():
                transport = await self._shake_hands(connected, checking)
        except NoHandshake:
            if not self.accepts_plain:
                raise
            return await tcp.connect(make_protocol, addresses)
        return transport, cast(AnyProtocol, checking.result())

    def _admit(self, transport: asyncio.Transport) -> None:
        self._check(certificate_of(transport))
        self.on_connected(transport)

    async def _shake_hands(self, connected: socket.socket, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Cancelled, it shuts the socket down and lets the handshake fail: uvloop logs tracebacks for one that is cancelled itself."""
        loop = asyncio.get_running_loop()
        with connected:
            shaking = loop.create_task(
                loop.create_connection(lambda: protocol, sock=connected.dup(), ssl=self.context, server_hostname=self.hosts[0])
            )
            try:
                await asyncio.wait([shaking])
            except asyncio.CancelledError:
                with suppress(OSError):
                    connected.shutdown(socket.SHUT_RDWR)
                with suppress(OSError):
                    (await shaking)[0].abort()
                raise
        return shaking.result()[0]

    def connect_blocking(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """As `tcp.connect_blocking`."""
        try:
            with tcp.connect_blocking(host, port, timeout_s) as plain, _explained():
                connected = self.context.wrap_socket(plain, server_hostname=host)
        except NoHandshake:
            if not self.accepts_plain:
                raise
            return tcp.connect_blocking(host, port, timeout_s)
        try:
            self._check(Certificate.decode(connected.getpeercert() or {}))
        except Untrusted:
            connected.close()
            raise
        return connected

    def _check(self, shown: Certificate | None) -> None:
        if shown is None or not shown.names_node(self.node, self.hosts):
            raise Untrusted(f"it shows {shown}, not of {self.node or 'a node'} or of {self.hosts[0]}")


class Checking(asyncio.Protocol):
    """Runs `check` at the end of the handshake. The real protocol is created, and can read or write, only if that raises no Untrusted."""

    def __init__(self, check: Callable[[asyncio.Transport], None], make_protocol: Callable[[], asyncio.BaseProtocol]) -> None:
        self._check = check
        self._make_protocol = make_protocol
        self._outcome: asyncio.BaseProtocol | OSError = ConnectionResetError()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        encrypted = cast(asyncio.Transport, transport)
        try:
            self._check(encrypted)
        except Untrusted as error:
            self._outcome = error
            encrypted.abort()
            return
        self._outcome = self._make_protocol()
        transport.set_protocol(self._outcome)
        self._outcome.connection_made(transport)

    def result(self) -> asyncio.BaseProtocol:
        """The protocol that took over the connection. Raises the OSError for which there is none."""
        if isinstance(self._outcome, OSError):
            raise self._outcome
        return self._outcome


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise Untrusted(f"its certificate is not trusted ({reason_of(error)}); is the authority that of this cluster?") from None
    except (ssl.SSLError, ConnectionError) as error:
        raise NoHandshake(f'no TLS handshake ({reason_of(error)}): its tls.mode may be "off", or it has too many connections') from None
