"""ZAB as a node configures it."""

from quorate.cluster.config.settings import TICK_MS, NodeConfig
from quorate.cluster.node.engines import ENVELOPED_BYTES_MAX
from quorate.protocols.zab import ZabOptions, zab

factory = zab


def options(config: NodeConfig) -> ZabOptions:
    timing = config.timing
    election_ticks, heartbeat_ticks = timing.election_timeout_ms // TICK_MS, timing.heartbeat_ms // TICK_MS
    return ZabOptions(
        election_ticks=election_ticks,
        discovery_ticks=3 * election_ticks,
        heartbeat_ticks=heartbeat_ticks,
        lease_ticks=timing.lease_ms // TICK_MS,
        notify_ticks_min=1,
        notify_ticks_max=max(1, election_ticks // 5),
        # Where nothing else is said, the next ping confirms: what is sent again sooner was seldom lost.
        retry_ticks=2 * heartbeat_ticks,
        commit_ticks=1,
        entry_bytes_max=ENVELOPED_BYTES_MAX,
        margin_bytes=config.log.keep_mib << 20,
    )
