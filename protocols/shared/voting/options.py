"""The figures of a node whose leaders are elected for terms by votes: when it tries, and whom it lets go first."""

from dataclasses import dataclass

from quorate.protocols.shared.options import LeaseOptions, require, require_positive

NO_PRIORITY = -1
NEVER_ELECTED = 0


@dataclass(frozen=True, slots=True)
class TermOptions(LeaseOptions):
    """Same on all nodes, but for `priority`. ValueError if the figures contradict each other.

    A follower that heard no leader for `election_ticks`, plus a random part of the same size, starts an election. A leader proves by a
    round every `heartbeat_ticks` that it leads: Raft by heartbeats; in KRaft it is the longest that a fetch is parked."""

    failover_ticks_min: int = 1
    failover_ticks_max: int = 5
    """The random delay before an election when the connection to the leader broke, and between quick attempts."""
    starts_quickly: bool = False
    """A node that just started asks around as soon as its promise allows: where everybody starts, nobody has to time out.
    Where there is a leader, pre-vote turns it away."""
    failover_tries: int = 6
    """Quick attempts before a node falls back to whole election timeouts: it may be the only one that lost the leader."""
    heartbeats_aligned: bool = False
    """Periodic rounds fall on multiples of heartbeat_ticks, for whoever leads many groups whose cores began at the same tick: all their
    heartbeats to one peer are then sent at one moment, and can be one frame. A round that reads began does not put the next one off."""
    priority: int = NO_PRIORITY
    """-1: plain Raft; 0: never elected; 1 and above: a rank, the highest is elected where it can be."""
    target_priority: int = NO_PRIORITY
    """The highest priority of the cluster, same on all nodes. Lower ranks stand back until it fell to theirs."""

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "failover_ticks_min failover_tries")
        require(
            self.failover_ticks_min <= self.failover_ticks_max < self.election_ticks,
            f"failover_ticks must rise from min ({self.failover_ticks_min}) to max ({self.failover_ticks_max}), below election_ticks",
        )
        require(self.priority >= NO_PRIORITY, f"priority must be -1, 0 or a rank from 1, not {self.priority}")
        require(
            self.priority <= NEVER_ELECTED or self.target_priority >= self.priority,
            f"target_priority ({self.target_priority}) must be the highest priority of the cluster, at least {self.priority}",
        )
