"""The options of a Raft node: the election options (protocols/shared/voting/options) and the limits of the replication pipeline."""

from dataclasses import dataclass

from quorate.protocols.shared.options import require_positive
from quorate.protocols.shared.voting.options import NEVER_ELECTED as NEVER_ELECTED
from quorate.protocols.shared.voting.options import NO_PRIORITY as NO_PRIORITY
from quorate.protocols.shared.voting.options import TermOptions


@dataclass(frozen=True, slots=True)
class RaftOptions(TermOptions):
    """The options of Raft. All except `priority` must be the same on all nodes. Raises ValueError if the values are inconsistent."""

    append_bytes_max: int = 1 << 20
    """The maximum size of one `Append` message. An entry that exceeds this size is sent on its own."""
    window_messages: int = 256
    """The maximum number of unacknowledged appends per follower."""
    window_bytes: int = 16 << 20

    def __post_init__(self) -> None:
        TermOptions.__post_init__(self)
        require_positive(self, "append_bytes_max window_messages window_bytes")
