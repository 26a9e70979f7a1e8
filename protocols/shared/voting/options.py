"""The election timing and priorities of engines that elect a leader for each term."""

from dataclasses import dataclass

from quorate.protocols.shared.options import LeaseOptions, require, require_positive

NO_PRIORITY = -1
NEVER_ELECTED = 0


@dataclass(frozen=True, slots=True)
class TermOptions(LeaseOptions):
    """The options of engines with terms. All except `priority` must be the same on all nodes. Raises ValueError if they are inconsistent.

    A follower starts an election after it has heard from no leader for `election_ticks` plus a random time of up to the same length. A
    leader confirms its leadership with a round every `heartbeat_ticks`. In Raft, a round consists of heartbeats. In KRaft, the interval is
    the longest time for which a fetch is parked.
    """

    failover_ticks_min: int = 1
    failover_ticks_max: int = 5
    """The upper bound of the random delay before an election after a lost connection to the leader, and between quick attempts."""
    starts_quickly: bool = False
    """If True, a starting node campaigns as soon as its lease promise allows, so a cluster that starts together does not wait for a
    timeout.

    If there is already a leader, the node's pre-vote fails.
    """
    failover_tries: int = 6
    """The number of quick attempts before a node falls back to full election timeouts. It may be the only node that has lost the leader."""
    heartbeats_aligned: bool = False
    """If True, periodic rounds are aligned to multiples of `heartbeat_ticks`, and a round for reads does not postpone the next one.

    A node that leads many groups whose cores started at the same tick then sends all its heartbeats to a peer at once, in one frame.
    """
    priority: int = NO_PRIORITY
    """The election priority: -1 for plain Raft, 0 to never be elected, or a positive rank. The highest rank is elected when possible."""
    target_priority: int = NO_PRIORITY
    """The highest priority in the cluster, which is the same on all nodes. A lower-ranked node waits until the target has dropped to its
    rank.
    """

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "failover_ticks_min failover_tries")
        require(
            self.failover_ticks_min <= self.failover_ticks_max < self.election_ticks,
            f"failover_ticks_max ({self.failover_ticks_max}) must be at least failover_ticks_min ({self.failover_ticks_min}) "
            "and less than election_ticks",
        )
        require(self.priority >= NO_PRIORITY, f"priority must be -1, 0 or a positive rank, got {self.priority}")
        require(
            self.priority <= NEVER_ELECTED or self.target_priority >= self.priority,
            f"target_priority ({self.target_priority}) must be the highest priority in the cluster, so at least {self.priority}",
        )
