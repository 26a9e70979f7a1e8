"""Typed records for the status that a node reports. A field that an older or newer node omits keeps its default value."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, get_args, get_origin, get_type_hints

from quorate.errors import ProtocolError


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member of a group, as seen by the queried node. Only the leader reports `match`, `state`, `active` and `caught_up`."""

    name: str = ""
    """The name of the member."""
    number: int = 0
    """The member's numeric ID, which is never reused."""
    voter: bool = True
    """True for a voter, and false for a learner."""
    promote: bool = False
    """True if this learner is promoted automatically once it has caught up."""
    storage: str = ""
    """The storage ID of the member's data directory."""
    peer_address: str = ""
    """The address at which other nodes reach the member."""
    client_address: str = ""
    """The address at which clients reach the member."""
    match: int | None = None
    """The highest log index that is known to be replicated on the member."""
    state: str | None = None
    """The replication state, such as `"probe"`, `"replicate"` or `"snapshot"`. The values depend on the engine."""
    active: bool | None = None
    """True if the leader has recently heard from the member."""
    caught_up: bool | None = None
    """True if the member follows the leader's log closely enough that it would not delay commits."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The status of one replication group on the queried node."""

    role: str = ""
    """The node's role in the group, such as `"leader"` or `"follower"`. It is `"failed"` if the replica has stopped after an error."""
    term: int = 0
    """The current term."""
    leader: str = ""
    """The name of the leader. It is empty if the node knows of no leader."""
    leader_address: str = ""
    """The client address of the leader."""
    leadership_ms: int = 0
    """The time in milliseconds since this node last saw the term or the leader change."""
    commit: int = 0
    """The index of the last log entry that the node knows to be committed."""
    applied: int = 0
    """The index of the last log entry that the node has applied to its state machine."""
    first: int = 0
    """The index of the first entry in the node's log."""
    last: int = 0
    """The index of the last entry in the node's log."""
    durable: int = 0
    """The index of the last log entry that the node has synced to disk."""
    snapshot_index: int = 0
    """The log index of the node's latest snapshot."""
    keys: int = 0
    """The number of keys, if the group is a key-value store."""
    revision: int = 0
    """The current revision, if the group is a key-value store."""
    members: tuple[MemberStatus, ...] = ()
    """The members of the group."""
    free_number: int | None = None
    """The next available numeric member ID, or `None` if all IDs have been used. IDs are never reused."""
    refuses_writes: bool = False
    """True if the group rejects writes because a majority of its voters are low on disk space."""
    caught_up: bool | None = None
    """True if the node has caught up with the group's leader. The `/ready` endpoint succeeds only if this is the case. The value is `None`
    if the node does not report this field.
    """
    history_changes_max: int = 0
    """The number of changes that the history can hold, if the group is a key-value store."""
    history_bytes_max: int = 0
    """The size that the history can reach, if the group is a key-value store."""
    has_diverged: bool = False
    """True if the replica is out of service until `quorate replicas rebuild` has replaced its state. Its role is then `"failed"`."""
    priority: int = -1
    """The node's election priority in the group. It is -1 if priorities are disabled, or if the node's release does not report it."""


@dataclass(frozen=True, slots=True)
class NodeFact:
    """A human-readable status line about the queried node, such as the expiry date of its certificate or the number of requests that it has
    denied.
    """

    what: str = ""
    """The label of the status line."""
    how: str = ""
    """The value that is shown next to the label."""
    is_alarming: bool = False
    """True if the condition needs an operator's attention."""


@dataclass(frozen=True, slots=True)
class NodeAlarm:
    """A fault that the queried node has detected."""

    kind: str = ""
    """The kind of fault, such as `"disk_stalled"`. It is also the `kind` label of the metric `quorate_alarm`."""
    text: str = ""
    """A description of the fault and its remedy."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The link between the queried node and another member."""

    name: str = ""
    """The name of the other member."""
    problem: str = ""
    """The reason why messages do not pass in both directions, or an empty string if they do."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node, returned by `Client.status`."""

    node: str = ""
    """The name of the node."""
    number: int = 0
    """The node's numeric member ID, or 0 if the node is not a member."""
    cluster: str = ""
    """The name of the cluster."""
    storage: str = ""
    """The storage ID of the node's data directory."""
    version: str = ""
    """The Quorate version that the node runs."""
    engine: str = ""
    """The name of the consensus engine."""
    incarnation: int = 0
    """A counter that increases each time the node starts."""
    uptime_ms: int = 0
    """The time in milliseconds since the node started."""
    ready: bool = False
    """True if the node has caught up with the leader of every group and is not shutting down."""
    ready_detail: str = ""
    """The reason why the node is not ready."""
    peer_address: str = ""
    """The address at which other nodes reach the node."""
    client_address: str = ""
    """The address at which clients reach the node."""
    http_address: str = ""
    """The address of the node's HTTP server."""
    disk_free_bytes: int = 0
    """The free space on the file system that holds the data directory."""
    sync_p99_us: int = 0
    """The 99th percentile latency of log syncs over the last one to two minutes, in microseconds. It is 0 if there were no syncs."""
    groups: Mapping[str, GroupStatus] = field(default_factory=dict)
    """The status of each group that the node hosts, keyed by group name."""
    unknown_groups: tuple[str, ...] = ()
    """The groups that this node does not host, although it has received messages for them from its peers."""
    data_directory: str = ""
    """The path of the node's data directory."""
    is_low_on_disk: bool = False
    """True if the node is low on disk space."""
    last_backup_unix_ms: int = 0
    """The Unix time in milliseconds of the last completed cluster backup, or 0 if this node knows of none."""
    facts: tuple[NodeFact, ...] = ()
    """Human-readable status lines about the node."""
    cluster_id: str = ""
    """The ID that distinguishes the cluster from others with the same name. It is empty until the node learns the ID."""
    store_bytes: int = 0
    """The memory used by the data and history of all groups."""
    quota_bytes: int = 0
    """The effective storage quota, which is the smallest of the quotas that are configured on this node and on the voters. It is 0 if there
    is no quota.
    """
    quota_node: str = ""
    """The name of the node whose quota determines `quota_bytes`."""
    is_over_quota: bool = False
    """True while the storage quota is exceeded. Writes that add data are rejected during that time."""
    disk_size_bytes: int = 0
    """The size of the file system that holds the data directory."""
    protocol: int = 0
    """The newest protocol version that the node supports."""
    upgrade_finished: bool = True
    """False while the node can still be downgraded to an earlier release."""
    alarms: tuple[NodeAlarm, ...] = ()
    """The node's active alarms."""
    reports_faults: bool = False
    """True if the node can list injected faults, because it has the setting `faults.admin` or `faults.proxy`."""
    election_timeout_ms: int = 0
    """The node's election timeout in milliseconds."""
    peers: tuple[PeerStatus, ...] = ()
    """The node's links to the other members."""
    data_bytes: int | None = None
    """The part of `store_bytes` that is not history, or `None` if it is unknown."""
    build: str = ""
    """The build that the node runs, `"compiled"` or `"interpreted"`."""
    founder_count: int = 0
    """The number of nodes, including this one, that would create a new cluster if they lost their disks. It is 0 with `join = true`."""


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A description of a snapshot, returned by `Client.snapshot`."""

    id: str = ""
    """The snapshot ID."""
    index: int = 0
    """The index of the last log entry that the snapshot includes."""
    term: int = 0
    """The term of the last log entry that the snapshot includes."""
    size: int = 0
    """The size of the snapshot in bytes."""


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The identity of a node, returned by `Client.identity`. A node reports its identity even before it joins a cluster."""

    node: str = ""
    """The name of the node."""
    cluster: str = ""
    """The name of the cluster."""
    storage: str = ""
    """The storage ID of the node's data directory."""
    protocol: int = 0
    """The protocol version that the node uses."""
    engine: str = ""
    """The name of the consensus engine."""
    version: str = ""
    """The Quorate version that the node runs."""
    peer_address: str = ""
    """The address at which other nodes reach the node."""
    client_address: str = ""
    """The address at which clients reach the node."""
    cluster_id: str = ""
    """The ID that distinguishes the cluster from others with the same name. It is empty until the node learns the ID."""
    upgrade_finished: bool = False
    """True if the node can no longer be downgraded to an earlier release."""
    oldest_protocol: int = 0
    """The oldest protocol version that the node accepts from its peers."""


def decode_status(body: object) -> NodeStatus:
    """Decodes the response to `status`. Raises ProtocolError if the response is invalid."""
    return decode(NodeStatus, body)


def decode[T](kind: type[T], body: object) -> T:
    """Converts a response to an instance of the given dataclass (`kind`). A nil value is treated as a missing field. A value of the wrong
    type raises ProtocolError.
    """
    given = _map(body)
    known: dict[str, Any] = {}
    for name, container, types in _fields(kind):  # type: ignore[arg-type]  # mypy does not know that a class is hashable.
        value = given.get(name)
        if value is None:
            continue
        if container is Mapping:
            value = {str(key): decode(types[1], each) for key, each in _map(value).items()}
        elif container is tuple:
            if not isinstance(value, list):
                raise ProtocolError(f"status field {name} must be a list, got {value!r:.100}")
            value = tuple(str(each) if types[0] is str else decode(types[0], each) for each in value)
        elif type(value) is not types[0]:
            raise ProtocolError(f"status field {name} must be of type {types[0].__name__}, got {value!r:.100}")
        known[name] = value
    return kind(**known)


@cache
def _fields(kind: type) -> list[tuple[str, object, tuple[Any, ...]]]:
    """Returns a tuple for each field of a dataclass: the field's name, its generic type (or None), and the types that appear in its
    annotation.
    """
    return [(name, get_origin(hint), get_args(hint) or (hint,)) for name, hint in get_type_hints(kind).items()]


def _map(body: object) -> Mapping[object, object]:
    if not isinstance(body, dict):
        raise ProtocolError(f"a status response must be a map, got {body!r:.100}")
    return body
