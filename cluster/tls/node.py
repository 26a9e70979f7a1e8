"""The TLS of one node: its present contexts, the connections made with them, and what went wrong.

The rule: a connection lasts no longer than the certificates that it began with, nor than the trust in the authority of the other side's.
"""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

import structlog

from quorate.cluster.tls.connecting import Connector, Untrusted
from quorate.cluster.tls.contexts import Reloading, TlsFiles, reason_of
from quorate.cluster.tls.listening import Port, TlsListener
from quorate.cluster.tls.names import NODE_URI, Certificate, certificate_of
from quorate.cluster.wire.errors import BadRequest
from quorate.cluster.wire.tcp import Address, AnyProtocol

CHECK_S = 1.0
"""Between two looks at the files and at the ends of certificates. A new connection looks at the files too."""
WARNING_S = 10.0
"""Between two lines of the log about handshakes that fail for one reason: a client tries many times a second."""
FLIGHTS = 3
"""Of a handshake, in each direction at most."""

Listening = asyncio.Server | TlsListener


class Contexts(NamedTuple):
    """Of files that were tried."""

    dialling: ssl.SSLContext
    for_peers: ssl.SSLContext
    for_clients: ssl.SSLContext
    """Clients may come with a token or a password in place of a certificate."""
    own: Certificate
    authorities: frozenset[Certificate]


class FailedHandshakes:
    """Counted and logged, for the caller sees only that its connection ends."""

    def __init__(self) -> None:
        self.count = 0
        self._logged: set[str] = set()

    def note(self, caller: str, reason: str) -> None:
        self.count += 1
        if reason not in self._logged:
            self._logged.add(reason)
            asyncio.get_running_loop().call_later(WARNING_S, self._logged.discard, reason)
            structlog.get_logger().warning("TLS handshake failed", caller=caller, reason=reason, failed=self.count)


class NodeTls:
    """BadRequest if the files cannot be used. `hosts_of` gives the hosts at which a node, or with None any node, is known to be."""

    def __init__(
        self,
        node: str,
        files: TlsFiles,
        *,
        is_required: bool,
        hosts_of: Callable[[str | None], Iterable[str]] = lambda node: (),
        failed: FailedHandshakes | None = None,
        unix_s: Callable[[], float] = time.time,
    ) -> None:
        self.is_required = is_required
        self._node = node
        self._hosts_of = hosts_of
        self._failed = failed or FailedHandshakes()
        self._unix_s = unix_s
        self._origins: WeakKeyDictionary[ssl.SSLContext, _Origin] = WeakKeyDictionary()
        self._reloading = Reloading(files, self._load)
        self._in_use = self._reloading.current()
        self._connections: list[_Connection] = []
        self._log = structlog.get_logger()
        self.problem = ""
        """Why the files as they are now are not in use; empty if they are."""

    def contexts(self) -> Contexts:
        """Of the newest files that work."""
        before, self._in_use = self._in_use, self._reloading.current()
        if self._in_use is not before:
            self._log.info("certificates loaded", ends=time.strftime("%F", time.gmtime(self._in_use.own.ends_unix_s)))
            self._end(lambda connection: _has_lost_trust(connection.issuer, before.authorities, self._in_use.authorities))
        return self._in_use

    def listen(self, port: Port, sockets: Sequence[socket.socket]) -> TlsListener:
        return TlsListener(
            port if self.is_required else port._replace(answer_to_plain=None),
            sockets,
            context=lambda: self.contexts().for_peers if port.needs_certificate else self.contexts().for_clients,
            on_connected=self._keep,
            on_failed=self._failed.note,
        )

    async def connect(
        self, peer: str, make_protocol: Callable[[], AnyProtocol], addresses: Sequence[Address]
    ) -> tuple[asyncio.Transport, AnyProtocol]:
        """As `tcp.connect`; BadRequest if somebody else answers. Without a name any node will do."""
        hosts = [*self._hosts_of(peer or None)] or [peer or self._node]
        connector = Connector(self.contexts().dialling, hosts, peer or None, accepts_plain=not self.is_required, on_connected=self._keep)
        try:
            return await connector.connect(make_protocol, addresses)
        except Untrusted as error:
            raise BadRequest(f"{peer}: {error}") from None

    def check_peer(self, peer: str, transport: asyncio.BaseTransport) -> None:
        """BadRequest unless the other side of this connection may say hello as that node."""
        shown = certificate_of(transport)
        if self.is_required if shown is None else not shown.names_node(peer, self._hosts_of(peer)):
            needed = f"the URI {NODE_URI}{peer}, or without any URI the host of members.{peer}.peer in the configuration of {self._node}"
            raise BadRequest(f"who says hello as {peer} shows {shown or 'no certificate'}; it needs {needed}")

    def is_node(self, shown: Certificate) -> bool:
        return shown.names_node(None, self._hosts_of(None))

    async def keep_checking(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            self.check()

    def check(self) -> None:
        """Take new files, and end the connections whose certificates have ended."""
        if self.problem:
            self._reloading.reload()  # a certificate that was not valid yet may be so now
        self.contexts()
        before, self.problem = self.problem, self._reloading.problem
        if self.problem and self.problem != before:
            self._log.error("new certificates are not used", reason=self.problem, remedy="correct the files; the earlier ones stay in use")
        now_s = self._unix_s()
        self._end(lambda connection: connection.ends_unix_s < now_s)

    def _keep(self, transport: asyncio.Transport) -> None:
        """Track a new connection. Raises Untrusted if the other side's authority was removed during the handshake."""
        (own, authorities), shown = self._origin_of(transport), certificate_of(transport)
        connection = _Connection(transport, min(own.ends_unix_s, (shown or own).ends_unix_s), shown.issuer if shown else None)
        if _has_lost_trust(connection.issuer, authorities, self._in_use.authorities):
            raise Untrusted(f"the authority of its certificate ({connection.issuer}) was removed during the handshake")
        self._connections.append(connection)

    def _origin_of(self, transport: asyncio.Transport) -> "_Origin":
        """The certificates with which the handshake began. Newer files may have been loaded since."""
        return self._origins[transport.get_extra_info("sslcontext")]

    def _end(self, is_over: "Callable[[_Connection], bool]") -> None:
        self._connections = [connection for connection in self._connections if not connection.transport.is_closing()]
        for connection in filter(is_over, self._connections):
            connection.transport.abort()

    def _load(self, files: TlsFiles) -> Contexts:
        dialling, for_peers = files.context(is_server=False), files.context(is_server=True)
        try:
            own = _shake_hands(dialling, for_peers)
        except ssl.SSLError as error:
            raise BadRequest(f"who trusts {files.authority} would refuse {files.certificate} from a node: {reason_of(error)}") from None
        if not own.names_node(self._node, self._hosts_of(self._node)):
            raise BadRequest(f"{files.certificate} is {own}; {self._node} needs the URI {NODE_URI}{self._node}, or its peer address's host")
        for_clients = files.context(is_server=True, verify=ssl.CERT_OPTIONAL)
        origin = _Origin(own, frozenset(map(Certificate.decode, dialling.get_ca_certs())))
        self._origins.update(dict.fromkeys((dialling, for_peers, for_clients), origin))
        return Contexts(dialling, for_peers, for_clients, *origin)


class _Origin(NamedTuple):
    """The certificates from which an SSL context was built."""

    own: Certificate
    authorities: frozenset[Certificate]


class _Connection(NamedTuple):
    transport: asyncio.Transport
    ends_unix_s: int
    issuer: str | None
    """Of the other side's certificate, if it has one."""


async def listen(port: Port, hosts: Sequence[str], number: int, *, tls: NodeTls | None, backlog: int) -> Listening:
    """With or without TLS. OSError."""
    if tls is not None:
        families = {host: socket.AF_INET6 if ":" in host else socket.AF_INET for host in hosts}
        return tls.listen(port, [socket.create_server((host, number), family=family) for host, family in families.items()])
    return await asyncio.get_running_loop().create_server(port.make_protocol, hosts, number, backlog=backlog)


def _has_lost_trust(issuer: str | None, before: frozenset[Certificate], now: frozenset[Certificate]) -> bool:
    """Whether a removed authority may be behind `issuer`. An unlisted issuer is an intermediate, which any authority may have signed."""
    dropped = {each.subject for each in before - now}
    return bool(dropped) and issuer is not None and issuer not in {each.subject for each in now} - dropped


def _shake_hands(dialling: ssl.SSLContext, accepting: ssl.SSLContext) -> Certificate:
    """In memory, as two nodes with these files would; the certificate that they show."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = dialling.wrap_bio(back, there), accepting.wrap_bio(there, back, server_side=True)
    for side in (client, server) * FLIGHTS:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return Certificate.decode(server.getpeercert() or {})
