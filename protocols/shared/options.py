"""The figures that engines share, in ticks and bytes. The runtime's tick is 10 ms. Each engine's options extend them by its own.

Those of leases hang together: heartbeats fit several times into an election timeout, and the lease ends well before another may lead, so
that a voter can keep its promise to the leader's lease and still help another soon after a crash.
"""

from dataclasses import dataclass

from quorate.protocols.shared.log import HEADER_SIZE


@dataclass(frozen=True, slots=True)
class LogOptions:
    """What every engine with a log needs to know. ValueError if the figures contradict each other."""

    heartbeat_ticks: int = 10
    """How often a leader says that it leads."""
    uncommitted_bytes_max: int = 64 << 20
    """What a leader takes in before it is committed; beyond it proposals are refused as overloaded."""
    entry_bytes_max: int = 1 << 20
    """The data of one proposal."""
    margin_entries: int = 10_000
    """Kept below a snapshot for slow followers: this many entries, but no more than margin_bytes."""
    margin_bytes: int = 16 << 20
    transfer_retry_ticks: int = 100
    """Wait after a failed snapshot transfer."""
    transfer_ticks_max: int = 60_000
    """A transfer whose end was not reported for so long is taken for failed: no follower is left waiting for ever."""
    waiting_reads_max: int = 100_000
    """Reads without an answer; beyond it they are refused as overloaded."""
    storage: str = ""
    """The id of the disk that this node votes with. Its log may still end at a configuration that names an earlier disk, which was lost:
    by that one it leads nobody, not even itself."""

    def __post_init__(self) -> None:
        require_positive(self, "heartbeat_ticks uncommitted_bytes_max entry_bytes_max")
        require_positive(self, "transfer_retry_ticks transfer_ticks_max waiting_reads_max")
        require(self.margin_entries >= 0 and self.margin_bytes >= 0, "margin_entries and margin_bytes must not be negative")
        require(
            self.entry_bytes_max + HEADER_SIZE <= self.uncommitted_bytes_max,
            f"entry_bytes_max ({self.entry_bytes_max}) and a header of {HEADER_SIZE} exceed uncommitted_bytes_max "
            f"({self.uncommitted_bytes_max}): the largest proposal could never be taken in",
        )


@dataclass(frozen=True, slots=True)
class LeaseOptions(LogOptions):
    """What engines need whose nodes find a leader by themselves, and whose leader answers reads by a lease."""

    election_ticks: int = 100
    """A follower that hears no leader for so long, or a leader that hears no quorum, looks for another leader."""
    lease_ticks: int = 20
    """How long a leader may answer reads after a quorum heard it; after a crash nobody helps another to lead before it ran out, so it is
    most of the failover gap. Two heartbeats. Clocks may run apart by a tenth of it (see promise_ticks)."""
    commit_ticks: int = 0
    """Followers are told of the commit index alone at most once in so many ticks; 0: whenever it moved. Entries carry it anyway."""
    read_retry_ticks: int = 10
    """A follower asks the leader again for a read index after this long."""

    def __post_init__(self) -> None:
        LogOptions.__post_init__(self)
        require_positive(self, "lease_ticks read_retry_ticks")
        require(
            0 <= self.commit_ticks < self.election_ticks,
            f"commit_ticks must be 0 or more and below election_ticks, not {self.commit_ticks}",
        )
        require(
            self.election_ticks >= 3 * self.heartbeat_ticks,
            f"election_ticks ({self.election_ticks}) must be at least 3 heartbeat_ticks ({self.heartbeat_ticks}): "
            "one lost heartbeat must not end a leadership",
        )
        require(
            self.promise_ticks < self.election_ticks,
            f"lease_ticks ({self.lease_ticks}) plus its margin must stay below election_ticks ({self.election_ticks}): "
            "nobody else may lead until the lease that a voter granted is over",
        )

    @property
    def promise_ticks(self) -> int:
        """How long a voter keeps its promise to a lease: a tenth longer than the leader relies on it, for clocks that drift,
        and two ticks because both ends count whole ticks."""
        return self.lease_ticks + self.lease_ticks // 10 + 2


def require(holds: bool, what: str) -> None:
    if not holds:
        raise ValueError(what)


def require_positive(options: object, names: str) -> None:
    for name in names.split():
        require(getattr(options, name) >= 1, f"{name} must be at least 1, not {getattr(options, name)}")
