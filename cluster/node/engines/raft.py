"""Raft as a node configures it."""

from quorate.cluster.config.settings import TICK_MS, NodeConfig
from quorate.cluster.node.engines import ENVELOPED_BYTES_MAX
from quorate.protocols.raft import RaftOptions, raft

factory = raft


def options(config: NodeConfig) -> RaftOptions:
    timing = config.timing
    return RaftOptions(
        election_ticks=timing.election_timeout_ms // TICK_MS,
        heartbeat_ticks=timing.heartbeat_ms // TICK_MS,
        lease_ticks=timing.lease_ms // TICK_MS,
        heartbeats_aligned=timing.coalesced,
        starts_quickly=True,
        commit_ticks=1,
        entry_bytes_max=ENVELOPED_BYTES_MAX,
        margin_bytes=config.log.keep_mib << 20,
        priority=config.priority,
        target_priority=config.target_priority,
    )
