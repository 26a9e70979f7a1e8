"""The metrics of the etcd port: those of etcd's standard alerts and dashboard that have an equivalent in Quorate."""

from collections.abc import Iterator, Mapping

from quorate.cluster.etcd.group import numeric_id
from quorate.cluster.etcd.messages import HEALTH_METHODS, METHODS
from quorate.cluster.etcd.status import Code
from quorate.cluster.http.samples import Sample
from quorate.cluster.node.monitoring.metrics import METRICS, group_readings, log_readings
from quorate.cluster.node.wiring import WiredNode
from quorate.cluster.replica.life_cycle import ReplicaState

EQUIVALENTS = {
    "has_leader": ["etcd_server_has_leader"],
    "is_leader": ["etcd_server_is_leader"],
    "proposals_waiting": ["etcd_server_proposals_pending"],
    "commit_index": ["etcd_server_proposals_committed_total"],
    "applied_index": ["etcd_server_proposals_applied_total"],
    "log_sync_duration_seconds": ["etcd_disk_wal_fsync_duration_seconds"],
    "store_bytes": ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"],
    "store_quota_bytes": ["etcd_server_quota_backend_bytes"],
}
"""The names that etcd has for some of the node's own metrics."""
_WRITES = "Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke"
_CODE_NAMES = {code: code.name.title().replace("_", "") for code in Code} | {Code.OK: "OK", Code.CANCELLED: "Canceled"}


def node_samples(node: WiredNode, group: str) -> Iterator[Sample]:
    readings = [*log_readings(node.opened.journal.counters), ("store_bytes", {}, node.quota.used_bytes)]
    if node.quota.limit_bytes:  # The alerts divide by it.
        readings.append(("store_quota_bytes", {}, node.quota.limit_bytes))
    replica = node.groups.get(group)
    readings += [("has_leader", {}, 0)] if replica is None or replica.state is not ReplicaState.RUNNING else group_readings(replica)
    for name, _, value in readings:
        yield from (Sample(theirs, *METRICS[name], {}, value) for theirs in EQUIVALENTS.get(name, ()))
    leader_count = 0 if replica is None else replica.leader_wait.found_count
    yield Sample("etcd_server_leader_changes_seen", "counter", "times that this node has learned of a leader", {}, leader_count)
    for peer, link in node.opened.network.links.items():
        labels = {"To": f"{numeric_id(node.cluster_id, peer):x}"}
        yield Sample("etcd_network_peer_sent_failures", *METRICS["peer_messages_dropped"], labels, link.dropped_count)


def call_samples(started: Mapping[str, int], handled: Mapping[tuple[str, Code], int]) -> Iterator[Sample]:
    for name, count in started.items():
        yield Sample("grpc_server_started", "counter", "calls received", _labels(name), count)
    for (name, code), count in {**{(name, Code.OK): 0 for name in started}, **handled}.items():
        yield Sample("grpc_server_handled", "counter", "calls ended", _labels(name) | {"grpc_code": _CODE_NAMES[code]}, count)
    failed_count = sum(
        handled.get((name, code), 0) for name in _WRITES for code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED)
    )
    yield Sample("etcd_server_proposals_failed", "counter", "writes that found no leader, timed out or were cancelled", {}, failed_count)


def _labels(name: str) -> dict[str, str]:
    method = METHODS.get(name) or HEALTH_METHODS[name]
    kind = "bidi_stream" if method.streams_requests else "server_stream" if method.streams_responses else "unary"
    _, service, name = method.path.decode().split("/")
    return {"grpc_method": name, "grpc_service": service, "grpc_type": kind}
