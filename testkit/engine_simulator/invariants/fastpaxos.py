"""The invariants specific to Fast Paxos, checked for each slot. They are those of Lamport's Voting algorithm, extended to classic and fast
rounds ("Fast Paxos", section 2.2).

Votes are taken from the nodes' log writes. The safety of a vote is checked against the simulated disks, never against a node's in-memory
state. A round is identified by a (ballot, stage) pair, where the stage numbers the rounds within a ballot (see
protocols/fastpaxos/votes.py).
"""

from collections.abc import Mapping

from quorate.protocols.core import Configuration, Core, Effects, Entry, NodeId, first_term
from quorate.protocols.fastpaxos import FastPaxos, FastPromised
from quorate.protocols.fastpaxos.votes import CLASSIC, Round, Value, Vote, classic_quorum_size, fast_quorum_size, stage_of, vote_of
from quorate.protocols.multipaxos.roles import Leader
from quorate.testkit.engine_simulator.invariants.committed_log import CommittedLog, Violation
from quorate.testkit.engine_simulator.world.observed import ObservedNode

ONE_VALUE = "at most one value is proposed for a slot in each classic round"
VOTES_RISE = "an acceptor votes once per round and slot, and never in a round below its last vote or promise"
VOTES_SAFE = "an acceptor votes for a value only if no other value can be chosen in a lower round"
CHOSEN_STAYS = "once a value is chosen, all votes in later rounds are for that value"
ONE_VOTE_PER_ORIGIN = "an acceptor votes for a proposal in at most one slot per fast round"
ANY_FIRST = "fast votes are cast only in rounds and slots that the coordinator has opened"
FAST_QUORUM = "a value chosen in a fast round is durable on a fast quorum"
WINDOW = "at most alpha slots are open, and no fast vote is cast too far ahead of the commit index"


class FastPaxosInvariants:
    """Checks the Fast Paxos invariants in one simulated cluster."""

    def __init__(self, nodes: Mapping[NodeId, ObservedNode], committed_log: CommittedLog) -> None:
        self._nodes = nodes
        self._committed_log = committed_log
        self._proposed: dict[tuple[int, int], tuple[Value, bytes]] = {}
        """The value proposed in the classic round, by slot and ballot."""
        self._begun: dict[Round, int] = {}
        """The first slot of each fast round that has started."""
        self._cast: dict[tuple[str, int, Round], tuple[int, int]] = {}
        """The (slot, node incarnation) of each fast vote, by disk ID, proposal ID and round."""
        self._began: dict[str, tuple[int, Round]] = {}
        """For each disk, a pair: the latest incarnation of the node that wrote to the disk, and the round that the node had promised when
        that incarnation started.
        """

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """Called when the node's batch has been written to the log but is not yet durable. No message that depends on the batch has been
        sent.
        """
        assert isinstance(core, FastPaxos)
        self._began[node.storage] = node.incarnation, self._promised_at_start(node)
        role, state = core.state.role, core.fast_state
        if isinstance(role, Leader):
            message = core.coordinator.message
            if message is not None:
                self._begun[message.ballot, message.stage] = message.first
            if role.opened > state.commit + state.options.alpha:
                raise Violation(
                    WINDOW,
                    f"{node} has opened slot {role.opened} for proposals, but it may be at most {state.options.alpha} slots "
                    f"(the 'alpha' option) ahead of its commit index ({state.commit})",
                )
        promise = effects.promise if isinstance(effects.promise, FastPromised) else node.disk.durable.promise
        promised = max(promise.ballot if isinstance(promise, FastPromised) else 0, node.promised[0], state.ballot)
        for entry in effects.entries:
            if entry.term > promised:
                raise Violation(
                    VOTES_RISE,
                    f"{node} votes in slot {entry.index} in ballot {entry.term}, but the highest ballot that it has promised is {promised}",
                )
            self._votes(node, core, entry)
        for entry in effects.committed:
            self._chosen(node, entry)

    def _votes(self, node: ObservedNode, core: FastPaxos, entry: Entry) -> None:
        slot, (round_, value) = entry.index, vote_of(entry)
        if round_[1] == CLASSIC:
            # A vote that a learner records for a value it knows to be chosen also belongs to the classic round.
            known = self._proposed.setdefault((slot, entry.term), (value, entry.data))
            if known != (value, entry.data):
                raise Violation(
                    ONE_VALUE,
                    f"{node} votes for {value} in slot {slot} in ballot {entry.term}, but the value proposed in that ballot is {known}",
                )
        else:
            self._fast(node, core, entry, round_)
        before = node.disk.durable.entries.get(slot)
        if before is not None:
            vote = vote_of(before)
            if round_ < vote.round or (round_ == vote.round and value != vote.value):
                raise Violation(
                    VOTES_RISE, f"{node} votes for {value} in slot {slot} in round {round_}, which conflicts with its earlier vote {vote}"
                )
        durable = node.disk.durable.promise
        if isinstance(durable, FastPromised) and round_ < (durable.ballot, durable.stage):
            raise Violation(
                VOTES_RISE, f"{node} votes in slot {slot} in round {round_} after promising a higher round; its disk holds {durable}"
            )
        committed_log = self._committed_log
        if slot <= committed_log.end and entry.term >= committed_log.decided_in[slot] and round_[1] == CLASSIC:
            chosen = (committed_log.terms[slot], committed_log.origin(slot))
            if value != chosen:
                raise Violation(CHOSEN_STAYS, f"{node} votes for {value} in slot {slot} in round {round_}, but {chosen} is already chosen")
        self._is_safe(node, slot, round_, value)

    def _fast(self, node: ObservedNode, core: FastPaxos, entry: Entry, round_: Round) -> None:
        slot, begun = entry.index, (round_[0], round_[1] & ~1)
        stage = core.voting.stage
        if begun not in self._begun and stage is not None and not self._is_led(begun[0]):
            # The coordinator crashed right after sending the `Any` message, so only the acceptor's state shows that the round started.
            self._begun[begun] = stage.first
        if begun not in self._begun or slot < self._begun[begun]:
            raise Violation(
                ANY_FIRST,
                f"{node} casts a fast vote in slot {slot}, but the coordinator of round {round_} has not opened that slot for "
                f"fast votes (first open slot: {self._begun.get(begun, 'none yet')})",
            )
        key = (node.storage, entry.origin, round_)
        where, life = self._cast.setdefault(key, (slot, node.incarnation))
        # A vote that was not durable at the time of the crash was never sent, so the acceptor may vote again.
        kept = node.disk.durable.entries.get(where)
        if where != slot and (life == node.incarnation or (kept is not None and vote_of(kept) == vote_of(entry))):
            raise Violation(
                ONE_VOTE_PER_ORIGIN, f"{node} votes for proposal {entry.origin:x} in both slot {where} and slot {slot} in round {round_}"
            )
        self._cast[key] = (slot, node.incarnation)
        window = core.fast_state.fast_options.fast_window
        if slot > core.state.commit + window:
            raise Violation(
                WINDOW,
                f"{node} casts a fast vote in slot {slot}, which is more than {window} slots beyond its commit index, {core.state.commit}",
            )

    def _is_led(self, ballot: int) -> bool:
        cores = [one.core for one in self._nodes.values() if isinstance(one.core, FastPaxos)]
        return any(core.state.ballot == ballot and isinstance(core.state.role, Leader) for core in cores)

    def _is_safe(self, node: ObservedNode, slot: int, round_: Round, value: Value) -> None:
        """Checks that no other value has been chosen, or can still be chosen, in a lower round."""
        configuration = self._committed_log.governing(slot)
        # A node that has an acceptor's name but a different disk has no vote.
        voters = [one for one in self._nodes.values() if one.votes_in(configuration)]
        votes = [(one, one.disk.durable.entries.get(slot)) for one in voters]
        rivals = {vote_of(vote) for _, vote in votes if vote is not None}
        for rival in sorted(rival for rival in rivals if rival.round < round_ and rival.value != value):
            able = [one.name for one, vote in votes if self._may_have_voted(one, slot, vote, rival)]
            if len(able) >= quorum_size(rival.round, configuration):
                raise Violation(
                    VOTES_SAFE,
                    f"{node} votes for {value} in slot {slot} in round {round_}, but the acceptors {able} could still form a "
                    f"quorum for the earlier vote {rival}",
                )

    def _may_have_voted(self, node: ObservedNode, slot: int, vote: Entry | None, rival: Vote) -> bool:
        """Returns True if the acceptor has cast a competing vote (`rival`), or can still cast it.

        The acceptor can still cast the vote if it has neither voted in a higher round nor promised one.
        """
        round_, (_, origin) = rival
        if slot <= node.disk.durable.base:
            committed_log = self._committed_log
            return rival.value == (
                committed_log.terms[slot],
                committed_log.origin(slot),
            )  # the slot is compacted: it held the chosen value and gets no more votes
        if vote is not None and vote_of(vote).round >= round_:
            return vote_of(vote) == rival
        if round_[1] == CLASSIC:
            return promised(node) <= round_
        # An acceptor that closed a fast round (one with an even stage) does not vote in the following recovery round either. Neither does
        # an acceptor that entered the fast round in an earlier incarnation.
        begun = (round_[0], round_[1] & ~1)
        if promised(node) > begun or self._promised_at_start(node) >= begun:
            return False
        # An acceptor votes for a proposal only once per round. A vote also counts as durable if a later vote has replaced it.
        where, life = self._cast.get((node.storage, origin, round_), (slot, 0))
        kept = node.disk.durable.entries.get(where)
        return where == slot or life != node.incarnation or kept is None or vote_of(kept).round < round_

    def _promised_at_start(self, node: ObservedNode) -> Round:
        """Returns the round that the acceptor had promised when it last started.

        If the acceptor is down, returns the promised round with which it will restart.
        """
        life, promise = self._began.get(node.storage, (0, (0, 0)))
        return promise if life == node.incarnation and node.core is not None else promised(node)

    def _chosen(self, node: ObservedNode, entry: Entry) -> None:
        """Checks that a quorum voted for a chosen entry in a single round and has those votes on disk.

        A disk holds only the last vote for a slot. If any disk holds a classic vote for the chosen value, a classic quorum is enough.
        """
        slot, value = entry.index, (entry.term, entry.origin)
        configuration = self._committed_log.governing(slot)
        fast: dict[Round, int] = {}
        held = classic = 0
        for one in self._nodes.values():
            if one.name not in configuration.voters:
                continue
            vote = one.disk.durable.entries.get(slot)
            if slot <= one.disk.durable.base or not one.votes_in(configuration):
                held, classic = held + 1, classic + 1
            elif vote is not None and (first_term(vote), vote.origin) == value:
                held += 1
                if stage_of(vote) == CLASSIC:
                    classic += 1
                else:
                    fast[vote_of(vote).round] = fast.get(vote_of(vote).round, 0) + 1
        if classic or not fast:
            return  # the common invariants already check majorities
        if held < fast_quorum_size(len(configuration.voters)):
            raise Violation(
                FAST_QUORUM,
                f"{node} commits slot {slot} without a fast quorum of the voters {sorted(configuration.voters)}; the vote "
                f"counts by round are {fast}",
            )


def promised(node: ObservedNode) -> Round:
    """Returns the node's durably promised round. The node will not vote in any lower round."""
    promise = node.disk.durable.promise
    return (promise.ballot, promise.stage) if isinstance(promise, FastPromised) else (0, 0)


def quorum_size(round_: Round, configuration: Configuration) -> int:
    count = len(configuration.voters)
    return classic_quorum_size(count) if round_[1] == CLASSIC else fast_quorum_size(count)
