"""Services: everything that stands on replicated logs and is reached through the nodes that host them.

A service is one class, and an entry point of `quorate.services` names it. The key-value service is one; the runtime imports none of them.
The class itself says what is needed without a node: settings, a state machine, commands. Each node makes one instance of it, which answers
requests and tells about itself.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from pydantic import BaseModel, ConfigDict

from quorate.clock import Clock, unix_ms
from quorate.cluster.http.samples import Sample
from quorate.cluster.replicated_log import OWN_GROUP
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.wire.needs import OPERATOR, Permission, Verb
from quorate.cluster.wire.rpc import Caller, Method, ServerConnection
from quorate.errors import BadRequest
from quorate.protocols.core import StateMachine

if TYPE_CHECKING:  # `quorate` imports this module for the commands of services, and these would take it longer than all the rest
    from aiohttp.web import RouteDef
    from typer import Typer

    from quorate.cluster.replica.replica import Replica

ENTRY_POINTS = "quorate.services"
MACHINES = "quorate.machines"
"""Entry points that name a state machine alone: a function that makes a fresh one."""
KEYVALUE = EntryPoint("keyvalue", "quorate.cluster.kv.keyvalue_rpc:KeyValueService", ENTRY_POINTS)
ACCESS = EntryPoint("access", "quorate.cluster.node.access_service:AccessService", ENTRY_POINTS)
"""As pyproject.toml has them: the metadata of a checkout that was installed earlier may not list them."""


class HostingNode(ABC):
    """The node, as its services see it."""

    @property
    @abstractmethod
    def name(self) -> str: ...

    @property
    @abstractmethod
    def clock(self) -> Clock: ...

    def unix_ms(self) -> int:
        """The time of day, for what other nodes or people read; `clock` for how long something takes."""
        return unix_ms()

    @property
    @abstractmethod
    def replicas(self) -> "Iterable[Replica]":
        """Of all groups that are hosted here; none before the node is part of a cluster."""

    @abstractmethod
    def replica(self, group: str) -> "Replica":
        """BadRequest names the groups there are; Unavailable while the node is not part of a cluster yet."""

    @property
    def credentials(self) -> Credentials:
        """With which it is a client of the other nodes, with all rights."""
        return Credentials()

    def facts(self) -> "Iterable[Fact]":
        """Of all services."""
        return ()

    @abstractmethod
    def start(self, work: Coroutine[object, object, None]) -> "asyncio.Task[None]":
        """Run beside the requests until it ends, or is cancelled because the node stops. An error is logged."""

    @abstractmethod
    def answer(self, connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
        """Reply to a request with what `work` returns; a QuorateError that it raises becomes the reply."""


class Fact(NamedTuple):
    """A line of the page that shows the cluster at a glance."""

    what: str
    how: str
    is_alarming: bool = False
    path: str = ""
    """Of a page of this node that tells more."""


class NoSettings(BaseModel):
    """Of a service that has none."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Service:
    """What a subclass leaves out, its service does not have."""

    name: ClassVar[str]
    """That of its entry point, of its section in the configuration, and of its state machine in a group's settings."""
    Settings: ClassVar[type[BaseModel]] = NoSettings
    """The section `[services.NAME]` of a node's configuration; in the environment QUORATE_SERVICES__NAME__FIELD."""

    groups: ClassVar[Sequence[str]] = ()
    """Groups with this state machine that every node hosts, without being told to: their names begin with "_". They count for
    /ready unless they have stopped, and an engine that loses acknowledged writes does not host them."""
    http_modules: ClassVar[Sequence[str]] = ()
    """Modules that only `routes`, `samples` or `facts` need. A thread imports them at the first HTTP request that is not a probe, and
    `routes` is called after that. If a service has routes and names no module, all of this happens when the node starts."""

    @classmethod
    def machine(cls) -> StateMachine | None:
        """A fresh state machine, for a group whose `machine` is this service."""
        return None

    @classmethod
    def add_commands(cls, app: "Typer") -> None:
        """Add sub-commands to `quorate`."""

    @classmethod
    def workloads(cls) -> Mapping[str, type]:
        """What clients may do in `quorate chaos run --workload` and `quorate compare --workload`, by name: subclasses of
        quorate.testkit.chaos.Workload."""
        return {}

    def __init__(self, node: HostingNode, settings: BaseModel) -> None:
        """`settings` is an instance of Settings. The node hosts nothing yet."""
        self.node = node

    def methods(self) -> Mapping[str, Method]:
        """What clients may call at the node's client port. A handler may also send notifications over its connection."""
        return {}

    def routes(self) -> "Iterable[RouteDef]":
        """For the node's HTTP port. A QuorateError that a handler raises becomes an answer in JSON."""
        return ()

    def hosts(self) -> Iterable[str]:
        """Names for the node's HTTP port beside those of `http.hosts`."""
        return ()

    async def trim_history(self, replica: "Replica", keep_bytes: int) -> None:
        """Proposes commands that reduce the `history_bytes` of the group's machine to `keep_bytes`. The storage quota calls this on the
        leader, one call at a time, and calls it again if too much is left."""

    def may_use_quota_reserve(self, command: bytes) -> bool:
        """Returns whether a command that adds data may exceed the storage quota a little, because removing data depends on it."""
        return False

    def needs_of_route(self, method: str, path: str) -> Iterable[Permission]:
        """The rights of whoever may ask for one of its routes."""
        return OPERATOR

    def needs_to_propose(self, replica: "Replica", command: bytes) -> Iterable[Permission]:
        """The rights of whoever may propose this to its state machine. Asked before the command is in the log, and at one node alone."""
        return Permission(Verb.WRITE, replica.group), Permission(Verb.READ, replica.group)

    @staticmethod
    def written_key(command: bytes) -> bytes | None:
        """An optimisation: a key, if the right to write it is all that this command needs, and there is nothing to claim."""
        return None

    def needs_to_query(self, replica: "Replica", query: bytes) -> Iterable[Permission]:
        return (Permission(Verb.READ, replica.group),)

    @staticmethod
    def restricted(replica: "Replica", query: bytes, caller: Caller) -> bytes | Callable[[], bytes]:
        """Returns the query, or a function that answers it without the keys that the caller may not read."""
        return query

    @staticmethod
    def redacted(group: str, result: bytes, caller: Caller) -> bytes:
        """Returns the result of a command without the keys that the caller may not read."""
        return result

    def claim(self, replica: "Replica", command: bytes, owner: bytes) -> bytes | None:
        """The command to propose in place of this one, if it makes something that belongs to the user with this tag."""
        return None

    def samples(self) -> Iterable[Sample]:
        """For /metrics, read when it is asked."""
        return ()

    def facts(self) -> Iterable[Fact]:
        """Returns lines for the dashboard. Every operator sees them, so they must not name keys that the viewer may not read."""
        return ()

    def status(self, replica: "Replica") -> Mapping[str, object]:
        """Fields for the status of this group: plain types only."""
        return {}

    async def lead(self, replica: "Replica") -> None:
        """Runs where this node leads the group, for each group, once everything that was committed before is applied here. Cancelled when
        the node no longer leads; started again after an error, and not after it has returned."""


@cache
def installed() -> Mapping[str, type[Service]]:
    """All services by name."""
    points = {point.name: point for point in (KEYVALUE, ACCESS, *entry_points(group=ENTRY_POINTS))}
    return {name: _load(point) for name, point in points.items()}


def settings_of_services() -> Mapping[str, type[BaseModel]]:
    """By the name of the service."""
    return {name: service.Settings for name, service in installed().items()}


def groups_of_services() -> Mapping[str, str]:
    """The service of each group that one brings."""
    owners: dict[str, str] = {}
    for name, service in installed().items():
        for group in service.groups:
            if not group.startswith(OWN_GROUP):
                raise BadRequest(f"service {name!r}: the name of a group that it brings begins with {OWN_GROUP!r}, not {group!r}")
            if (owner := owners.setdefault(group, name)) != name:
                raise BadRequest(f"service {name!r}: the group {group!r} is that of {owner} already; choose another name")
    return owners


def _load(point: EntryPoint) -> type[Service]:
    where = f"service {point.name!r} ({point.value})"
    try:
        found = point.load()
    except (ImportError, AttributeError) as error:
        raise BadRequest(f"{where} cannot be imported: {error}; mend or uninstall the package that brings it") from None
    if not isinstance(found, type) or not issubclass(found, Service):
        raise BadRequest(f"{where} is no subclass of quorate.services.Service")
    if found.name != point.name:
        raise BadRequest(f"{where} calls itself {found.name!r}: give its entry point that name")
    return found


def make_machine(name: str) -> StateMachine:
    """A fresh state machine of this name. BadRequest lists the known names."""
    services = installed()
    machine = services[name].machine() if name in services else None
    if machine is not None:
        return machine
    alone = {point.name: point for point in entry_points(group=MACHINES)}
    if name not in alone:
        known = {*alone, *(each for each, service in services.items() if service.machine() is not None)}
        raise BadRequest(f"machine: unknown state machine {name!r}; known: {', '.join(sorted(known))}")
    make: Callable[[], StateMachine] = alone[name].load()
    return make()
