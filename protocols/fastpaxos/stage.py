"""One node's view of a fast round: its own acceptor's votes, and the votes that all acceptors have announced."""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from quorate.protocols.core import Entry, NodeId
from quorate.protocols.fastpaxos.rules import FastRules

VoteTable = dict[int, dict[NodeId, int]]
"""The ID of the value that each acceptor voted for, by slot. An ID of 0 means that the acceptor has skipped the slot in this round."""
NO_VOTES: Mapping[NodeId, int] = {}


@dataclass(slots=True)
class FastRound:
    """The state of one fast round and of its recovery round. The fast round is identified by `ballot` and `number`, and the recovery round
    has the next higher number.
    """

    ballot: int
    number: int
    first: int
    through: int
    following: int
    """The slot that the local acceptor will assign to the next value that arrives."""
    votes_here: bool = False
    """True if the local acceptor votes in this round."""
    slots: dict[int, int] = field(default_factory=dict)
    """The slot in which the local acceptor voted for each value, by value ID."""
    recovered: set[int] = field(default_factory=set)
    """The IDs of the values that the local acceptor has voted for in the recovery round."""
    recovered_slots: set[int] = field(default_factory=set)
    tail: int = 0
    """The highest slot in which the local acceptor has voted, in the fast round or in its recovery round."""
    waiting: deque[Entry] = field(default_factory=deque)
    """The values that are waiting for a slot, in order of arrival."""
    waiting_bytes: int = 0
    data: dict[int, bytes] = field(default_factory=dict)
    """The payload of each value that has arrived but has not been chosen yet, by value ID."""
    chosen: set[int] = field(default_factory=set)
    """The IDs of the values that were chosen in a slot from `first` on."""
    proposed: set[int] = field(default_factory=set)
    """The IDs of the values that the coordinator has proposed after a collision, as far as this node knows."""
    votes: VoteTable = field(default_factory=dict)
    recovery_votes: VoteTable = field(default_factory=dict)
    """The votes of the recovery round."""
    voted: dict[NodeId, set[int]] = field(default_factory=dict)
    """The IDs of the values that each acceptor has voted for in the fast round. An acceptor votes for a value in only one slot."""
    highest: int = 0
    """The highest slot for which `votes` has recorded a vote."""

    @property
    def is_fast(self) -> bool:
        return self.through >= self.first

    def record(self, acceptor: NodeId, stage: int, first: int, origins: Sequence[int], above: int) -> None:
        """Records the durable votes that an acceptor has announced. The argument `above` is a slot number, and only votes in higher slots
        are recorded.
        """
        first_round = stage == self.number
        table = self.votes if first_round else self.recovery_votes
        if first_round:
            self.voted.setdefault(acceptor, set()).update(origins)
        for slot, origin in enumerate(origins, first):
            # Votes in the recovery round apply to individual slots, so an omitted slot has no meaning there.
            if above < slot <= self.through and (origin or first_round):
                row = table.get(slot)
                if row is None:
                    table[slot] = {acceptor: origin}
                elif acceptor not in row:
                    row[acceptor] = origin
                if first_round and slot > self.highest:
                    self.highest = slot

    def chosen_at(self, slot: int, voters: Collection[NodeId], rules: FastRules) -> tuple[int, Mapping[NodeId, int]] | None:
        """Returns a pair: the ID of the value that a fast quorum chose for the slot, and the slot's votes in that round. Returns None if no
        value is known to be chosen.
        """
        needed = rules.fast_quorum(len(voters))
        for table in (self.votes, self.recovery_votes):
            row = table.get(slot, NO_VOTES)
            if len(row) >= needed:
                for origin, count in _counts(row, voters).items():
                    if count >= needed:
                        return origin, row
        return None

    def has_collided(self, slot: int, voters: Collection[NodeId], rules: FastRules) -> bool:
        """Returns True if the votes are split in such a way that no value can reach a fast quorum in this slot.

        An acceptor that has voted for a value in another slot will not vote for it in this one.
        """
        row = self.votes.get(slot, NO_VOTES)
        silent = [name for name in voters if name not in row]
        if len(silent) == len(voters):
            return False
        able = [count + sum(origin not in self.voted.get(name, ()) for name in silent) for origin, count in _counts(row, voters).items()]
        return max([len(silent), *able]) < rules.fast_quorum(len(voters))

    def complete_prefix(self, low: int, voters: Collection[NodeId], needed: int) -> tuple[int, list[NodeId]]:
        """Finds the longest run of slots, starting at slot `low`, for which enough acceptors have announced all their votes.

        `needed` is the required number of acceptors. Returns a pair: the last slot of the run, and those acceptors.
        """
        ends: dict[NodeId, int] = {}
        for name in voters:
            slot = low
            while name in self.votes.get(slot, NO_VOTES):
                slot += 1
            ends[name] = slot - 1
        end = sorted(ends.values(), reverse=True)[needed - 1]
        return end, sorted(name for name in voters if ends[name] >= end)

    def prune(self, slot: int) -> None:
        """Drops the votes up to `slot`, which are no longer needed."""
        for table in (self.votes, self.recovery_votes):
            for old in [index for index in table if index <= slot]:
                del table[old]


def _counts(row: Mapping[NodeId, int], voters: Collection[NodeId]) -> dict[int, int]:
    """Returns the number of votes from `voters` for each value, by value ID."""
    counts: dict[int, int] = {}
    for name, origin in row.items():
        if origin and name in voters:
            counts[origin] = counts.get(origin, 0) + 1
    return counts
