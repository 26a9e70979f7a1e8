"""What a node tells about itself, typed. Fields that an older or newer node lacks have their empty value."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

from quorate.errors import ProtocolError


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member as the asked node knows it. `match` and what follows it are known to the leader only."""

    name: str = ""
    number: int = 0
    voter: bool = True
    promote: bool = False
    storage: str = ""
    peer_address: str = ""
    client_address: str = ""
    match: int | None = None
    state: str | None = None
    active: bool | None = None
    caught_up: bool | None = None
    """It follows the leader's log closely enough that commits would not wait for it."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """One group on the asked node."""

    role: str = ""
    term: int = 0
    leader: str = ""
    leader_address: str = ""
    leadership_ms: int = 0
    """For how long this node has seen neither the term nor the leader change."""
    commit: int = 0
    applied: int = 0
    first: int = 0
    last: int = 0
    durable: int = 0
    snapshot_index: int = 0
    keys: int = 0
    revision: int = 0
    members: tuple[MemberStatus, ...] = ()
    free_number: int | None = None
    """One that no member has or had; None once all were given."""
    refuses_writes: bool = False
    """A majority of its voters is low on disk."""
    caught_up: bool | None = None
    """Whether the node has caught up with the group's leader, as `/ready` requires. None from a node that does not report it."""


@dataclass(frozen=True, slots=True)
class NodeFact:
    """What holds for the asked node alone, in words for the page at a glance: its certificate, its refusals."""

    what: str = ""
    how: str = ""
    is_alarming: bool = False


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node."""

    node: str = ""
    number: int = 0
    cluster: str = ""
    storage: str = ""
    version: str = ""
    engine: str = ""
    incarnation: int = 0
    uptime_ms: int = 0
    ready: bool = False
    ready_detail: str = ""
    peer_address: str = ""
    client_address: str = ""
    http_address: str = ""
    disk_free_bytes: int = 0
    """For its data directory."""
    sync_p99_us: int = 0
    """What 99 of 100 writes to its log's disk took at most, in the last minute or two; 0 if there was none."""
    groups: Mapping[str, GroupStatus] = field(default_factory=dict)
    unknown_groups: tuple[str, ...] = ()
    """Peers speak of these, but this node does not host them."""
    data_directory: str = ""
    is_low_on_disk: bool = False
    last_backup_unix_ms: int = 0
    """When a backup of the cluster was last completed; 0 if this node knows of none."""
    facts: tuple[NodeFact, ...] = ()
    cluster_id: str = ""
    """What tells the cluster from every other of the same name; empty while the node does not know it."""
    store_bytes: int = 0
    """The memory that the data and history of all groups take."""
    quota_bytes: int = 0
    """The storage quota in force, which is the smallest of this node and the voters; 0 if there is none."""
    quota_node: str = ""
    """The node whose quota is in force."""
    is_over_quota: bool = False
    """True while writes that add data are refused."""
    disk_size_bytes: int = 0
    """The size of the file system that holds its data directory."""


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A snapshot that a node has just taken."""

    id: str = ""
    index: int = 0
    term: int = 0
    size: int = 0


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """Who a node is; it tells this even before it is part of a cluster."""

    node: str = ""
    cluster: str = ""
    storage: str = ""
    protocol: int = 0
    engine: str = ""
    version: str = ""
    peer_address: str = ""
    client_address: str = ""
    cluster_id: str = ""
    upgrade_finished: bool = False
    """Whether the node can no longer go back to the release before its own."""


T = TypeVar("T")


def decode_status(body: object) -> NodeStatus:
    """The reply to `status`. ProtocolError if it is none."""
    return decode(NodeStatus, body)


def decode(kind: type[T], body: object) -> T:
    """Reads one of this module's records from a reply. A nil counts as a missing field, and a value of another type is a ProtocolError."""
    given = _map(body)
    known: dict[str, Any] = {}
    for name, container, types in _fields(kind):  # type: ignore[arg-type]  # mypy does not see that a class is hashable
        value = given.get(name)
        if value is None:
            continue
        if container is Mapping:
            value = {str(key): decode(types[1], each) for key, each in _map(value).items()}
        elif container is tuple:
            if not isinstance(value, list):
                raise ProtocolError(f"{name} are a list, not {value!r:.100}")
            value = tuple(str(each) if types[0] is str else decode(types[0], each) for each in value)
        elif type(value) is not types[0]:
            raise ProtocolError(f"{name} of a status is {types[0].__name__}, not {value!r:.100}")
        known[name] = value
    return kind(**known)


@cache
def _fields(kind: type) -> list[tuple[str, object, tuple[Any, ...]]]:
    """Returns the name of each field, its generic type if it has one, and the types that its annotation names."""
    return [(name, get_origin(hint), get_args(hint) or (hint,)) for name, hint in get_type_hints(kind).items()]


def _map(body: object) -> Mapping[object, object]:
    if not isinstance(body, dict):
        raise ProtocolError(f"a status is a map, not {body!r:.100}")
    return body
