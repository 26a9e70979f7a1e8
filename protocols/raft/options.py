"""The options of a Raft node: the election options (protocols/shared/voting/options) and the limits of the replication pipeline."""

from dataclasses import dataclass

from quorate.protocols.shared.options import require, require_positive
from quorate.protocols.shared.voting.options import TermOptions


@dataclass(frozen=True, slots=True)
class RaftOptions(TermOptions):
    """The options of Raft. All except `priority` must be the same on all nodes. Raises ValueError if the values are inconsistent."""

    append_bytes_max: int = 1 << 20
    """The maximum size of one `Append` message. An entry that exceeds this size is sent on its own."""
    window_messages: int = 256
    """The maximum number of unacknowledged appends per follower."""
    window_bytes: int = 16 << 20
    idle_heartbeat_ticks: int = 0
    """The interval between the heartbeats of an idle group, or 0 to always use `heartbeat_ticks`.

    A group is idle while its responsive followers have the whole log and no lease read has arrived for a while. The lease can expire
    between two such heartbeats, in which case the next lease read is confirmed like a linearizable read.
    """

    def __post_init__(self) -> None:
        TermOptions.__post_init__(self)
        require_positive(self, "append_bytes_max window_messages window_bytes")
        require(
            0 <= 3 * self.idle_heartbeat_ticks <= self.election_ticks,
            f"idle_heartbeat_ticks must be from 0 to a third of election_ticks ({self.election_ticks}), got {self.idle_heartbeat_ticks}",
        )
