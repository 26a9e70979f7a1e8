"""The Prometheus metrics of a node. They are listed in docs/reference/metrics.md, and a test checks that list against `METRICS`.

Names follow the Prometheus conventions for base units and unit suffixes. Counters get the suffix `_total` when they are exported.
"""

from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Literal

from quorate.clock import NS_PER_S
from quorate.cluster.http.samples import Distribution, Sample
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.replica import Replica
from quorate.cluster.storage.commit import SYNC_NS_BOUNDS, Counters
from quorate.cluster.wire.meters import LATENCY_NS_BOUNDS, RequestMeters
from quorate.protocols.core import Status

PREFIX = "quorate_"
RECENT_MS = 60_000

METRICS: dict[str, tuple[Literal["counter", "gauge", "histogram"], str]] = {
    "up": ("gauge", "1 while the process is running; the labels identify the node and its version"),
    "build_info": ("gauge", "always 1; the label `build` is `compiled` or `interpreted`"),
    "alarm": ("gauge", "active alarms of each kind that this node has raised"),
    "loop_longest_step_seconds": (
        "gauge",
        "CPU time of the event loop's longest step in the last minute, including up to 10 ms of other work",
    ),
    "loop_tasks": ("gauge", "unfinished asyncio tasks"),
    "client_connections": ("gauge", "open client connections"),
    "relayed_connections": ("gauge", "open client connections that this node relays, or serves through a relay; the label is its role"),
    "connections_refused": ("counter", "connections refused because too few file descriptors were left"),
    "requests": ("counter", "client requests by kind (write, read, other), excluding pings, logins and status requests"),
    "requests_failed": ("counter", "client requests that returned an error, including redirects to the leader"),
    "request_duration_seconds": (
        "histogram",
        "time from the arrival of a write or read to its response; estimated from a sample under load",
    ),
    "certificate_expiry_timestamp_seconds": ("gauge", "expiry time of each part of the node's certificate chain"),
    "tls_files_unusable": ("gauge", "1 while the newest certificate files cannot be used"),
    "tls_handshakes_failed": ("counter", "connections that failed during the TLS handshake"),
    "access_refusals": ("counter", "requests that were denied, or would have been denied in observe mode"),
    "store_bytes": ("gauge", "memory used by the data and history of all groups"),
    "store_quota_bytes": ("gauge", "effective storage quota, which is the lowest quota on this node or any voter; 0 if there is none"),
    "store_quota_exceeded": ("gauge", "1 while the data has reached the quota and writes that add data are refused"),
    "group_data_bytes": ("gauge", "memory used by the group's data"),
    "group_history_bytes": ("gauge", "memory used by the group's history, which is trimmed when the data needs the space"),
    "group_log_bytes": ("gauge", "memory used by the group's log since its last snapshot"),
    "disk_free_bytes": ("gauge", "free space on the file system that contains the data directory"),
    "disk_size_bytes": ("gauge", "size of the file system that contains the data directory"),
    "disk_low": ("gauge", "1 while less than disk.reserve_mib is free"),
    "disk_refusing_writes": ("gauge", "1 while a majority of the group's voters is low on disk"),
    "last_backup_timestamp_seconds": ("gauge", "completion time of the cluster's last backup; 0 if this node knows of none"),
    "peer_reachable": ("gauge", "1 if messages pass in both directions between this node and the member"),
    "peer_up": ("gauge", "1 if this node's link to the peer is open"),
    "peer_messages_sent": ("counter", "messages passed to peer links"),
    "peer_messages_dropped": ("counter", "messages dropped because the link was closed or full"),
    "peer_messages_strange": ("counter", "messages dropped because their group does not know the sender's storage ID"),
    "peer_frames_sent": ("counter", "frames sent on open links; several heartbeats can share one frame"),
    "peer_frames_corrupt": ("counter", "peer messages with an invalid checksum"),
    "peer_sent_bytes": ("counter", "bytes sent on open links"),
    "log_syncs": ("counter", "disk writes to the log, each with one sync"),
    "log_sync_seconds": ("counter", "total time spent writing and syncing the log"),
    "log_sync_duration_seconds": ("histogram", "duration of one log write, including its sync"),
    "log_last_sync_seconds": ("gauge", "duration of the last log write, including its sync"),
    "log_records": ("counter", "records written to the log, each holding one group's write batch"),
    "log_merged_records": ("counter", "records that shared a disk write with another record"),
    "log_rewritten_records": ("counter", "records of idle groups that were rewritten so that old segments could be freed"),
    "log_written_bytes": ("counter", "bytes written to the log"),
    "log_segments_begun": ("counter", "log segments started"),
    "log_segment_stalls": ("counter", "log segments that had to be created on demand because no spare was ready"),
    "log_released_segments": ("counter", "log segments freed because they were no longer needed"),
    "log_background_failures": ("counter", "failed log maintenance jobs, which will be retried"),
    "log_refused_writes": ("counter", "writes discarded without acknowledgement because the log had failed"),
    "log_queued_bytes": ("counter", "bytes queued for the log thread"),
    "log_taken_bytes": ("counter", "bytes processed by the log thread"),
    "log_queue_bytes": ("gauge", "bytes that are waiting to be written or are being written"),
    "has_leader": ("gauge", "1 if this node knows the leader of the group"),
    "is_leader": ("gauge", "1 if this node is the leader of the group"),
    "spare_voters": (
        "gauge",
        "number of additional followers that can fail; negative if the leader cannot commit; reported only by the leader",
    ),
    "leader_changes": ("counter", "changes of leader or term seen by this node"),
    "term": ("gauge", "the engine's term, epoch or ballot"),
    "commit_index": ("gauge", "last index known to be committed"),
    "applied_index": ("gauge", "last index applied to the state machine"),
    "durable_index": ("gauge", "last index that is durable on this node's disk"),
    "first_index": ("gauge", "first index still in this node's log"),
    "last_index": ("gauge", "last index in this node's log"),
    "snapshot_index": ("gauge", "index of the newest snapshot"),
    "match_index": ("gauge", "last index that the leader knows to be durable on the peer"),
    "proposals_waiting": ("gauge", "proposals on this node that are waiting for an outcome; writes that share a log entry count once"),
    "apply_backlog": ("gauge", "entries committed but not yet applied"),
    "is_asleep": ("gauge", "1 while the replica is asleep because its group is idle"),
    "turns": ("counter", "iterations of the replica's main loop"),
    "sessions": ("gauge", "open client sessions"),
}
"""The kind and help text of each metric, keyed by its name without the prefix."""


Reading = tuple[str, Mapping[str, str], float | Distribution]
"""One metric value, as a tuple of the metric's name without the prefix, its labels and its value."""


def samples(readings: Iterable[Reading]) -> Iterator[Sample]:
    """Converts readings to samples with a kind and help text."""
    for name, labels, value in readings:
        kind, text = METRICS[name]
        yield Sample(PREFIX + name, kind, text, labels, value)


def request_readings(meters: RequestMeters) -> Iterator[Reading]:
    bounds = [bound / NS_PER_S for bound in LATENCY_NS_BOUNDS]
    for kind, meter in (("write", meters.writes), ("read", meters.reads)):
        yield "requests", {"kind": kind}, meter.count
        yield "request_duration_seconds", {"kind": kind}, Distribution(bounds, list(meter.bucket_counts), meter.sum_ns / NS_PER_S)
    yield "requests", {"kind": "other"}, meters.others.count
    yield "requests_failed", {}, meters.failed_count


class RecentSyncs:
    """Derives the sync latency of the last one to two minutes from cumulative counters."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._read_ms = 0
        self._before = self._last = [0] * len(counters.sync_counts)

    def p99_us(self, now_ms: int) -> int:
        """Returns the 99th percentile of recent sync latency in microseconds, or 0 if there were no writes.

        The value is the upper bound of the histogram bucket that contains the percentile.
        """
        counts = list(self._counters.sync_counts)
        if now_ms - self._read_ms >= RECENT_MS:
            self._read_ms, self._before, self._last = now_ms, self._last, counts
        recent = [count - before for count, before in zip(counts, self._before)]
        bounds = [*SYNC_NS_BOUNDS, max(SYNC_NS_BOUNDS[-1], self._counters.sync_ns_last)]
        reached = 0
        for bound, count in zip(bounds, recent):
            reached += count
            if reached >= sum(recent) * 0.99:
                return bound // 1_000 if reached else 0
        raise AssertionError("unreachable")


def peer_readings(network: PeerNetwork) -> Iterator[Reading]:
    yield "peer_messages_sent", {}, network.sent_count
    yield "peer_frames_sent", {}, network.frame_count
    yield "peer_sent_bytes", {}, network.byte_count
    yield "peer_messages_strange", {}, network.unrecognized_count
    yield "peer_frames_corrupt", {}, network.corrupt_count
    for peer, link in network.links.items():
        yield "peer_up", {"peer": peer}, link.is_up
        yield "peer_messages_dropped", {"peer": peer}, link.dropped_count
    for peer, problem in network.link_problems().items():
        yield "peer_reachable", {"peer": peer}, not problem


def log_readings(counters: Counters) -> Iterator[Reading]:
    yield "log_syncs", {}, counters.sync_count
    yield "log_sync_seconds", {}, counters.sync_ns_sum / NS_PER_S
    bounds = [bound / NS_PER_S for bound in SYNC_NS_BOUNDS]
    yield "log_sync_duration_seconds", {}, Distribution(bounds, list(counters.sync_counts), counters.sync_ns_sum / NS_PER_S)
    yield "log_last_sync_seconds", {}, counters.sync_ns_last / NS_PER_S
    yield "log_records", {}, counters.record_count
    yield "log_merged_records", {}, counters.merged_count
    yield "log_rewritten_records", {}, counters.rewritten_count
    yield "log_written_bytes", {}, counters.byte_count
    yield "log_segments_begun", {}, counters.roll_count
    yield "log_segment_stalls", {}, counters.roll_stall_count
    yield "log_released_segments", {}, counters.released_count
    yield "log_background_failures", {}, counters.background_failed_count
    yield "log_refused_writes", {}, counters.refused_count
    yield "log_queued_bytes", {}, counters.queued_bytes
    yield "log_taken_bytes", {}, counters.taken_bytes
    yield "log_queue_bytes", {}, counters.queue_bytes


def spare_voters(status: Status) -> int:
    """Returns the number of additional voter failures that the group can tolerate, based on the leader's view of its followers."""
    voters = [member.name for member in status.configuration.members if member.voter]
    counting = [
        name for name in voters if (progress := status.progress.get(name)) is None or (progress.recently_active and progress.caught_up)
    ]
    return len(counting) - (len(voters) // 2 + 1)


def group_readings(replica: Replica) -> Iterator[Reading]:
    status, labels = replica.core.status, {"group": replica.group}
    yield "has_leader", labels, status.leader is not None
    yield "is_leader", labels, status.leader == replica.node
    if status.leader == replica.node:
        yield "spare_voters", labels, spare_voters(status)
    yield "leader_changes", labels, replica.leadership_change_count
    yield "disk_refusing_writes", labels, replica.is_restricted
    yield "term", labels, status.term
    yield "commit_index", labels, status.commit
    yield "applied_index", labels, replica.applier.index
    yield "durable_index", labels, status.durable
    yield "first_index", labels, status.first
    yield "last_index", labels, status.last
    yield "snapshot_index", labels, replica.snapshots.index
    yield "proposals_waiting", labels, len(replica.applier.waiting)
    yield "apply_backlog", labels, replica.applier.backlog
    yield "is_asleep", labels, replica.driver.is_asleep
    yield "turns", labels, replica.driver.turn_count
    if isinstance(sessions := replica.applier.machine, Sized):
        yield "sessions", labels, len(sessions)
    for name, progress in status.progress.items():
        yield "match_index", labels | {"peer": name}, progress.match
