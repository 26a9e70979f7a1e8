"""Outgoing TLS connections to a node. No data is sent until the certificate has been verified as belonging to a node."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple, cast

from quorate.cluster.security.tls.contexts import reason_of
from quorate.cluster.security.tls.names import Certificate, certificate_of
from quorate.cluster.wire import tcp
from quorate.cluster.wire.tcp import Address

CLOSED_AFTER_HANDSHAKE = (
    "closed the connection after the TLS handshake: the client certificate may have expired, or the node may not trust its CA; "
    "see the node's log for the reason"
)
"""The explanation for a connection that the node closed immediately after the handshake. In TLS 1.3, the client completes its handshake
before the server verifies the client certificate. If the server rejects that certificate, the client therefore sees only a closed
connection.
"""


class Untrusted(OSError):
    """The peer's certificate is not trusted or does not have the expected identity."""


class NoHandshake(OSError):
    """The peer did not complete a TLS handshake."""


class Connector(NamedTuple):
    """Opens TLS connections to a node and verifies the server's certificate. The certificate must name the expected node (`node`) or one of
    that node's hosts (`hosts`). If `node` is None, the certificate of any node is accepted. The connection is made to the first host in
    `hosts`.
    """

    context: ssl.SSLContext
    hosts: Sequence[str]
    node: str | None = None
    accepts_plain: bool = False
    """True if the connection is allowed to fall back to plaintext when the peer does not support TLS."""
    on_connected: Callable[[asyncio.Transport], None] = lambda transport: None
    """A callback that runs after the handshake, before any data is sent or read. It can reject the connection by raising Untrusted."""

    async def connect[AnyProtocol: asyncio.BaseProtocol](
        self, make_protocol: Callable[[], AnyProtocol], addresses: Sequence[Address]
    ) -> tuple[asyncio.Transport, AnyProtocol]:
        """Opens a TLS connection to the first address that accepts it, and verifies the server's certificate."""
        connected = await tcp.connect_socket(addresses)
        checking = VerifyingProtocol(self._admit, make_protocol)
        try:
            with _translate_ssl_errors():
                transport = await self._handshake(connected, checking)
        except NoHandshake:
            if not self.accepts_plain:
                raise
            return await tcp.connect(make_protocol, addresses)
        return transport, cast(AnyProtocol, checking.result())

    def _admit(self, transport: asyncio.Transport) -> None:
        self._check(certificate_of(transport))
        self.on_connected(transport)

    async def _handshake(self, connected: socket.socket, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Performs the TLS handshake. If the caller is cancelled, the socket is shut down so that the handshake fails. Cancelling the
        handshake directly would make uvloop log a traceback.
        """
        loop = asyncio.get_running_loop()
        try:
            # The event loop gets the original. On Windows, it cannot use a duplicate of a socket that it has connected.
            duplicate = connected.dup()
        except OSError:
            connected.close()
            raise
        with duplicate:
            handshaking = loop.create_task(
                loop.create_connection(lambda: protocol, sock=connected, ssl=self.context, server_hostname=self.hosts[0])
            )
            try:
                await asyncio.wait([handshaking])
            except asyncio.CancelledError:
                with suppress(OSError):
                    duplicate.shutdown(socket.SHUT_RDWR)
                with suppress(OSError):
                    (await handshaking)[0].abort()
                raise
        return handshaking.result()[0]

    def connect_blocking(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """Opens a TLS connection without an event loop, and verifies the server's certificate."""
        try:
            with tcp.connect_blocking(host, port, timeout_s) as plain, _translate_ssl_errors():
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

    def _check(self, presented: Certificate | None) -> None:
        if presented is None or not presented.names_node(self.node, self.hosts):
            raise Untrusted(
                f"the server presented {presented or 'no certificate'}, but the client expected a certificate for "
                f"{self.node or 'a cluster node'} or for the host {self.hosts[0]}"
            )


class VerifyingProtocol(asyncio.Protocol):
    """A temporary protocol that verifies the server after the TLS handshake by calling `check`. If the verification succeeds, it creates
    the real protocol and passes the connection to it. `check` rejects the server by raising Untrusted.
    """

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
        """Returns the protocol that took over the connection. Raises an OSError if the connection was rejected or closed before it could be
        handed over.
        """
        if isinstance(self._outcome, OSError):
            raise self._outcome
        return self._outcome


@contextmanager
def _translate_ssl_errors() -> Iterator[None]:
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise Untrusted(
            f"the server's certificate is not trusted ({reason_of(error)}); check that you are using this cluster's CA certificate"
        ) from None
    except (ssl.SSLError, ConnectionError) as error:
        raise NoHandshake(
            f'TLS handshake failed ({reason_of(error)}): the node may have tls.mode = "off", or it may have too many connections'
        ) from None
