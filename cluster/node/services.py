"""Defines the interface for services. A service is built on replicated logs, and clients reach it through the nodes that host it.

A service is a class that is registered under the `quorate.services` entry point. Even the key-value store is a service, and the runtime
does not import any service directly. The class itself provides everything that does not require a running node: settings, a state machine
and CLI commands. Each node creates one instance of the class, and that instance handles requests and reports the service's status.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import ClassVar, NamedTuple

from pydantic import BaseModel, ConfigDict
lazy from aiohttp.web import RouteDef
lazy from typer import Typer

from quorate.clock import Clock, unix_ms
from quorate.cluster.http.samples import Sample
from quorate.cluster.replicated_log import OWN_GROUP
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.wire.methods import Caller, Method
from quorate.cluster.wire.permissions import OPERATOR, Permission, Verb
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest
from quorate.protocols.core import StateMachine
lazy from quorate.cluster.config.settings import NodeConfig
lazy from quorate.cluster.http.guard import HttpGuard
lazy from quorate.cluster.peers.peers import PeerNetwork
lazy from quorate.cluster.replica.replica import Replica
lazy from quorate.cluster.security.access.control import AccessControl
lazy from quorate.cluster.wire.budgets import Budgets

ENTRY_POINTS = "quorate.services"
MACHINES = "quorate.machines"
"""The entry point group for standalone state machines. Each entry point is a function that creates a new state machine."""
KEYVALUE = EntryPoint("keyvalue", "quorate.cluster.kv.keyvalue_rpc:KeyValueService", ENTRY_POINTS)
ACCESS = EntryPoint("access", "quorate.cluster.node.access_service:AccessService", ENTRY_POINTS)
ETCD = EntryPoint("etcd", "quorate.cluster.etcd.service:EtcdService", ENTRY_POINTS)
"""The built-in entry points, as declared in pyproject.toml.

They are repeated here because the package metadata of an older editable installation might not list them.
"""


class HostingNode(ABC):
    """The interface through which a service uses the node that hosts it.

    The node passes itself to the constructor of each `Service`, which stores it as `self.node`.

    Example:
        ```python
        async def total(self) -> int:
            return int(await self.node.replica("counters").query(b"", timeout=5))
        ```
    """

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of the node."""

    @property
    @abstractmethod
    def clock(self) -> Clock:
        """The node's monotonic clock, for measuring durations."""

    def unix_ms(self) -> int:
        """Returns the wall-clock time in milliseconds since the Unix epoch.

        Use it for timestamps that people or other nodes read. Use `clock` to measure durations.
        """
        return unix_ms()

    @property
    @abstractmethod
    def replicas(self) -> Iterable[Replica]:
        """The replicas of all groups that this node hosts. It is empty until the node has joined a cluster."""

    @abstractmethod
    def replica(self, group: str) -> Replica:
        """Returns this node's replica of a group.

        Args:
            group: The name of the group.

        Raises:
            BadRequest: The group does not exist. The message lists the existing groups.
            Unavailable: The node has not joined a cluster yet, or the group belongs to a service and is not hosted yet.
        """

    @property
    def credentials(self) -> Credentials:
        """The credentials that this node uses as a client of the other nodes. These credentials have all permissions."""
        return Credentials()

    @property
    def cluster_id(self) -> str:
        """The ID that distinguishes this cluster from others with the same name. It is empty until the node has joined a cluster."""
        return ""

    @property
    def election_timeout_ms(self) -> int:
        """The setting `timing.election_timeout_ms`."""
        return 1000

    @property
    def is_over_quota(self) -> bool:
        """True while the data on this node has reached the storage quota."""
        return False

    @property
    def uses_tls(self) -> bool:
        """True if the node's ports accept TLS, which is the case unless `tls.mode` is "off"."""
        return False

    @property
    def access(self) -> AccessControl | None:
        """The node's access control, or None if `access.mode` is "open".

        The node applies it to RPC methods and HTTP routes. A service that opens a port must apply it to the requests on that port.
        """
        return None

    def is_known_host(self, host_header: str, transport: asyncio.BaseTransport | None = None) -> bool:
        """Returns True if the node's HTTP port would accept a `Host` header. Rejecting other hosts protects against DNS rebinding.

        Args:
            host_header: The value of the header, with or without a port.
            transport: The connection of the request. If it is given, the address at which the request arrived is accepted too.
        """
        return False

    @property
    def http_guard(self) -> HttpGuard:
        """The checks that the node's HTTP port applies to a request.

        :meta private:
        """
        return HttpGuard()

    def service_of(self, group: str) -> Service:
        """Returns the service that provides the group's state machine, or a base `Service` if no service provides it.

        :meta private:
        """
        return Service(self, NoSettings())

    budgets: Budgets
    """The time and the memory that the clients of all ports share.

    :meta private:
    """

    peers: PeerNetwork
    """The connections to the other nodes.

    :meta private:
    """

    is_restarting = False
    """True for the first few seconds after a restart, until the node is ready. A service's port should let requests wait meanwhile."""

    def health(self) -> tuple[bool, str]:
        """Returns False and the reason if the node needs a restart. `/health` reports the same."""
        return True, ""

    def ready(self) -> tuple[bool, str]:
        """Returns whether the node is ready to serve clients, and otherwise the reason. `/ready` reports the same."""
        return True, ""

    def _is_ready_in(self, group: str) -> bool:
        """Returns True if the node has caught up with the leader of a group that it hosts."""
        return True

    def facts(self) -> Iterable[StatusLine]:
        """Returns the dashboard status lines of the node and all its services."""
        return ()

    @abstractmethod
    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Runs a coroutine in the background until it finishes or the node stops.

        An exception from the coroutine is logged, and does not stop the node.

        Args:
            work: The coroutine to run.

        Returns:
            The task, which the node cancels when it stops.
        """

    @abstractmethod
    def answer(self, connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
        """Runs a coroutine in the background and responds to a request with its result.

        Args:
            connection: The connection on which the request arrived.
            id: The id of the request.
            work: The coroutine that computes the result. If it raises a `QuorateError`, that error is sent to the client instead.
                Any other exception is logged, and fails only this request. The coroutine is cancelled when the node stops.
        """


class StatusLine(NamedTuple):
    """One line in the Status section of the dashboard's overview page."""

    label: str
    """The subject of the line. Lines with the same label are shown together."""
    value: str
    is_alarming: bool = False
    """True if the line is also shown as an alarm."""
    path: str = ""
    """The path of a page on this node that has more details."""


class ServicePort(NamedTuple):
    """What a service serves on its own port. `Service.open_port` returns it."""

    make_protocol: Callable[[], asyncio.BaseProtocol]
    """Creates the protocol of a new connection. With TLS, it is called after the handshake."""
    connection_count: Callable[[], int]
    """Returns the number of open connections, which count towards the node's limit on client connections."""
    close: Callable[[], Awaitable[None]]
    """Closes the open connections. The node calls it at a stop, after it has stopped listening."""
    alpn: Sequence[str] = ()
    """The protocols that TLS offers by ALPN, the preferred one first."""
    plaintext_response: bytes = b""
    """The response to a client that does not use TLS although `tls.mode` is "required". The connection is then closed."""


class NoSettings(BaseModel):
    """The settings model of a service that has no settings."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Service:
    """The base class for services that run on Quorate's nodes.

    A subclass sets `name` and overrides only the hooks that it needs. Register the subclass under the `quorate.services` entry point of its
    package. Each node then creates one instance of the subclass.

    Args:
        node: The hosting node, which is stored as `self.node`. The node does not host any groups yet when the service is created.
        settings: An instance of the service's `Settings` model.

    Example:
        ```python
        class CounterService(Service):
            name = "counter"

            @classmethod
            def machine(cls):
                return Counter()

            def methods(self):
                return {"counter_total": Method(self.total, (), ANY_USER)}

            def total(self, connection, id):
                replica = self.node.replica("counters")
                self.node.answer(connection, id, replica.query(b"", timeout=5))
        ```
    """

    name: ClassVar[str]
    """The name of the service.

    The service's entry point and configuration section must have the same name. A group selects the service's state machine by using this
    name in its `machine` setting.
    """
    Settings: ClassVar[type[BaseModel]] = NoSettings
    """The pydantic model for the `[services.NAME]` section of a node's configuration. The corresponding environment variables are
    `QUORATE_SERVICES__NAME__FIELD`.
    """

    groups: ClassVar[Sequence[str]] = ()
    """The names of groups to create automatically on every node. The groups use this service's state machine, and each name must begin with
    `_`.

    A node is ready (`/ready`) only when these groups are ready, but groups that have stopped are ignored. The groups are not hosted if the
    cluster runs an engine that can lose acknowledged writes.
    """
    http_modules: ClassVar[Sequence[str]] = ()
    """The names of modules that are needed only by `routes`, `samples` or `facts`, and that can therefore be imported lazily.

    A thread imports these modules when the first HTTP request other than `/health` or `/ready` arrives, and `routes` is called afterwards.
    If a service has routes but lists no modules, the routes are built when the node starts.
    """

    allows_tls_1_2 = False
    """True if the service's own port accepts TLS 1.2 as well as 1.3."""

    @classmethod
    def machine(cls) -> StateMachine | None:
        """Creates a state machine for a group whose `machine` setting names this service.

        Returns:
            A new state machine, or None if the service does not provide one.
        """
        return None

    @classmethod
    def add_commands(cls, app: Typer) -> None:
        """Adds subcommands to the `quorate` command.

        Args:
            app: The Typer application of the command.
        """

    @classmethod
    def workloads(cls) -> Mapping[str, type]:
        """Returns the workloads that the service provides for `quorate chaos run --workload` and `quorate compare --workload`.

        Returns:
            Subclasses of `quorate.testkit.chaos.Workload`, keyed by name.
        """
        return {}

    @classmethod
    def listen_address(cls, settings: BaseModel) -> str:
        """Returns the `host:port` address of the service's own port, or an empty string if the service has no port.

        Errors and logs call the address `services.NAME.listen`. As for the client port, a new node refuses to start if other machines could
        reach the address while access control is not required.

        Args:
            settings: An instance of the service's `Settings` model.
        """
        return ""

    def __init__(self, node: HostingNode, settings: BaseModel) -> None:
        self.node = node

    def open_port(self) -> ServicePort:
        """Prepares the service's own port. A service that overrides `listen_address` must override this method too.

        The node calls it once, in the event loop, before it listens on `listen_address`. The node does not host any groups yet at that
        time. An embedded node opens no ports. The node applies TLS and its limits on connections, and the service applies `node.access`.
        """
        raise NotImplementedError(f"service {self.name!r} has a listen address, so it must override open_port")

    def announce_stop(self) -> None:
        """Asks the clients of the service's port to go elsewhere. The node calls it at the start of a graceful stop."""

    async def drain_port(self) -> None:
        """Waits until the requests that the service's port has accepted are finished.

        The node calls it after it has transferred leadership, and then closes the port. It is cancelled 5 s after the start of the stop.
        """

    def on_hosted(self, replica: Replica) -> None:
        """Is called once for each group when the node starts to host it, whichever state machine the group has.

        Args:
            replica: The replica of the group.
        """

    def methods(self) -> Mapping[str, Method]:
        """Returns the RPC methods that clients can call on the node's client port, keyed by name.

        In addition to responding, a method's handler can send notifications over the client's connection.
        """
        return {}

    def routes(self) -> Iterable[RouteDef]:
        """Returns the aiohttp routes that the service adds to the node's HTTP port.

        A `QuorateError` raised by a handler is returned to the client as JSON.
        """
        return ()

    def hosts(self) -> Iterable[str]:
        """Returns host names that the node's HTTP port accepts in addition to `http.hosts`."""
        return ()

    async def trim_history(self, replica: Replica, keep_bytes: int) -> None:
        """Proposes commands that reduce the `history_bytes` of a group's state machine.

        The node calls this method on the group's leader to enforce the storage quota. Calls for the same group never overlap. The method is
        called again if too much history remains.

        Args:
            replica: The replica of the group.
            keep_bytes: The amount of history to keep, in bytes.
        """

    def may_use_quota_reserve(self, command: bytes) -> bool:
        """Returns True if a command that adds data is allowed to exceed the storage quota slightly.

        Return True for commands that an application must run before it can remove data, for example a command that acquires a lock.

        Args:
            command: The encoded command.
        """
        return False

    def _may_exceed_quota(self, command: bytes, exceeded_count: int) -> bool:
        """Lets a service that bounds its own excess accept a command. `exceeded_count` tells one shortage from the next."""
        return False

    def needs_of_route(self, method: str, path: str) -> Iterable[Permission]:
        """Returns the permissions required to request one of the service's routes. The default is `OPERATOR`.

        Args:
            method: The HTTP method of the request.
            path: The path of the route, as it was declared in `routes`.
        """
        return OPERATOR

    def needs_to_propose(self, replica: Replica, command: bytes) -> Iterable[Permission]:
        """Returns the permissions required to propose a command. The default is read and write access to the entire group.

        This method is called on one node only, before the command is appended to the log.

        Args:
            replica: The replica of the group.
            command: The encoded command.
        """
        return Permission(Verb.WRITE, replica.group), Permission(Verb.READ, replica.group)

    @staticmethod
    def written_key(command: bytes) -> bytes | None:
        """Returns the key that a command writes. Overriding this method is optional, and speeds up the access check.

        Args:
            command: The encoded command.

        Returns:
            The key, or None if the full access check is needed. Return a key only if write permission for that key is sufficient and the
            `claim` method would not modify the command.
        """
        return None

    def needs_to_query(self, replica: Replica, query: bytes) -> Iterable[Permission]:
        """Returns the permissions required to run a query. The default is read access to the entire group.

        Args:
            replica: The replica of the group.
            query: The encoded query.
        """
        return (Permission(Verb.READ, replica.group),)

    @staticmethod
    def restricted(replica: Replica, query: bytes, caller: Caller) -> bytes | Callable[[], bytes]:
        """Restricts a query to the keys that the caller is allowed to read.

        Args:
            replica: The replica of the group.
            query: The encoded query.
            caller: The caller, whose `may_read` method checks a key.

        Returns:
            Either the query to run, or a function that computes the query's result and omits the keys that the caller cannot read.
        """
        return query

    @staticmethod
    def redacted(group: str, result: bytes, caller: Caller) -> bytes:
        """Removes the keys that the caller is not allowed to read from a command's result, and returns the filtered result.

        Args:
            group: The name of the group.
            result: The result that the state machine returned.
            caller: The caller, whose `may_read` method checks a key.
        """
        return result

    def claim(self, replica: Replica, command: bytes, owner: bytes) -> bytes | None:
        """Rewrites a command that creates a resource, such as a lease, so that the calling user becomes the resource's owner.

        Args:
            replica: The replica of the group.
            command: The encoded command.
            owner: The tag that identifies the user.

        Returns:
            The command to propose instead, or None to propose the original command.
        """
        return None

    def samples(self) -> Iterable[Sample]:
        """Returns the service's metrics. This method is called for each request to `/metrics`."""
        return ()

    def facts(self) -> Iterable[StatusLine]:
        """Returns status lines for the dashboard.

        Every operator sees these lines, so they must not contain keys that require read permission.
        """
        return ()

    def _shared_facts(self) -> Iterable[StatusLine]:
        """Returns the lines that only this node knows. They are part of its status, so that the dashboard of every node shows them."""
        return ()

    def status(self, replica: Replica) -> Mapping[str, object]:
        """Returns additional fields for a group's status. The values must be built-in types such as strings, numbers and lists.

        Args:
            replica: The replica of the group.
        """
        return {}

    async def lead(self, replica: Replica) -> None:
        """Performs the service's leader-only work for a group.

        This method is called for each group that this node leads, once all previously committed entries have been applied locally. The call
        is cancelled when the node loses leadership. The method is called again if it raises an exception, but not if it returns normally.

        Args:
            replica: The replica of the group.
        """


@cache
def installed_services() -> Mapping[str, type[Service]]:
    """Returns all installed services, keyed by name."""
    points = {point.name: point for point in (KEYVALUE, ACCESS, ETCD, *entry_points(group=ENTRY_POINTS))}
    return {name: _load(point) for name, point in points.items()}


def settings_of_services() -> Mapping[str, type[BaseModel]]:
    """Returns the settings model of each service, keyed by service name."""
    return {name: service.Settings for name, service in installed_services().items()}


def settings_of(service: type[Service], config: NodeConfig) -> BaseModel:
    """Returns the section of a node's configuration that belongs to a service, or the service's defaults."""
    return getattr(config.services, service.name, None) or service.Settings()


def listen_setting(service: str) -> str:
    """Returns the name of the setting that holds the address of a service's port."""
    return f"services.{service}.listen"


def listeners_of_services(config: NodeConfig) -> dict[str, str]:
    """Returns the addresses that the services of a node listen on, keyed by setting name."""
    addresses = {listen_setting(name): kind.listen_address(settings_of(kind, config)) for name, kind in installed_services().items()}
    return {setting: address for setting, address in addresses.items() if address}


def groups_of_services() -> Mapping[str, str]:
    """Maps each service group to the name of the service that provides it."""
    owners: dict[str, str] = {}
    for name, service in installed_services().items():
        for group in service.groups:
            if not group.startswith(OWN_GROUP):
                raise BadRequest(f"service {name!r}: the names of its groups must begin with {OWN_GROUP!r}, got {group!r}")
            if (owner := owners.setdefault(group, name)) != name:
                raise BadRequest(f"service {name!r}: the group {group!r} already belongs to {owner}; choose another name")
    return owners


def _load(point: EntryPoint) -> type[Service]:
    where = f"service {point.name!r} ({point.value})"
    try:
        found = point.load()
    except (ImportError, AttributeError) as error:
        raise BadRequest(f"{where} cannot be imported: {error}; fix or uninstall the package that provides it") from None
    if not isinstance(found, type) or not issubclass(found, Service):
        raise BadRequest(f"{where} is not a subclass of quorate.services.Service")
    if found.name != point.name:
        raise BadRequest(f"{where} has the name {found.name!r}, which differs from the name of its entry point; the two names must match")
    return found


def make_machine(name: str) -> StateMachine:
    """Creates the state machine with the given name. If the name is unknown, raises a `BadRequest` that lists the known names."""
    services = installed_services()
    machine = services[name].machine() if name in services else None
    if machine is not None:
        return machine
    alone = {point.name: point for point in entry_points(group=MACHINES)}
    if name not in alone:
        known = {*alone, *(each for each, service in services.items() if service.machine() is not None)}
        raise BadRequest(f"machine: unknown state machine {name!r}; available state machines: {', '.join(sorted(known))}")
    make: Callable[[], StateMachine] = alone[name].load()
    return make()
