"""Fast Paxos as a node configures it."""

from quorate.cluster.config.settings import TICK_MS, NodeConfig
from quorate.cluster.node.engines import ENVELOPED_BYTES_MAX
from quorate.protocols.fastpaxos import FastPaxosOptions, fastpaxos

factory = fastpaxos


def options(config: NodeConfig) -> FastPaxosOptions:
    timing = config.timing
    heartbeat_ticks = timing.heartbeat_ms // TICK_MS
    return FastPaxosOptions(
        election_ticks=timing.election_timeout_ms // TICK_MS,
        heartbeat_ticks=heartbeat_ticks,
        lease_ticks=timing.lease_ms // TICK_MS,
        starts_quickly=True,
        commit_ticks=1,
        entry_bytes_max=ENVELOPED_BYTES_MAX,
        margin_bytes=config.log.keep_mib << 20,
        # An acceptor that missed two heartbeats counts as down.
        live_ticks=3 * heartbeat_ticks,
        # Some fsyncs of a busy disk fit.
        recovery_ticks=10,
        repropose_ticks=20,
    )
