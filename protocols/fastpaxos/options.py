"""The options of a Fast Paxos node: those of Multi-Paxos and those of fast rounds."""

from dataclasses import dataclass

from quorate.protocols.multipaxos.options import MultiPaxosOptions
from quorate.protocols.shared.options import require, require_positive


@dataclass(frozen=True, slots=True)
class FastPaxosOptions(MultiPaxosOptions):
    """The options of Fast Paxos, which must be the same on all nodes. Raises ValueError if the values are inconsistent."""

    fast: bool = True
    """True if fast rounds are enabled."""
    uncoordinated: bool = False
    """If True, each acceptor resolves a collision by itself. Otherwise the coordinator resolves it."""
    fast_window: int = 256
    """The maximum distance between an acceptor's commit index and a slot in which it casts a fast vote.

    Log compaction is delayed by the same number of slots.
    """
    stage_slots: int = 8_192
    """The number of slots after which a fast round ends. Acceptors remember their votes for the duration of a round."""
    recovery_ticks: int = 3
    """The number of ticks after which the coordinator starts recovery for a slot that has fast votes but no chosen value."""
    repropose_ticks: int = 10
    """The time after which a proposer resends a value that has not been chosen."""
    live_ticks: int = 30
    """The number of ticks after which a silent acceptor no longer counts towards a fast quorum.

    If too few acceptors remain, the group uses classic rounds until the silent acceptor returns.
    """
    pause_ticks: int = 20
    """How long classic rounds are used after a fast round has lost votes. The time doubles with each consecutive failure."""
    collisions_max: int = 16
    """The number of collisions after which the coordinator starts a new fast round. A new round gives all acceptors the same first slot, so
    their slot assignments agree again.
    """

    def __post_init__(self) -> None:
        MultiPaxosOptions.__post_init__(self)
        require_positive(self, "fast_window stage_slots recovery_ticks repropose_ticks live_ticks pause_ticks collisions_max")
        require(
            self.fast_window <= self.alpha,
            f"fast_window ({self.fast_window}) must not exceed alpha ({self.alpha}), which is the maximum number of open slots",
        )
