"""The figures of a log shipping node: those of every log (protocols/shared/options), and whom a primary waits for, and how long."""

from dataclasses import dataclass

from quorate.protocols.shared.options import LogOptions, require, require_positive


@dataclass(frozen=True, slots=True)
class LogshipOptions(LogOptions):
    """Same on all nodes. ValueError if the figures contradict each other."""

    semisync: bool = False
    """Wait for acknowledgements before a write is committed and answered; else the primary's own disk is enough."""
    acks: int = 1
    """From how many replicas (MySQL: rpl_semi_sync_source_wait_for_replica_count)."""
    ack_timeout_ticks: int = 100
    """After so long without them the primary goes on alone (MySQL: rpl_semi_sync_source_timeout, there 10 s)."""
    silence_ticks: int = 100
    """A replica that said nothing for so long counts as gone, and one whose catch-up takes longer as not caught up; a hand-over must get
    through in this time. Nobody is ever promoted because of it."""
    append_bytes_max: int = 1 << 20
    """One message; a single larger entry still travels."""
    window_messages: int = 256
    """Messages without an answer, per replica."""
    window_bytes: int = 16 << 20

    def __post_init__(self) -> None:
        LogOptions.__post_init__(self)
        require_positive(self, "acks ack_timeout_ticks append_bytes_max window_messages window_bytes")
        require(
            self.silence_ticks >= 3 * self.heartbeat_ticks,
            f"silence_ticks ({self.silence_ticks}) must be at least 3 heartbeat_ticks ({self.heartbeat_ticks}): "
            "one lost heartbeat is no silence",
        )
