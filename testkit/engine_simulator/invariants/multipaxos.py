"""The invariants specific to Multi-Paxos, checked for each slot. They are those of Lamport's Voting algorithm.

The sources are the TLA+ module Voting and "Paxos Made Simple", section 2.2. Votes are taken from the nodes' log writes. The safety of a
vote is checked against the simulated disks, never against a node's in-memory state.
"""

from collections.abc import Mapping

from quorate.protocols.core import NO_ORIGIN, Core, Effects, Entry, NodeId, first_term
from quorate.protocols.multipaxos import MultiPaxos, Promised
from quorate.protocols.multipaxos.roles import Leader
from quorate.testkit.engine_simulator.invariants.committed_log import CommittedLog, Violation
from quorate.testkit.engine_simulator.world.observed import ObservedNode

ONE_VALUE = "at most one value is proposed for a slot in each ballot"
VOTES_RISE = "an acceptor votes once per ballot and slot, and never in a ballot below its last vote or promise"
VOTES_SAFE = "an acceptor votes for a value only if no other value can be chosen in a lower ballot"
CHOSEN_STAYS = "once a value is chosen, all votes in later ballots are for that value"
ONE_SLOT = "a proposal receives votes in only one slot"
WINDOW = "at most alpha slots are open"


class MultiPaxosInvariants:
    """Checks the Multi-Paxos invariants in one simulated cluster."""

    def __init__(self, nodes: Mapping[NodeId, ObservedNode], committed_log: CommittedLog) -> None:
        self._nodes = nodes
        self._committed_log = committed_log
        self._proposed: dict[tuple[int, int], tuple[int, int, int, bytes]] = {}
        """The proposed value and the ballot in which it was first proposed, by slot and ballot."""
        self._slots: dict[int, int] = {}
        """The slot in which each proposal received a vote, by proposal ID."""

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """Called when the node's batch has been written to the log but is not yet durable. No message that depends on the batch has been
        sent.
        """
        assert isinstance(core, MultiPaxos)
        promise = effects.promise.ballot if isinstance(effects.promise, Promised) else node.promised[0]
        for entry in effects.entries:
            self._votes(node, core, entry, max(promise, core.state.ballot))
        role = core.state.role
        if isinstance(role, Leader) and role.opened > core.state.commit + core.state.options.alpha:
            raise Violation(
                WINDOW,
                f"{node} has opened slot {role.opened} for proposals, but it may be at most {core.state.options.alpha} slots "
                f"(the 'alpha' option) ahead of its commit index ({core.state.commit})",
            )

    def _votes(self, node: ObservedNode, core: MultiPaxos, entry: Entry, promise: int) -> None:
        slot, ballot = entry.index, entry.term
        value = (first_term(entry), entry.origin, entry.kind, entry.data)
        known = self._proposed.get((slot, ballot))
        if known is None:
            self._proposed[slot, ballot] = value
            self._proposes(node, entry)
        elif known != value:
            raise Violation(
                ONE_VALUE, f"{node} votes for {value} in slot {slot} in ballot {ballot}, but the value proposed in that ballot is {known}"
            )
        if ballot > promise:
            raise Violation(
                VOTES_RISE, f"{node} votes in slot {slot} in ballot {ballot}, but the highest ballot that it has promised is {promise}"
            )
        before = node.disk.durable.entries.get(slot)
        if before is not None and (ballot < before.term or (ballot == before.term and first_term(before) != first_term(entry))):
            raise Violation(
                VOTES_RISE, f"{node} votes in slot {slot} in ballot {ballot}, which conflicts with its earlier vote in ballot {before.term}"
            )
        durable = node.disk.durable.promise
        if isinstance(durable, Promised) and ballot < durable.ballot:
            raise Violation(
                VOTES_RISE, f"{node} votes in slot {slot} in ballot {ballot} after promising the higher ballot {durable.ballot}"
            )
        committed_log = self._committed_log
        if slot <= committed_log.end and ballot >= committed_log.decided_in[slot] and first_term(entry) != committed_log.terms[slot]:
            raise Violation(
                CHOSEN_STAYS,
                f"{node} votes for {value} in slot {slot} in ballot {ballot}, but the value of ballot "
                f"{committed_log.terms[slot]} is already chosen",
            )

    def _proposes(self, node: ObservedNode, entry: Entry) -> None:
        """Checks the first vote that is cast for a slot in a ballot."""
        slot, ballot = entry.index, entry.term
        if entry.origin != NO_ORIGIN and self._slots.setdefault(entry.origin, slot) != slot:
            raise Violation(
                ONE_SLOT,
                f"{node} votes for proposal {entry.origin:x} in slot {slot}, but that proposal is already in slot "
                f"{self._slots[entry.origin]}",
            )
        configuration = self._committed_log.governing(slot)
        # A node that has an acceptor's name but a different disk has no vote.
        voters = [one for one in self._nodes.values() if one.votes_in(configuration)]
        votes = [(one, one.disk.durable.entries.get(slot)) for one in voters]
        others = [vote for _, vote in votes if vote is not None and vote.term < ballot and first_term(vote) != first_term(entry)]
        for rival in sorted({(vote.term, first_term(vote)) for vote in others}):
            able = [one.name for one, vote in votes if self._may_have_voted(one, vote, rival)]
            if 2 * len(able) > len(configuration.voters):
                raise Violation(
                    VOTES_SAFE,
                    f"{node} votes in slot {slot} in ballot {ballot}, but the acceptors {able} could still form a quorum for "
                    f"the value of ballot {rival[0]}",
                )

    @staticmethod
    def _may_have_voted(node: ObservedNode, vote: Entry | None, rival: tuple[int, int]) -> bool:
        """Returns True if the acceptor has cast a competing vote (`rival`), or can still cast it because the acceptor has not promised a
        higher ballot.
        """
        if vote is not None and (vote.term, first_term(vote)) == rival:
            return True
        promise = node.disk.durable.promise
        return not isinstance(promise, Promised) or promise.ballot <= rival[0]
