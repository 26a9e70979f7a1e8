"""The options of a ZAB node: the lease options (protocols/shared/options) and those of its election and channels.

In ZooKeeper's terms, `election_ticks` is syncLimit, `discovery_ticks` is initLimit, `settle_ticks` is finalizeWait, and half of
`heartbeat_ticks` is one ZooKeeper tick.
"""

from dataclasses import dataclass

from quorate.protocols.shared.options import LeaseOptions, require, require_positive


@dataclass(frozen=True, slots=True)
class ZabOptions(LeaseOptions):
    """The options of ZAB, which must be the same on all nodes. Raises ValueError if the values are inconsistent."""

    discovery_ticks: int = 300
    """The time after which an elected node returns to the election if no quorum has accepted its epoch."""
    settle_ticks: int = 2
    """How long a node waits for a better vote after a quorum has agreed on a candidate. The node does not wait if all voters agree."""
    notify_ticks_min: int = 2
    """The initial interval between repeated election notifications. The interval doubles with each repetition."""
    notify_ticks_max: int = 20
    retry_ticks: int = 20
    """The time after which an unacknowledged frame is retransmitted. The time doubles with each retransmission, up to `election_ticks`."""
    proposal_bytes_max: int = 1 << 20
    """The maximum size of one `Proposal` message. An entry that exceeds this size is sent on its own."""
    window_messages: int = 256
    """The maximum number of unacknowledged frames per follower."""
    window_bytes: int = 16 << 20

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "settle_ticks notify_ticks_min retry_ticks proposal_bytes_max window_messages window_bytes")
        require(
            self.discovery_ticks >= self.election_ticks,
            f"discovery_ticks ({self.discovery_ticks}) must be at least election_ticks ({self.election_ticks}), because a new "
            "epoch has to wait for the previous lease to expire",
        )
        require(
            self.notify_ticks_min <= self.notify_ticks_max <= self.election_ticks // 2,
            f"notify_ticks_max ({self.notify_ticks_max}) must be at least notify_ticks_min ({self.notify_ticks_min}) and at "
            "most half of election_ticks, because a node votes only for candidates that it has heard from within election_ticks",
        )
