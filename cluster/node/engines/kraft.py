"""KRaft as a node configures it."""

from quorate.cluster.config.settings import TICK_MS, NodeConfig
from quorate.cluster.node.engines import ENVELOPED_BYTES_MAX
from quorate.protocols.kraft import KRaftOptions, kraft

factory = kraft


def options(config: NodeConfig) -> KRaftOptions:
    timing = config.timing
    heartbeat_ticks = timing.heartbeat_ms // TICK_MS
    return KRaftOptions(
        election_ticks=timing.election_timeout_ms // TICK_MS,
        heartbeat_ticks=heartbeat_ticks,
        # A fetch that the leader would have answered one heartbeat ago is lost.
        fetch_retry_ticks=2 * heartbeat_ticks,
        lease_ticks=timing.lease_ms // TICK_MS,
        starts_quickly=True,
        commit_ticks=1,
        entry_bytes_max=ENVELOPED_BYTES_MAX,
        margin_bytes=config.log.keep_mib << 20,
        priority=config.priority,
        target_priority=config.target_priority,
    )
