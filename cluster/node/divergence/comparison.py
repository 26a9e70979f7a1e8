"""Judges the hashes that the replicas of a group computed at one log index."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from quorate.protocols.core import NodeId

SHOWN_DIGITS = 12
NOT_CANONICAL = "the snapshots differ, which proves nothing, because the state machine does not declare `state_hash_version`"


@dataclass(slots=True)
class Comparison:
    index: int
    voters: Collection[NodeId]
    hashes: dict[NodeId, str] = field(default_factory=dict)
    problems: dict[NodeId, str] = field(default_factory=dict)
    """The reason why each of the other members has no hash."""

    @property
    def differs(self) -> bool:
        return len(set(self.hashes.values())) > 1

    @property
    def majority(self) -> list[NodeId]:
        """The voters that have the same hash, if they are a majority of all voters. One replica never outvotes another."""
        counts = Counter(each for name, each in self.hashes.items() if name in self.voters)
        needed_count = max(len(self.voters) // 2 + 1, 2 if self.differs else 1)
        return [name for name, each in self.hashes.items() if name in self.voters and counts[each] >= needed_count]

    @property
    def minority(self) -> list[NodeId]:
        """The members that differ from the majority. There are none if there is no majority."""
        majority = self.majority
        return [name for name, each in self.hashes.items() if majority and each != self.hashes[majority[0]]]

    def __str__(self) -> str:
        return f"at index {self.index}: " + ", ".join(f"{name} has {each[:SHOWN_DIGITS]}" for name, each in self.hashes.items())
