"""The TLS state of one node: its current SSL contexts, the connections that use them, and any errors.

A connection is closed when a certificate in either side's chain expires, or when the peer's CA is no longer trusted.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

import structlog

from quorate.clock import unix_s, utc_date
from quorate.cluster.security.tls.connecting import Connector, Untrusted
from quorate.cluster.security.tls.contexts import AUTHORITY, FileReloader, TlsFiles, handshake_in_memory, reason_of
from quorate.cluster.security.tls.expiry import chain_expiries
from quorate.cluster.security.tls.listening import Port, TlsListener, close_after_backlog, ignore_connection_requests
from quorate.cluster.security.tls.names import NODE_URI, Certificate, certificate_of, verified_chain
from quorate.cluster.wire.draining import ROUND_TRIP_S
from quorate.cluster.wire.tcp import Address
from quorate.errors import BadRequest

CHECK_S = 1.0
"""The interval between checks for changed TLS files and expiring certificates. The files are also checked for each new connection."""
WARNING_S = 10.0
"""The minimum interval between log entries for handshakes that fail for the same reason. Without this limit, a client that retries many
times a second would flood the log.
"""
IN_USE_S = 86_400
"""How long a CA still counts as being in use after its last user has disconnected. A CA's users are the users whose
certificates it signed.
"""

Listening = asyncio.Server | TlsListener


class Contexts(NamedTuple):
    """The SSL contexts that were built from one verified set of files."""

    dialing: ssl.SSLContext
    for_peers: ssl.SSLContext
    for_clients: ssl.SSLContext
    """The server context for client connections. A client certificate is optional, because clients can log in with a token or a
    password.
    """
    for_services: Mapping[str, ssl.SSLContext]
    """A context like `for_clients` for the port of each service, because the protocols that ALPN offers are a property of the context."""
    own: Certificate
    authorities: frozenset[Certificate]
    ends_unix_s: Mapping[str, int]
    """The expiry time of each part of this node's certificate chain, as returned by `chain_expiries`."""


class FailedHandshakes:
    """Counts and logs failed handshakes. The node must log the reason, because the client sees only that its connection was closed."""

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
    """The TLS state of a node. Raises BadRequest if the files cannot be used.

    `hosts_of` returns the known hosts of a node, or of all nodes if it is called with None. A certificate for such a host identifies the
    node only while `trusts_hosts` returns True. `service_ports` has the `Port.name` of each port that a service will open.
    """

    def __init__(
        self,
        node: str,
        files: TlsFiles,
        *,
        is_required: bool,
        hosts_of: Callable[[str | None], Iterable[str]] = lambda node: (),
        trusts_hosts: Callable[[], bool] = bool,
        failed: FailedHandshakes | None = None,
        unix_s: Callable[[], float] = unix_s,
        service_ports: Sequence[str] = (),
    ) -> None:
        self.is_required = is_required
        self._node = node
        self._hosts_of = hosts_of
        self._trusts_hosts = trusts_hosts
        self._failed = failed or FailedHandshakes()
        self._unix_s = unix_s
        self._service_ports = service_ports
        self._origins: WeakKeyDictionary[ssl.SSLContext, _Origin] = WeakKeyDictionary()
        self._reloading = FileReloader(files, self._load)
        self._in_use = self._reloading.current()
        self._connections: list[_Connection] = []
        self._users_authorities: dict[Certificate, float] = {}
        """Maps each CA to the last time that a connected user had a certificate from that CA. The map is cleared when the node's
        certificates change.
        """
        self._log = structlog.get_logger()
        self.problem = ""
        """The reason why the current files could not be loaded, or an empty string if they are in use."""

    def contexts(self) -> Contexts:
        """Returns the contexts for the most recent files that loaded successfully."""
        if (newest := self._reloading.current()) is not self._in_use:
            self._use(newest)
            self._log.info("certificates loaded", ends=utc_date(min(newest.ends_unix_s.values())))
        return self._in_use

    def reload(self) -> str:
        """Reloads the files even if they appear unchanged. Returns an empty string on success, and otherwise the reason why the files
        cannot be used.
        """
        self._reloading.reload()
        self._use(self._reloading.current())
        return self._reloading.problem

    def _use(self, newest: Contexts) -> None:
        before, self._in_use = self._in_use, newest
        if newest.authorities != before.authorities or newest.own != before.own:
            self._users_authorities.clear()
        self._close_connections(lambda connection: _has_lost_trust(connection.authority, before.authorities, newest.authorities))

    def ends_unix_s(self) -> dict[str, int]:
        """Returns the expiry time of each part of this node's certificate chain.

        A trusted CA outside that chain is included only while users connect with certificates that it signed. As a result, an old CA that
        is left in the CA file after a rotation does not trigger an expiry alert.
        """
        ends = dict(self.contexts().ends_unix_s)
        for authority, used_s in self._users_authorities.items():
            if self._unix_s() - used_s < IN_USE_S:
                ends[AUTHORITY] = min(ends[AUTHORITY], authority.ends_unix_s)
        return ends

    def listen(self, port: Port, sockets: Sequence[socket.socket]) -> TlsListener:
        return TlsListener(
            port if self.is_required else port._replace(plaintext_response=None),
            sockets,
            context=lambda: self._context_for(port),
            on_connected=self._track,
            on_failed=self._failed.note,
        )

    def _context_for(self, port: Port) -> ssl.SSLContext:
        contexts = self.contexts()
        if not port.name:
            return contexts.for_peers if port.needs_certificate else contexts.for_clients
        context = contexts.for_services[port.name]
        context.set_alpn_protocols(port.alpn)  # The files are first loaded before the service has named its protocols.
        if port.allows_tls_1_2 and context.minimum_version != ssl.TLSVersion.TLSv1_2:
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
            context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")
        return context

    async def connect[AnyProtocol: asyncio.BaseProtocol](
        self, peer: str, make_protocol: Callable[[], AnyProtocol], addresses: Sequence[Address]
    ) -> tuple[asyncio.Transport, AnyProtocol]:
        """Opens a TLS connection to the named node (`peer`). Raises BadRequest if the server's certificate does not identify that node. If
        the name is empty, any node is accepted.
        """
        hosts = [*self._hosts_of(peer or None)] or [peer or self._node]

        def admit(transport: asyncio.Transport) -> None:
            if (presented := certificate_of(transport)) is not None and not (presented.nodes or self._trusts_hosts()):
                raise Untrusted(f"the server presented {presented}, but it needs {self._needed_by(peer or 'NAME')}")
            self._track(transport)

        connector = Connector(self.contexts().dialing, hosts, peer or None, accepts_plain=not self.is_required, on_connected=admit)
        try:
            return await connector.connect(make_protocol, addresses)
        except Untrusted as error:
            raise BadRequest(f"{peer}: {error}") from None

    def check_peer(self, peer: str, transport: asyncio.BaseTransport) -> None:
        """Raises BadRequest unless the remote end of this connection is allowed to identify itself as the node `peer`."""
        presented = certificate_of(transport)
        if self.is_required if presented is None else not self.is_node(presented, peer):
            raise BadRequest(f"the peer claiming to be {peer} presented {presented or 'no certificate'}; it needs {self._needed_by(peer)}")

    def is_node(self, presented: Certificate, node: str | None = None) -> bool:
        """Returns whether the certificate identifies the given node, or any node if `node` is None."""
        return presented.names_node(node, self._hosts_of(node) if self._trusts_hosts() else ())

    def _needed_by(self, node: str) -> str:
        needed = f"a certificate with the URI {NODE_URI}{node}"
        if self._trusts_hosts():
            return f"{needed} or, if it has no URI, for the host that members.{node}.peer specifies on {self._node}"
        return f"{needed} (docs/operations/certificates.md). If your CA cannot issue URIs, set tls.identify_by_host = true on all nodes"

    async def keep_checking(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            self.check()

    def check(self) -> None:
        """Loads changed files, and closes the connections whose certificates have expired."""
        if self.problem:
            self._reloading.reload()  # A certificate that was not yet valid may have become valid.
        self.contexts()
        before, self.problem = self.problem, self._reloading.problem
        if self.problem and self.problem != before:
            self._log.error(
                "could not load the new certificates", reason=self.problem, remedy="fix the files; the previous certificates remain in use"
            )
        now_s = self._unix_s()
        self._close_connections(lambda connection: connection.ends_unix_s < now_s)
        self._note_authorities(self._connections)

    def _note_authorities(self, connections: Iterable[_Connection]) -> None:
        used = {each.authority for each in connections if each.is_user_of_other and each.authority and not each.transport.is_closing()}
        self._users_authorities.update(dict.fromkeys(used, self._unix_s()))

    def _track(self, transport: asyncio.Transport) -> None:
        """Tracks a new connection. Raises Untrusted if the peer's CA was removed during the handshake."""
        origin, session = self._origin_of(transport), transport.get_extra_info("ssl_object")
        chain = verified_chain(session)
        if session.version() == "TLSv1.2" and (presented := session.getpeercert(binary_form=True)):
            chain = origin.resumable[presented] = chain or origin.resumable.get(presented, [])
            if min((each.ends_unix_s for each in chain), default=0) < self._unix_s():
                raise Untrusted("the certificate of a resumed session has expired")
        authority = chain[-1] if chain else None
        if _has_lost_trust(authority, origin.authorities, self._in_use.authorities):
            raise Untrusted(
                f"the CA that issued the peer's certificate, {chain[-1].subject}, was removed from this node's trusted CAs during "
                "the handshake"
            )
        is_user_of_other = bool(chain) and authority not in origin.chain and not self.is_node(chain[0])
        connection = _Connection(transport, min(each.ends_unix_s for each in (*origin.chain, *chain)), authority, is_user_of_other)
        self._connections.append(connection)
        self._note_authorities([connection])

    def _origin_of(self, transport: asyncio.Transport) -> _Origin:
        """Returns the certificates that were in use when the connection's handshake started. Newer files might have been loaded
        since then.
        """
        return self._origins[transport.get_extra_info("sslcontext")]

    def _close_connections(self, should_close: Callable[[_Connection], bool]) -> None:
        self._connections = [connection for connection in self._connections if not connection.transport.is_closing()]
        for connection in filter(should_close, self._connections):
            connection.transport.abort()

    def _load(self, files: TlsFiles) -> Contexts:
        dialing, for_peers = files.context(is_server=False), files.context(is_server=True)
        try:
            own, *issuers = _own_chain(dialing, for_peers)
        except ssl.SSLError as error:
            raise BadRequest(
                f"a peer that trusts {files.authority} would reject {files.certificate} as a node certificate: {reason_of(error)}"
            ) from None
        if not self.is_node(own, self._node):
            has_wildcard = self._trusts_hosts() and "*" in "".join(own.hosts)
            wildcards = "; a wildcard matches only the first label of a host name" if has_wildcard else ""
            raise BadRequest(f"{files.certificate} is {own}, but node {self._node} needs {self._needed_by(self._node)}{wildcards}")
        for_clients = files.context(is_server=True, verify=ssl.CERT_OPTIONAL)
        for_services = {name: files.context(is_server=True, verify=ssl.CERT_OPTIONAL) for name in self._service_ports}
        origin = _Origin([own, *issuers], frozenset(map(Certificate.decode, dialing.get_ca_certs())), {})
        self._origins.update(dict.fromkeys((dialing, for_peers, for_clients, *for_services.values()), origin))
        return Contexts(
            dialing, for_peers, for_clients, for_services, own, origin.authorities, chain_expiries(files, origin.chain, for_peers)
        )


class _Origin(NamedTuple):
    """The certificates from which an SSL context was built."""

    chain: Sequence[Certificate]
    authorities: frozenset[Certificate]
    resumable: dict[bytes, list[Certificate]]
    """The chain of each certificate that was verified with TLS 1.2. OpenSSL neither keeps nor checks it when a session is resumed."""


class _Connection(NamedTuple):
    transport: asyncio.Transport
    ends_unix_s: int
    authority: Certificate | None
    """The trusted CA at the end of the peer's chain, or None if the peer did not present a certificate."""
    is_user_of_other: bool
    """True if the peer is a user whose certificate was signed by a CA outside this node's own chain."""


async def listen(port: Port, hosts: Sequence[str], number: int, *, tls: NodeTls | None, backlog: int) -> Listening:
    """Starts listening, with TLS unless `tls` is None. Raises OSError if the port cannot be bound."""
    if tls is not None:
        families = {host: socket.AF_INET6 if ":" in host else socket.AF_INET for host in hosts}
        return tls.listen(port, [socket.create_server((host, number), family=family) for host, family in families.items()])
    return await asyncio.get_running_loop().create_server(port.make_protocol, hosts, number, backlog=backlog)


async def stop_accepting(listener: Listening, make_protocol: Callable[[], asyncio.BaseProtocol]) -> None:
    """Refuses new connections, but serves those that the kernel has already established, whose clients may have sent a request."""
    if sum(map(ignore_connection_requests, listener.sockets)):
        await asyncio.sleep(ROUND_TRIP_S)
    if isinstance(listener, TlsListener):
        await listener.stop_accepting()
        return
    copies = [each.dup() for each in listener.sockets]
    listener.close()
    connect = asyncio.get_running_loop().connect_accepted_socket
    # An error means that the client has already disconnected.
    await asyncio.gather(*(connect(make_protocol, accepted) for accepted, _ in close_after_backlog(copies)), return_exceptions=True)


def handshake_count(listener: Listening | None) -> int:
    """Returns the number of connections that have been accepted but are not being served yet."""
    return listener.pending_count if isinstance(listener, TlsListener) else 0


def _has_lost_trust(authority: Certificate | None, before: frozenset[Certificate], now: frozenset[Certificate]) -> bool:
    return authority in before and authority not in now


def _own_chain(dialing: ssl.SSLContext, accepting: ssl.SSLContext) -> list[Certificate]:
    """Returns this node's certificate chain, as verified by a peer that uses the same CA file."""
    return verified_chain(handshake_in_memory(dialing, accepting))
