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
        """Returns the size of a fast quorum. Any two fast quorums and any classic quorum must share an acceptor (2.2, Fast Quorum
        Requirement).
        """
        return fast_quorum_size(count)

    def recovery_quorum(self, count: int) -> int:
        """Returns the size of a classic quorum. The votes of that many acceptors are needed to resolve a collision or to end a fast round
        (2.2, 2.3).
        """
        return classic_quorum_size(count)

    # Voting in a fast round

    def stage_to_persist(self, stage: int) -> int:
        """Returns the fast round number to store in the hard state.

        An acceptor must not report that it has stopped voting in a round until this number is durable (2.2).
        """
        return stage

    def may_enter(self, stage: int, promised: int) -> bool:
        """Returns True if the acceptor may start voting in the fast round numbered `stage`.

        After a restart, an acceptor does not vote in the same round again, because it might have cast votes that never reached its disk. It
        also does not vote in a round that has been closed (2.2: at most one vote per round, and none below a promise).
        """
        return stage > promised

    def next_slot(self, following: int, known: int) -> int:
        """Returns the slot for the acceptor's next fast vote. The slot is above that of its last vote, so the acceptor never votes twice in
        the same slot and round (2.2).
        """
        return max(following, known + 1)

    def is_voted_for(self, *, voted: bool) -> bool:
        """Returns True if an arriving value must be skipped because the acceptor has voted for it in this round ("One slot per value")."""
        return voted

    def voted_after_sync(self) -> bool:
        """Returns True, because an acceptor must announce a vote only when the vote is durable ("Paxos Made Simple", 2.5; "Fast Paxos",
        2.2).
        """
        return True

    # Starting and ending a fast round

    def may_begin(self, opened: int, end: int) -> bool:
        """Returns True if a fast round may start. The leader must first have proposed a value, in this ballot, for every slot reported in
        phase 1.

        The `Any` message may cover only slots in which every value is safe (2.2, phase 2a).
        """
        return opened >= end

    def closes_at(self, reported: int, opened: int) -> int:
        """Returns the last slot that must be decided before the next round starts. This is the highest slot that has either a proposal or a
        vote in an acceptor's report.
        """
        return max(reported, opened)

    # Recovery

    def may_be_chosen(self, counts: Mapping[Value, int], reported: int, count: int) -> Value | None:
        """Returns the value that a fast quorum might have chosen, or None if there is no such value (rule O4).

        `counts` holds the number of votes for each value. `reported` is the number of acceptors that responded, and `count` is the total
        number of acceptors. At most one value qualifies, because quorums intersect.
        """
        unknown = count - reported
        able = [value for value, votes in counts.items() if votes + unknown >= self.fast_quorum(count)]
        return able[0] if able else None

    def is_elsewhere_impossible(self, voters: int, count: int) -> bool:
        """Returns True if a value has so many votes that no fast quorum can choose it in another slot ("One slot per value")."""
        return voters > count - self.fast_quorum(count)

    def wins_one_slot(self, void: bool) -> bool:
        """Returns True if a value must not be proposed for a slot, because it has won another slot or has a higher-round vote elsewhere."""
        return void

    # Proposing

    def may_propose_again(self, commit: int, first: int) -> bool:
        """Returns True if a proposer may resend its unchosen values in the round that starts at slot `first`. All lower slots must be
        chosen.
        """
        return commit >= first - 1

    # Reads

    def read_floor(self, commit: int, tail: int) -> int:
        """Returns the slot that a read must wait for. It is the highest slot that a fast round might have decided without the leader's
        knowledge.
        """
        return max(commit, tail)

    def lease_holds_in_fast_rounds(self) -> bool:
        """Returns False, because a fast round can choose values without the leader, so the leader must not serve reads from its lease."""
        return False

    # Snapshots

    def may_drop(self, index: int, commit: int, fast_window: int) -> bool:
        """Returns True if the slots up to `index` may be compacted.

        A value that won one of these slots might also have votes in the next `fast_window` slots. Compaction must wait until those later
        slots are decided too (see "One slot per value" in the package docstring).
        """
        return index + fast_window <= commit + 1
