"""The options of a Multi-Paxos node: the lease options (protocols/shared/options) and the settings for slots and elections."""

from dataclasses import dataclass

from quorate.protocols.shared.log import HEADER_SIZE
from quorate.protocols.shared.options import LeaseOptions, require, require_positive


@dataclass(frozen=True, slots=True)
class MultiPaxosOptions(LeaseOptions):
    """The options of Multi-Paxos, which must be the same on all nodes. Raises ValueError if the values are inconsistent.

    A node starts a pre-vote after it has heard from no leader for `election_ticks` plus a random time of up to the same length.
    """

    alpha: int = 1024
    """The maximum number of open slots. A configuration that is chosen in slot i governs from slot i + `alpha` on."""
    backoff_ticks_min: int = 1
    backoff_ticks_max: int = 5
    """The maximum random delay, in ticks, before a node starts a pre-vote after it has lost its leader or has been preempted.

    It doubles with each consecutive preemption.
    """
    starts_quickly: bool = False
    """If True, a starting node campaigns as soon as any lease that it might have granted has expired.

    Nodes that start at the same time then do not wait for a full election timeout.
    """
    quick_tries: int = 6
    """The number of fast election retries before a node falls back to full timeouts. The retries are limited because the leader might still
    be alive and reachable from the other nodes.
    """
    accept_bytes_max: int = 1 << 20
    """The maximum size of one `Accept` message or one part of a `Promise`. A value that exceeds this size is sent on its own."""
    window_messages: int = 256
    """The maximum number of unacknowledged accepts per follower."""
    window_bytes: int = 16 << 20

    @property
    def gap_max(self) -> int:
        """The maximum number of consecutive slots without a vote. It is `alpha` plus the number of slots that can be in flight to one
        follower.
        """
        return self.alpha + (self.window_bytes + self.accept_bytes_max) // HEADER_SIZE

    def __post_init__(self) -> None:
        LeaseOptions.__post_init__(self)
        require_positive(self, "alpha backoff_ticks_min quick_tries accept_bytes_max window_messages window_bytes")
        require(
            self.backoff_ticks_min <= self.backoff_ticks_max < self.election_ticks,
            f"backoff_ticks_max ({self.backoff_ticks_max}) must be at least backoff_ticks_min ({self.backoff_ticks_min}) and "
            f"less than election_ticks ({self.election_ticks})",
        )
