"""The election timing and priorities of engines that elect a leader for each term."""

from dataclasses import dataclass

from quorate.protocols.shared.options import LeaseOptions, require, require_positive

NO_PRIORITY = -1
NEVER_ELECTED = 0


@dataclass(frozen=True, slots=True)
class TermOptions(LeaseOptions):
    """The options of engines with terms. All except `priority` must be the same on all nodes. Raises ValueError if they are inconsistent.

    A follower starts an election after it has heard from no leader for `election_ticks` plus a random time of up to the same length. A
    leader confirms its leadership every `heartbeat_ticks`. In Raft, it does so by sending heartbeats. In KRaft, it does so by responding to
    all pending fetches.
    """

    failover_ticks_min: int = 1
    failover_ticks_max: int = 5
    """The maximum random delay, in ticks, before a node starts or retries an election after losing its connection to the leader."""
    starts_quickly: bool = False
    """If True, a starting node campaigns as soon as any lease that it might have granted has expired.

    Nodes that start at the same time then do not wait for a full election timeout.

    If there is already a leader, the node's pre-vote fails.
    """
    failover_tries: int = 6
    """The number of fast election retries before a node falls back to full timeouts. The retries are limited because the leader might still
    be alive and reachable from the other nodes.
    """
    heartbeats_aligned: bool = False
    """If True, periodic heartbeats are aligned to multiples of `heartbeat_ticks`, and a heartbeat for reads does not postpone the next one.

    If a node leads many groups that started at the same tick, it can then send all of their heartbeats to a peer in one frame.
    """
    priority: int = NO_PRIORITY
    """The election priority. It is -1 to disable priorities, 0 for a last resort, or a positive number. Higher priorities are
    preferred.
    """
    target_priority: int = NO_PRIORITY
    """The highest election priority of any node in the cluster. This option must be the same on all nodes.

    A node with a lower priority reduces its own copy of this value at each election timeout, and campaigns once the value has dropped to
    the node's priority.
    """

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "failover_ticks_min failover_tries")
        require(
            self.failover_ticks_min <= self.failover_ticks_max < self.election_ticks,
            f"failover_ticks_max ({self.failover_ticks_max}) must be at least failover_ticks_min ({self.failover_ticks_min}) "
            f"and less than election_ticks ({self.election_ticks})",
        )
        require(self.priority >= NO_PRIORITY, f"priority must be -1, 0 or a positive rank, got {self.priority}")
        require(
            self.priority <= NEVER_ELECTED or self.target_priority >= self.priority,
            f"target_priority ({self.target_priority}) must be the highest priority in the cluster, but this node's priority is "
            f"{self.priority}",
        )
