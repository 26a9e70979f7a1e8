"""The figures of a Raft node: those of terms (protocols/shared/voting/options) and those of its pipeline, in messages and bytes."""

from dataclasses import dataclass

from quorate.protocols.shared.options import require_positive
from quorate.protocols.shared.voting.options import NEVER_ELECTED as NEVER_ELECTED
from quorate.protocols.shared.voting.options import NO_PRIORITY as NO_PRIORITY
from quorate.protocols.shared.voting.options import TermOptions


@dataclass(frozen=True, slots=True)
class RaftOptions(TermOptions):
    """Same on all nodes, but for `priority`. ValueError if the figures contradict each other."""

    append_bytes_max: int = 1 << 20
    """One append; a single larger entry still travels."""
    window_messages: int = 256
    """Appends without an answer, per follower."""
    window_bytes: int = 16 << 20

    def __post_init__(self) -> None:
        TermOptions.__post_init__(self)
        require_positive(self, "append_bytes_max window_messages window_bytes")
