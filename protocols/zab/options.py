"""The figures of a ZAB node: those of leases (protocols/shared/options), and those of its election and its channels.

In ZooKeeper's words: election_ticks is syncLimit, discovery_ticks initLimit, settle_ticks finalizeWait, and half of
heartbeat_ticks is its tick.
"""

from dataclasses import dataclass

from quorate.protocols.shared.options import LeaseOptions, require, require_positive


@dataclass(frozen=True, slots=True)
class ZabOptions(LeaseOptions):
    """Same on all nodes. ValueError if the figures contradict each other."""

    discovery_ticks: int = 300
    """A node that was elected and has no quorum for its epoch by then looks again."""
    settle_ticks: int = 2
    """After a quorum agrees, this long a better vote may still come; not if everybody has voted."""
    notify_ticks_min: int = 2
    """Between repeated notifications; doubles each time."""
    notify_ticks_max: int = 20
    retry_ticks: int = 20
    """A frame without a confirmation for so long is sent again; doubles each time, up to election_ticks."""
    proposal_bytes_max: int = 1 << 20
    """One message of entries; a single larger entry still travels."""
    window_messages: int = 256
    """Frames without a confirmation, per follower."""
    window_bytes: int = 16 << 20

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "settle_ticks notify_ticks_min retry_ticks proposal_bytes_max window_messages window_bytes")
        require(
            self.discovery_ticks >= self.election_ticks,
            f"discovery_ticks ({self.discovery_ticks}) must be at least election_ticks ({self.election_ticks}): "
            "an epoch waits for promises to the last lease",
        )
        require(
            self.notify_ticks_min <= self.notify_ticks_max <= self.election_ticks // 2,
            f"notify_ticks must rise from min ({self.notify_ticks_min}) to max ({self.notify_ticks_max}), at most half of election_ticks: "
            "a vote counts only for who was heard within it",
        )
