"""The figures of a Multi-Paxos node: those of leases (protocols/shared/options), and those of its slots and of its way to a ballot."""

from dataclasses import dataclass

from quorate.protocols.shared.log import HEADER_SIZE
from quorate.protocols.shared.options import LeaseOptions, require, require_positive


@dataclass(frozen=True, slots=True)
class MultiPaxosOptions(LeaseOptions):
    """Same on all nodes. ValueError if the figures contradict each other.

    A node that heard no leader for `election_ticks`, plus a random part of the same size, asks whether it may lead."""

    alpha: int = 1024
    """At most so many slots are open, and a configuration chosen in slot i governs from slot i + alpha on."""
    backoff_ticks_min: int = 1
    backoff_ticks_max: int = 5
    """The random delay before a node asks when the connection to the leader broke, or after it was preempted; it doubles with each
    preemption in a row."""
    starts_quickly: bool = False
    """A node that just started asks around as soon as its promise allows: where everybody starts, nobody has to time out."""
    quick_tries: int = 6
    """Quick attempts before a node falls back to whole election timeouts: it may be the only one that lost the leader."""
    accept_bytes_max: int = 1 << 20
    """One accept, or one part of a promise; a single larger value still travels."""
    window_messages: int = 256
    """Accepts without an answer, per follower."""
    window_bytes: int = 16 << 20

    @property
    def gap_max(self) -> int:
        """How many slots can be missing in a row: what a leader has under way to one follower, and all that is open."""
        return self.alpha + (self.window_bytes + self.accept_bytes_max) // HEADER_SIZE

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "alpha backoff_ticks_min quick_tries accept_bytes_max window_messages window_bytes")
        require(
            self.backoff_ticks_min <= self.backoff_ticks_max < self.election_ticks,
            f"backoff_ticks must rise from min ({self.backoff_ticks_min}) to max ({self.backoff_ticks_max}), below election_ticks",
        )
