"""The safety rules of Multi-Paxos, with one method per rule.

The engine makes these decisions only through its rules. A test can therefore disable exactly one safeguard by overriding one method, and
show which invariant breaks.

Sources: Lamport, "Paxos Made Simple" (2001), conditions P1a and P2c and section 3; Lamport, Malkhi & Zhou, "Reconfiguring a State Machine"
(2010), for alpha; Ongaro's thesis, for leases, reads and quorum checks.
"""

from collections.abc import Mapping, Sequence

from quorate.protocols.core import Configuration, Entry, Snapshot
from quorate.protocols.shared.quorum import granted_count
from quorate.protocols.shared.rules import ElectionRules


class Rules(ElectionRules):
    """The rules of Multi-Paxos as published."""

    # Persistence

    def ballot_to_persist(self, ballot: int) -> int:
        """A promised ballot is durable before any response in that ballot is sent ("Paxos Made Simple", 2.5)."""
        return ballot

    def chosen_to_persist(self, commit: int) -> int:
        """The fact that a configuration governs is durable too, because the members that it removed may be gone by the next start."""
        return commit

    def accepted_after_sync(self) -> bool:
        """A vote counts when it is durable, not when it is requested (2.5)."""
        return True

    def own_vote_counts(self, *, durable: bool) -> bool:
        """The leader's own vote also counts only when it is durable."""
        return durable

    def own_promise_counts(self, *, durable: bool) -> bool:
        """A proposer's own promise counts only when it is durable, so nothing is proposed in a ballot that it could forget and prepare
        again.
        """
        return durable

    # Phase 1

    def may_promise(self, ballot: int, promised: int) -> bool:
        """An acceptor never promises a ballot below its current promise (P1a)."""
        return ballot >= promised

    def can_report(self, first: int, base: int) -> bool:
        """An acceptor makes no promise if it has compacted slots that the proposer is missing, because it cannot report its
        votes for them.
        """
        return first > base

    def reports_votes(self) -> bool:
        """A promise reports every vote from the first requested slot on (2.2, phase 1b)."""
        return True

    def count_promises(self, complete: Mapping[str, int], configuration: Configuration) -> int:
        """Only promises from acceptors of the slot's governing configuration count, and each acceptor counts once."""
        return granted_count(complete, configuration.voters)

    def prepared(self, counted: int, needed: int) -> bool:
        """Nothing is proposed for a slot until a quorum of its governing configuration has promised."""
        return counted >= needed

    def prepares_each(self) -> bool:
        """A quorum is required in every configuration that governs a slot, not only in the first ("Reconfiguring a State
        Machine", 2010).
        """
        return True

    def outvotes(self, vote: Entry, known: Entry) -> bool:
        """Among the votes that a quorum reported for a slot, the value with the highest ballot is proposed (P2c)."""
        return vote.term > known.term

    def proposes_reported(self) -> bool:
        """Reported values are proposed again before any new value (P2c; section 3)."""
        return True

    def is_same_acceptor(self, number: int, own: int) -> bool:
        """A node that lost its disk returns under the same name, but it is a different acceptor from any that had this name before."""
        return number == own

    # Phase 2

    def may_accept(self, ballot: int, promised: int) -> bool:
        """An acceptor never votes in a ballot below its promise (P1a)."""
        return ballot >= promised

    def is_stale(self, ballot: int, promised: int) -> bool:
        """A vote in another ballot does not count, because a value is chosen only when a quorum votes for it in *one* ballot (2.2)."""
        return ballot != promised

    def is_chosen(self, acks: int, voters: int, needed: int) -> bool:
        """A value is chosen by a quorum of the slot's governing configuration, in which each acceptor counts once."""
        return (acks & voters).bit_count() >= needed

    def commit_to_believe(self, commit: int, upto: int) -> int:
        """A learner treats a slot as chosen only if it voted there in the announcing ballot, because older votes may be for
        other values.
        """
        return min(commit, upto)

    # The window

    def governing(self, configurations: Sequence[Configuration], slot: int, alpha: int) -> Configuration:
        """A configuration that is chosen in slot i governs from slot i + alpha on ("Paxos Made Simple", last paragraph of section 3)."""
        for configuration in reversed(configurations):
            if configuration.index + alpha <= slot:
                return configuration
        return configurations[0]

    def may_open(self, slot: int, commit: int, alpha: int) -> bool:
        """At most alpha slots are open, so that a leader that opens a slot knows which configuration governs it."""
        return slot <= commit + alpha

    # Changes

    def change_is_alone(self, latest: Configuration, governed: int) -> bool:
        """A change requires the previous configuration to govern already, so that consecutive quorums overlap and leases remain valid."""
        return latest.index <= governed

    def took_effect(self, knowing: int, needed: int) -> bool:
        """A change is complete when a quorum of the new configuration no longer needs the old one, even after a crash."""
        return knowing >= needed

    # Elections

    def uses_pre_vote(self) -> bool:
        """Pre-vote: a node creates a new ballot only if a majority would promise it (thesis 9.6)."""
        return True

    # Snapshots

    def may_install(self, snapshot_index: int, commit: int) -> bool:
        """A snapshot that is not ahead of the local commit index is never installed."""
        return snapshot_index > commit

    def may_compact(self, snapshot: Snapshot, alpha: int) -> bool:
        """A snapshot carries only one configuration, so that configuration must govern every slot after the snapshot, including the next
        alpha.
        """
        configuration = snapshot.configuration
        return not configuration.index or configuration.index + alpha <= snapshot.index + 1
