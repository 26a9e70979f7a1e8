"""The options of a KRaft node: the election options (protocols/shared/voting/options) and the limits of fetches, in ticks and bytes."""

from dataclasses import dataclass

from quorate.protocols.shared.options import require, require_positive
from quorate.protocols.shared.voting.options import TermOptions


@dataclass(frozen=True, slots=True)
class KRaftOptions(TermOptions):
    """The options of KRaft. All except `priority` must be the same on all nodes. Raises ValueError if the values are inconsistent.

    `heartbeat_ticks` is the longest time for which the leader holds a fetch before responding.
    """

    fetch_bytes_max: int = 1 << 20
    """The maximum size of one fetch response. An entry that exceeds this size is sent on its own."""
    fetch_retry_ticks: int = 20
    """The time after which a follower assumes that its fetch or the response was lost, and fetches again."""
    window_bytes: int = 16 << 20
    """The maximum total size of the records that a follower has received but not yet synced to disk. A follower that reaches this limit
    pauses fetching.
    """

    def __post_init__(self) -> None:
        TermOptions.__post_init__(self)
        require_positive(self, "fetch_bytes_max window_bytes")
        require(
            self.heartbeat_ticks < self.fetch_retry_ticks < self.election_ticks,
            f"fetch_retry_ticks ({self.fetch_retry_ticks}) must be greater than heartbeat_ticks ({self.heartbeat_ticks}) and "
            f"less than election_ticks ({self.election_ticks}), because the leader can hold a fetch for one heartbeat interval",
        )
