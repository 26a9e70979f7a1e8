"""The options that the engines share, in ticks and bytes. The runtime's tick is 10 ms. Each engine adds its own options.

The lease options depend on each other. Several heartbeats must fit in an election timeout, and a lease must end well before that timeout. A
voter can then wait for the leader's lease to expire and still vote soon after the leader has crashed.
"""

from dataclasses import dataclass

from quorate.protocols.shared.log import HEADER_SIZE


@dataclass(frozen=True, slots=True)
class LogOptions:
    """The options of every engine that has a log. Raises ValueError if the values are inconsistent."""

    heartbeat_ticks: int = 10
    """The interval between a leader's heartbeats."""
    uncommitted_bytes_max: int = 64 << 20
    """The maximum total size of a leader's uncommitted proposals. Further proposals are refused as overloaded."""
    entry_bytes_max: int = 1 << 20
    """The maximum size of the data of one proposal."""
    margin_entries: int = 10_000
    """The number of log entries that are kept for slow followers, even though a snapshot covers them. `margin_bytes` limits their total
    size.
    """
    margin_bytes: int = 16 << 20
    transfer_retry_ticks: int = 100
    """The delay before a failed snapshot transfer is retried."""
    transfer_ticks_max: int = 60_000
    """The timeout of a snapshot transfer. If no result is reported within this time, the transfer counts as failed, so that no follower
    waits forever.
    """
    waiting_reads_max: int = 100_000
    """The maximum number of pending reads. Further reads are refused as overloaded."""
    storage: str = ""
    """The storage ID of this node's current disk.

    If the node's disk has been replaced, the last configuration in its log might still record the ID of the old disk. The node then cannot
    become the leader, even if it is the only member.
    """

    def __post_init__(self) -> None:
        require_positive(self, "heartbeat_ticks uncommitted_bytes_max entry_bytes_max")
        require_positive(self, "transfer_retry_ticks transfer_ticks_max waiting_reads_max")
        require(
            self.margin_entries >= 0 and self.margin_bytes >= 0,
            f"margin_entries and margin_bytes must not be negative, got {self.margin_entries} and {self.margin_bytes}",
        )
        require(
            self.entry_bytes_max + HEADER_SIZE <= self.uncommitted_bytes_max,
            f"entry_bytes_max ({self.entry_bytes_max}) plus a header of {HEADER_SIZE} bytes must not exceed "
            f"uncommitted_bytes_max ({self.uncommitted_bytes_max}), or the largest proposal could never be accepted",
        )


@dataclass(frozen=True, slots=True)
class LeaseOptions(LogOptions):
    """The options of engines that elect a leader. Such a leader can serve reads while it holds a lease."""

    election_ticks: int = 100
    """The election timeout, in ticks.

    A follower starts an election if it hears from no leader for this long. A leader steps down if it hears from no quorum for this long.
    """
    lease_ticks: int = 20
    """The duration of the leader's read lease, in ticks. The default is two heartbeat intervals.

    The lease starts when the leader sends a heartbeat, provided that a quorum confirms that heartbeat. After a crash, no node helps to
    elect a new leader before the lease has expired, so the lease accounts for most of the failover time. Clocks may drift apart by 10% of
    the lease duration (see `promise_ticks`).
    """
    commit_ticks: int = 0
    """The minimum interval between messages that carry only the commit index. If it is 0, such a message is sent whenever the index
    advances.

    Messages with entries always carry the commit index.
    """
    read_retry_ticks: int = 10
    """The time after which a follower repeats its request for a read index."""

    def __post_init__(self) -> None:
        LogOptions.__post_init__(self)
        require_positive(self, "lease_ticks read_retry_ticks")
        require(
            0 <= self.commit_ticks < self.election_ticks,
            f"commit_ticks must be at least 0 and less than election_ticks, got {self.commit_ticks}",
        )
        require(
            self.election_ticks >= 3 * self.heartbeat_ticks,
            f"election_ticks ({self.election_ticks}) must be at least 3 times heartbeat_ticks ({self.heartbeat_ticks}), so that "
            "one lost heartbeat does not depose the leader",
        )
        require(
            self.promise_ticks < self.election_ticks,
            f"lease_ticks ({self.lease_ticks}) plus its margin for clock drift must be less than election_ticks "
            f"({self.election_ticks}), because no other leader can be elected until the lease has expired",
        )

    @property
    def promise_ticks(self) -> int:
        """The number of ticks for which a voter refuses to vote after it has granted a lease.

        This is 1.1 * `lease_ticks` + 2. The extra 10% allows for clock drift. The two extra ticks allow for rounding, because the leader
        and the voter each count only whole ticks.
        """
        return self.lease_ticks + self.lease_ticks // 10 + 2


def require(holds: bool, what: str) -> None:
    if not holds:
        raise ValueError(what)


def require_positive(options: object, names: str) -> None:
    for name in names.split():
        require(getattr(options, name) >= 1, f"{name} must be at least 1, got {getattr(options, name)}")
