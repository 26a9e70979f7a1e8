"""The safety rules of Multi-Paxos, with one method per rule.

The engine makes these decisions only through its rules. A test can therefore disable exactly one safeguard by overriding one method, and
show which invariant breaks.

Sources: Lamport, "Paxos Made Simple" (2001), conditions P1a and P2c and section 3; Lamport, Malkhi & Zhou, "Reconfiguring a State Machine"
(2010), for `alpha`; Ongaro's thesis, for leases, reads and quorum checks.
"""

from collections.abc import Mapping, Sequence

from quorate.protocols.core import Configuration, Entry, Snapshot
from quorate.protocols.shared.quorum import granted_count
from quorate.protocols.shared.rules import ElectionRules


class Rules(ElectionRules):
    """The rules of Multi-Paxos as published."""

    # Persistence

    def ballot_to_persist(self, ballot: int) -> int:
        """Returns the promised ballot to store. It must be durable before any response in that ballot is sent ("Paxos Made
        Simple", 2.5).
        """
        return ballot

    def chosen_to_persist(self, commit: int) -> int:
        """Returns the commit index to store in the hard state.

        A restarted node needs this index to know which configuration is in effect. It cannot rely on learning that from the members of an
        older configuration, because they might be gone by then.
        """
        return commit

    def accepted_after_sync(self) -> bool:
        """Returns True, because an acceptor must acknowledge a vote only when the vote is durable (2.5)."""
        return True

    def own_vote_counts(self, *, durable: bool) -> bool:
        """Returns True if the leader may count its own vote, which requires that vote to be durable."""
        return durable

    def own_promise_counts(self, *, durable: bool) -> bool:
        """Returns True if a proposer may count its own promise, which requires that promise to be durable.

        Otherwise the proposer could use a ballot, forget it in a crash, and prepare the same ballot again.
        """
        return durable

    # Phase 1

    def may_promise(self, ballot: int, promised: int) -> bool:
        """Returns True if an acceptor may promise `ballot`, which must not be lower than its current promise (P1a)."""
        return ballot >= promised

    def can_report(self, first: int, base: int) -> bool:
        """Returns True if the acceptor has not compacted slot `first`. An acceptor that has compacted the slot cannot report all requested
        votes, so it must not promise the ballot.
        """
        return first > base

    def reports_votes(self) -> bool:
        """Returns True, because a promise must report every vote from the first requested slot on (2.2, phase 1b)."""
        return True

    def count_promises(self, complete: Mapping[str, int], configuration: Configuration) -> int:
        """Returns the number of the configuration's acceptors that have promised. Each acceptor counts once."""
        return granted_count(complete, configuration.voters)

    def prepared(self, counted: int, needed: int) -> bool:
        """Returns True if a quorum has promised. Nothing is proposed for a slot until a quorum of its configuration has done so."""
        return counted >= needed

    def prepares_each(self) -> bool:
        """Returns True, because phase 1 needs a quorum from each configuration that decides any of the slots ("Reconfiguring a State
        Machine", 2010).
        """
        return True

    def outvotes(self, vote: Entry, known: Entry) -> bool:
        """Returns True if a reported vote (`vote`) has a higher ballot than the best one so far (`known`). The vote with the highest ballot
        determines the proposal (P2c).
        """
        return vote.term > known.term

    def proposes_reported(self) -> bool:
        """Returns True, because a new leader must propose the values reported in phase 1 before any new value (P2c; section 3)."""
        return True

    def is_same_acceptor(self, number: int, own: int) -> bool:
        """Returns True if two member IDs belong to the same acceptor. Names are not enough, because a node that lost its disk rejoins under
        the same name with a new ID.
        """
        return number == own

    # Phase 2

    def may_accept(self, ballot: int, promised: int) -> bool:
        """Returns True if an acceptor may vote in `ballot`, which must not be lower than its promise (P1a)."""
        return ballot >= promised

    def is_stale(self, ballot: int, promised: int) -> bool:
        """Returns True if a vote is from another ballot and must not be counted. A quorum must vote for a value in *one* ballot (2.2)."""
        return ballot != promised

    def is_chosen(self, acks: int, voters: int, needed: int) -> bool:
        """Returns True if a quorum has voted for a slot. `acks` and `voters` are bit masks with one bit per acceptor."""
        return (acks & voters).bit_count() >= needed

    def commit_to_believe(self, commit: int, upto: int) -> int:
        """Returns the commit index that a learner may adopt.

        The index is capped at the end of the learner's votes in the leader's ballot, because older votes might be for other values.
        """
        return min(commit, upto)

    # The window

    def governing(self, configurations: Sequence[Configuration], slot: int, alpha: int) -> Configuration:
        """Returns the configuration whose acceptors decide `slot`.

        A configuration that is chosen in slot i governs from slot i + `alpha` on ("Paxos Made Simple", last paragraph of section 3).
        """
        for configuration in reversed(configurations):
            if configuration.index + alpha <= slot:
                return configuration
        return configurations[0]

    def may_open(self, slot: int, commit: int, alpha: int) -> bool:
        """Returns True if the slot is at most `alpha` slots above the commit index. Only then does the leader know which configuration
        decides the slot.
        """
        return slot <= commit + alpha

    # Changes

    def change_is_alone(self, latest: Configuration, governed: int) -> bool:
        """Returns True if the latest configuration has taken effect, so that another membership change may start.

        This rule makes consecutive quorums overlap and keeps leases valid.
        """
        return latest.index <= governed

    def took_effect(self, knowing: int, needed: int) -> bool:
        """Returns True if a membership change is complete. A quorum of the new configuration must be able to restart without the old
        members.
        """
        return knowing >= needed

    # Elections

    def uses_pre_vote(self) -> bool:
        """Returns True, which enables pre-vote. A node creates a new ballot only if a majority would promise it (Raft thesis 9.6)."""
        return True

    # Snapshots

    def may_install(self, snapshot_index: int, commit: int) -> bool:
        """Returns True if a received snapshot is ahead of the local commit index. Only such a snapshot may be installed."""
        return snapshot_index > commit

    def may_compact(self, snapshot: Snapshot, alpha: int) -> bool:
        """Returns True if the snapshot's configuration already governs the first slot after the snapshot.

        A snapshot stores only one configuration, so the log must not be compacted while an older configuration is still needed.
        """
        configuration = snapshot.configuration
        return not configuration.index or configuration.index + alpha <= snapshot.index + 1
