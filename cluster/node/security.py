"""Sets up a node's TLS and access control from its settings, and provides the related RPC methods and status reports."""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence

from quorate.clock import utc_date
from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.node.monitoring.metrics import Reading
from quorate.cluster.node.services import HostingNode, StatusLine, listeners_of_services
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP
from quorate.cluster.security.access.accounts import Accounts
from quorate.cluster.security.access.audit import Audit
from quorate.cluster.security.access.control import AccessControl, ConnectedCaller
from quorate.cluster.security.exposure import check_listeners
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.security.tls.node import FailedHandshakes, NodeTls
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANY_USER, ANYBODY, OPERATOR
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.tcp import split_address
from quorate.errors import BadRequest, QuorateError
from quorate.protocols.core import Member

BARRIER_S, BARRIER_RETRY_S = 5.0, 0.1
"""The timeout for refreshing this node's copy of the users and roles, and the delay between attempts."""
URI_COMMANDS_VERSION = 7
"""The command version from which all members have checked at their start that their certificates have the node URI."""
EXPIRY_ALARM_S = 14 * 86_400
"""The remaining validity of a certificate below which the dashboard raises an alarm. The value matches deploy/alerts.yaml."""
REMEDY = (
    "require TLS and access control on all nodes (docs/operations/security.md). If only trusted machines can reach the port, or until "
    "a running cluster is secured, add `insecure = true` as the first line of the configuration file, or pass --set insecure=true"
)


def check_exposure(config: NodeConfig) -> None:
    """Raises ConfigError if the node would serve other machines without access control.

    The HTTP port is left to `HttpGuard`, because it serves the probes and metrics to other machines in any case.
    """
    if config.access.mode != "required":
        listeners = {"client.listen": config.client.listen, "peer.listen": config.peer.listen, **listeners_of_services(config)}
        try:
            check_listeners(listeners, insecure=config.insecure, harm="read and change all data", remedy=REMEDY)
        except BadRequest as error:
            raise ConfigError(error.message) from None


def check_start(config: NodeConfig) -> None:
    """Raises ConfigError if the node would be exposed or its TLS files are unusable. The data directory is not opened."""
    check_exposure(config)
    _tls_of(config, lambda node: _peer_hosts(config, (), node), lambda: config.tls.identify_by_host, FailedHandshakes())


class NodeSecurity:
    """The TLS and access control of one node.

    `tls` is None if TLS is off. `access` is None if `access.mode` is "open". `connections_max` is the maximum total number of client
    connections.
    """

    def __init__(self, node: HostingNode, config: NodeConfig, connections_max: int) -> None:
        self._node = node
        self._config = config
        self._directory: DataDirectory | None = None
        self.failed_handshakes = FailedHandshakes()
        self._service_addresses = [*listeners_of_services(config).values()]
        self.tls = _tls_of(config, self._peer_hosts, self._trusts_hosts, self.failed_handshakes)
        self._audit = Audit(config.node, node.unix_ms)
        self.access: AccessControl | None = None
        if self.tls is not None and config.access.mode != "open":
            self.access = AccessControl(
                is_required=config.access.mode == "required",
                administrators=config.access.administrators,
                audit=self._audit,
                audits_writes=config.access.audit == "writes",
                is_node=self.tls.is_node,
                now_ms=node.clock.now_ms,
                connections_max=connections_max // 2,
            )

    @property
    def credentials(self) -> Credentials:
        """The credentials that this node uses as a client of the other nodes."""
        tls = self._config.tls
        if tls.mode == "off":
            return Credentials()
        return Credentials(authority=tls.authority, certificate=tls.certificate, key=tls.key, accepts_plain=tls.mode == "both")

    def reload_certificates(self) -> str:
        """Reloads the TLS files, and returns a description of the outcome."""
        if self.tls is None:
            return 'none, tls.mode is "off"'
        if problem := self.tls.reload():
            return f"the previous certificates stay in use: {problem}"
        return f"valid until {utc_date(min(self._expiry_unix_s().values()))}"

    def http_hosts(self) -> set[str]:
        """Returns the host names that this node accepts in addition to `http.hosts`."""
        config = self._config
        addresses = [
            config.http.listen,
            config.client_address,
            *self._service_addresses,
            *(member.client_address for member in self._members()),
        ]
        in_certificate = self.tls.contexts().own.hosts if self.tls is not None else ()
        return {*(split_address(address)[0].lower() for address in addresses if address), *self._peer_hosts(None), *in_certificate}

    def on_opened(self, directory: DataDirectory) -> None:
        self._directory = directory

    def _trusts_hosts(self) -> bool:
        """Until an upgrade is finished, a member of an earlier release may still have a certificate without the node URI."""
        directory = self._directory
        is_upgrading = directory is not None and directory.incarnation > 1 and directory.commands_version < URI_COMMANDS_VERSION
        return is_upgrading or self._config.tls.identify_by_host

    def _peer_hosts(self, node: str | None) -> list[str]:
        return _peer_hosts(self._config, self._members(), node)

    def _members(self) -> Sequence[Member]:
        return next((replica.core.configuration.members for replica in self._node.replicas if replica.group == DEFAULT_GROUP), ())

    def on_hosted(self, replica: Replica) -> None:
        if replica.group == ACCESS_GROUP and self.access is not None:
            self._node.start(self._load_users())
            replica.on_suspended.append(self._reload_users)

    def _reload_users(self) -> None:
        if self.access is not None and self.access.knows_users:
            self.access.forget_users()
            self._node.start(self._load_users())

    async def _load_users(self) -> None:
        while True:
            try:
                return await self._catch_up()
            except QuorateError:
                await asyncio.sleep(BARRIER_RETRY_S)

    async def _catch_up(self) -> None:
        """Waits until all earlier changes to users and roles are in effect on this node."""
        replica = self._node.replica(ACCESS_GROUP)
        await replica.barrier(timeout=BARRIER_S)
        assert isinstance(replica.machine, Accounts), replica.machine
        if self.access is not None and not self.access.knows_users:
            self.access.follow(replica.machine)

    # RPC methods

    def methods(self) -> dict[str, Method]:
        return {
            "login": Method(self._login, (str, str), ANYBODY),
            "access_catch_up": Method(lambda connection, id: self._node.answer(connection, id, self._catch_up()), (), ANY_USER),
            "access_refused": Method(self._refused, (), OPERATOR),
            "security": Method(lambda connection, id: connection.reply(id, self._status()), (), OPERATOR),
        }

    def _login(self, connection: ServerConnection, id: int, user: str, secret: str) -> None:
        if isinstance(connection.caller, ConnectedCaller):
            self._node.answer(connection, id, connection.caller.log_in(user, secret))
        else:
            connection.reply(id, "")

    def _refused(self, connection: ServerConnection, id: int) -> None:
        caller = connection.caller
        connection.reply(id, self._audit.listed(lambda group: caller is None or caller.may_read(group, b"", b"")))

    # Status reports

    def _status(self) -> Mapping[str, object]:
        return {
            "tls": self._config.tls.mode,
            "access": self._config.access.mode,
            "administrators": self._config.access.administrators,
            "ends_unix_s": self._expiry_unix_s(),
            "problem": self.tls.problem if self.tls is not None else "",
        }

    def _expiry_unix_s(self) -> dict[str, int]:
        return self.tls.ends_unix_s() if self.tls is not None else {}

    def readings(self) -> Iterator[Reading]:
        for file, ends in self._expiry_unix_s().items():
            yield "certificate_expiry_timestamp_seconds", {"file": file}, ends
        yield "tls_files_unusable", {}, int(self.tls is not None and bool(self.tls.problem))
        yield "tls_handshakes_failed", {}, self.failed_handshakes.count
        yield "access_refusals", {}, self._audit.refusal_count

    def facts(self) -> Iterator[StatusLine]:
        config = self._config
        yield StatusLine("security", f"TLS {config.tls.mode}, access {config.access.mode}")
        if self.tls is not None:
            file, ends = min(self._expiry_unix_s().items(), key=lambda item: item[1])
            when = f"the {file} of {config.node} expires on {utc_date(ends)}"
            yield StatusLine("certificates", when, is_alarming=ends - self._node.unix_ms() / 1000 < EXPIRY_ALARM_S)
            if self.tls.problem:
                yield StatusLine("new certificates", f"not in use: {self.tls.problem}", is_alarming=True)
        if self.access is not None:
            yield StatusLine("refusals", f"{self._audit.refusal_count:,} on {config.node} since it started")


def _peer_hosts(config: NodeConfig, members: Sequence[Member], node: str | None) -> list[str]:
    """Returns the peer host names of `node`, or of all nodes if `node` is None.

    The names come from the cluster membership and the settings. Addresses that a connecting peer reports about itself are not trusted.
    """
    known = [
        *((member.name, member.peer_address) for member in members),
        *((name, member.peer) for name, member in config.members.items()),
        (config.node, config.peer_address),
    ]
    return [split_address(address)[0].lower() for name, address in known if address and node in (None, name)]


def _tls_of(
    config: NodeConfig, hosts_of: Callable[[str | None], list[str]], trusts_hosts: Callable[[], bool], failed: FailedHandshakes
) -> NodeTls | None:
    tls = config.tls
    if tls.mode == "off":
        return None
    assert tls.authority is not None, tls
    try:
        files = TlsFiles(tls.authority, tls.certificate, tls.key)
        return NodeTls(
            config.node,
            files,
            is_required=tls.mode == "required",
            hosts_of=hosts_of,
            trusts_hosts=trusts_hosts,
            failed=failed,
            service_ports=[*listeners_of_services(config)],
        )
    except BadRequest as error:
        raise ConfigError(f"tls: {error.message}") from None
