"""The safety rules that Fast Paxos adds to those of Multi-Paxos, with one method per rule.

A test can disable exactly one safeguard by overriding one method, and show which invariant breaks. Section numbers refer to Lamport, "Fast
Paxos" (2006). "One slot per value" is a section of the package docstring.
"""

from collections.abc import Mapping

from quorate.protocols.fastpaxos.votes import Value, classic_quorum_size, fast_quorum_size
from quorate.protocols.multipaxos.rules import Rules


class FastRules(Rules):
    """The rules of Fast Paxos as published."""

    # Quorums

    def fast_quorum(self, count: int) -> int:
        """Any two fast quorums and any classic quorum have an acceptor in common (2.2, Fast Quorum Requirement)."""
        return fast_quorum_size(count)

    def recovery_quorum(self, count: int) -> int:
        """Recovering from a collision or ending a fast round requires the votes of a classic quorum (2.2, 2.3)."""
        return classic_quorum_size(count)

    # Voting in a fast round

    def stage_to_persist(self, stage: int) -> int:
        """The fact that an acceptor has stopped voting in a fast round is durable before any node relies on it (2.2)."""
        return stage

    def may_enter(self, stage: int, promised: int) -> bool:
        """An acceptor does not re-enter a fast round after a restart, because it may have cast votes that never reached its disk.

        It does not enter a round that it has closed either (2.2: at most one vote per round, and none below a promise).
        """
        return stage > promised

    def next_slot(self, following: int, known: int) -> int:
        """An acceptor uses the slot after its last vote, so it votes once per slot and round (2.2)."""
        return max(following, known + 1)

    def is_voted_for(self, *, voted: bool) -> bool:
        """An acceptor votes for an origin in only one slot per fast round, however often the value arrives ("One slot per value")."""
        return voted

    def voted_after_sync(self) -> bool:
        """A vote counts when it is durable ("Paxos Made Simple", 2.5; "Fast Paxos", 2.2)."""
        return True

    # Starting and ending a fast round

    def may_begin(self, opened: int, end: int) -> bool:
        """Any is sent only for slots in which any value is safe, so every reported slot must have a proposal in this ballot (2.2, phase
        2a).
        """
        return opened >= end

    def closes_at(self, reported: int, opened: int) -> int:
        """All slots up to the last reported one are decided before another round starts above them."""
        return max(reported, opened)

    # Recovery

    def may_be_chosen(self, counts: Mapping[Value, int], reported: int, count: int) -> Value | None:
        """Rule O4: returns the value that a fast quorum may have voted for, given its votes among `reported` of `count` acceptors.

        There cannot be two such values, because quorums intersect.
        """
        unknown = count - reported
        able = [value for value, votes in counts.items() if votes + unknown >= self.fast_quorum(count)]
        return able[0] if able else None

    def is_elsewhere_impossible(self, voters: int, count: int) -> bool:
        """A value that may still be chosen in another slot is not picked for this one ("One slot per value")."""
        return voters > count - self.fast_quorum(count)

    def wins_one_slot(self, void: bool) -> bool:
        """An origin that already has a slot, or that has a vote in a higher round elsewhere, is not proposed for this slot."""
        return void

    # Proposing

    def may_propose_again(self, commit: int, first: int) -> bool:
        """A proposer resends a value in a later round only if it knows that the value won no slot below that round's first slot."""
        return commit >= first - 1

    # Reads

    def read_floor(self, commit: int, tail: int) -> int:
        """A read waits for every slot that a fast round may have chosen without the leader's knowledge."""
        return max(commit, tail)

    def lease_holds_in_fast_rounds(self) -> bool:
        """The lease does not apply in fast rounds, because values are chosen without the leader."""
        return False

    # Snapshots

    def may_drop(self, index: int, commit: int, fast_window: int) -> bool:
        """Slots are compacted only after all slots in which their values may also have votes are chosen ("One slot per value")."""
        return index + fast_window <= commit + 1
