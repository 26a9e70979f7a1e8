"""Log shipping as a node configures it."""

from quorate.cluster.config.settings import TICK_MS, NodeConfig
from quorate.cluster.node.engines import ENVELOPED_BYTES_MAX
from quorate.protocols.logship import LogshipOptions, logship

factory = logship


def options(config: NodeConfig) -> LogshipOptions:
    timing, modes = config.timing, config.logship
    return LogshipOptions(
        semisync=modes.mode == "semisync",
        acks=modes.acks,
        ack_timeout_ticks=modes.ack_timeout_ms // TICK_MS,
        heartbeat_ticks=timing.heartbeat_ms // TICK_MS,
        silence_ticks=timing.election_timeout_ms // TICK_MS,
        entry_bytes_max=ENVELOPED_BYTES_MAX,
        margin_bytes=config.log.keep_mib << 20,
    )
