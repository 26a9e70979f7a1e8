"""The options of a log shipping node: the common log options (protocols/shared/options) and the settings of semi-synchronous
replication.
"""

from dataclasses import dataclass

from quorate.protocols.shared.options import LogOptions, require, require_positive


@dataclass(frozen=True, slots=True)
class LogshipOptions(LogOptions):
    """The options of log shipping, which must be the same on all nodes. Raises ValueError if the values are inconsistent."""

    semisync: bool = False
    """If True, a write commits only after replicas have acknowledged it. Otherwise it commits once it is on the primary's disk."""
    acks: int = 1
    """The number of replicas that must acknowledge a write (rpl_semi_sync_source_wait_for_replica_count in MySQL)."""
    ack_timeout_ticks: int = 100
    """The time after which the primary stops waiting for acknowledgements (rpl_semi_sync_source_timeout in MySQL, which
    defaults to 10 s).
    """
    silence_ticks: int = 100
    """The time after which a silent replica counts as inactive. This timeout never causes a promotion.

    The same value is the time limit for a switchover, and the maximum lag at which a learner counts as caught up.
    """
    append_bytes_max: int = 1 << 20
    """The maximum size of one `Ship` message. An entry that exceeds this size is sent on its own."""
    window_messages: int = 256
    """The maximum number of unacknowledged messages per replica."""
    window_bytes: int = 16 << 20

    def __post_init__(self) -> None:
        LogOptions.__post_init__(self)
        require_positive(self, "acks ack_timeout_ticks append_bytes_max window_messages window_bytes")
        require(
            self.silence_ticks >= 3 * self.heartbeat_ticks,
            f"silence_ticks ({self.silence_ticks}) must be at least 3 times heartbeat_ticks ({self.heartbeat_ticks}), so that "
            "one lost heartbeat does not mark a replica as inactive",
        )
