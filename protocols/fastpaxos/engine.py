"""The Fast Paxos core: Multi-Paxos, extended with the message handlers and the per-batch work of fast rounds.

An acceptor casts a fast vote on its own, but only in a ballot that it has promised and in a fast round that the ballot's owner started. The
vote is announced to all nodes once it is durable.
"""

from random import Random

from quorate.protocols.core import FAST, Configuration, Effects, Entry, MembershipChange, Message, NodeId, Reason, Snapshot, Token
from quorate.protocols.fastpaxos.coordinator import BULK_BYTES, CHANGES_MAX, Coordinator
from quorate.protocols.fastpaxos.leading import FastAcceptor, FastLeaderHandler, FastReads
from quorate.protocols.fastpaxos.messages import Any, Close, Closed, FastHeartbeatReply, FastPromised, Values, Voted
from quorate.protocols.fastpaxos.options import FastPaxosOptions
from quorate.protocols.fastpaxos.proposer import Proposer
from quorate.protocols.fastpaxos.proposing import FastPrepares, FastProposals
from quorate.protocols.fastpaxos.rules import FastRules
from quorate.protocols.fastpaxos.state import FastState
from quorate.protocols.fastpaxos.voting import FastVoting, values_of
from quorate.protocols.multipaxos.changes import WindowMembership
from quorate.protocols.multipaxos.election import Elections
from quorate.protocols.multipaxos.engine import MultiPaxos
from quorate.protocols.multipaxos.handover import Handover
from quorate.protocols.multipaxos.messages import Accept, Chosen, Heartbeat, HeartbeatReply, Promise
from quorate.protocols.multipaxos.roles import Leader, Preparing
from quorate.protocols.multipaxos.turn import Turn


class FastPaxos(MultiPaxos):
    """One node of a Fast Paxos group. The package docstring describes the protocol."""

    rules = FastRules()
    """The safety rules. A test can replace them in a subclass, to show that each rule is necessary."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: FastPaxosOptions,
        rng: Random,
        incarnation: int,
        promise: FastPromised | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        state = self.fast_state = FastState(node, members, options, self.rules, rng, incarnation, promise, snapshot, entries)
        self.state = state
        acceptor = FastAcceptor(state)
        self.acceptor = acceptor
        self.voting = acceptor.voting = FastVoting(state, acceptor)
        self.proposer = Proposer(state, self.voting)
        self.elections = Elections(state, acceptor)
        prepares = FastPrepares(state, acceptor)
        self.prepares = prepares
        proposals = self.fast_proposals = FastProposals(state, acceptor, prepares, self.voting)
        self.proposals = proposals
        leading = FastLeaderHandler(state, proposals)
        self.leading = leading
        reads = FastReads(state, leading)
        self.reads = reads
        self.membership = WindowMembership(state, leading, proposals)
        self.handover = Handover(state)
        self.turn = Turn(state, acceptor, proposals, leading, reads, self.membership, self.handover)
        self.coordinator = Coordinator(state, self.voting, self.proposer, proposals, self.membership, self.handover)
        leading.coordinator = reads.coordinator = self.coordinator
        self.announced_commit = (0, 0)
        """The highest commit index that a leader has announced, as (ballot, slot)."""
        self.snapshots: list[Snapshot] = []
        """The local snapshots for which compaction has been postponed."""
        self._keeps_log = False
        """True from the start of a snapshot transfer until the next call of `compact`, because the receiver needs the log afterwards."""

    # Events

    def receive(self, sender: NodeId, message: Message) -> None:
        """Dispatches the messages of fast rounds, and passes all others to Multi-Paxos."""
        state = self.state
        match state.role, message:
            case _, Any():
                if self._follow(sender, message.ballot):
                    self.voting.on_announcement(message)
            case _, Close():
                if self._follow(sender, message.ballot):
                    self.voting.on_close(sender, message)
            case _, Values():
                self._on_values(message)
            case _, Voted():
                self.voting.on_voted(sender, message)
            case Leader(), Closed() if message.ballot == state.ballot:
                self.coordinator.on_closed(sender, message)
            case Leader() as me, FastHeartbeatReply() if message.ballot == state.ballot:
                self.coordinator.note_tail(sender, message.stage, message.tail)
                self.leading.on_heartbeat_reply(me, sender, HeartbeatReply(message.ballot, message.round, message.last, message.known))
            case Leader() as me, Promise() if not self._is_report_wanted(me, sender):
                pass  # Everything that this acceptor could report has been decided without it.
            case _, Closed() | FastHeartbeatReply():
                pass  # A late reply that was meant for a previous role or ballot.
            case _, Accept() | Heartbeat() | Chosen():
                super().receive(sender, message)
                commit = message.index if isinstance(message, Chosen) else message.commit
                if message.ballot == state.ballot:
                    self.announced_commit = max(self.announced_commit, (state.ballot, commit))
            case _:
                super().receive(sender, message)

    def _is_report_wanted(self, me: Leader, sender: NodeId) -> bool:
        """Returns True if a late phase 1 report is still useful.

        A report is useful only if the next slots belong to a configuration that does not have a quorum of promises yet. Neither phase 1 nor
        any fast round has covered those slots.
        """
        state = self.state
        if not state.rules.may_open(me.opened + 1, state.commit, state.options.alpha):
            return True
        configuration = state.governing(me.opened + 1)
        return sender in configuration.voters and not self.proposals.is_prepared(me, configuration)

    def _on_values(self, message: Values) -> None:
        state = self.state
        if message.ballot != state.ballot:
            return
        values = values_of(message)
        # A node that sends values has received the `Any` message, so its own message can replace a lost `Any`.
        stage = self.voting.stage
        if stage is None or message.stage > stage.number:
            stage = self.voting.on_announcement(Any(message.ballot, message.stage, message.first, message.through))
        if stage is None or stage.number != message.stage:
            return
        if stage.is_fast:
            self.voting.vote(values)
        elif isinstance(state.role, Leader):
            self.coordinator.on_values(state.role, message, values)

    def synced(self, serial: int) -> None:
        state = self.state
        durable = state.synced(serial)
        self.voting.own_votes(durable)
        role = state.role
        if isinstance(role, Leader):
            self.proposals.own_votes(role, [entry for entry in durable if not entry.kind & FAST])
        elif isinstance(role, Preparing):
            self._on_promises(role)

    # Requests

    def propose(self, data: bytes, token: Token) -> None:
        state, stage, role = self.state, self.voting.stage, self.state.role
        fast = self.coordinator.open if isinstance(role, Leader) else state.leader is not None and stage is not None and stage.is_fast
        is_bulk = len(data) + (self.proposer.bytes if isinstance(role, Leader) else 0) >= BULK_BYTES
        if not fast or is_bulk or self.handover.running is not None:
            super().propose(data, token)
            if isinstance(role, Leader) and role.waiting and role.waiting[-1][0] == token:
                self.fast_proposals.never_sent_fast.add(token)
        elif len(data) > state.options.entry_bytes_max:
            state.refuse(token, Reason.TOO_LARGE, state.leader, f"{len(data)} bytes exceeds the limit of {state.options.entry_bytes_max}")
        else:
            self.proposer.add(data, token)

    def reconfigure(self, change: MembershipChange, token: Token) -> None:
        coordinator, role = self.coordinator, self.state.role
        if isinstance(role, Leader) and (coordinator.open or coordinator.closing is not None):
            # The leader assigns the slot of a change, so the fast round has to end first.
            if len(coordinator.waiting_changes) < CHANGES_MAX:
                coordinator.waiting_changes.append((change, token))
            else:
                self.state.refuse(token, Reason.OVERLOADED, self.state.node)
        else:
            super().reconfigure(change, token)

    # Snapshots

    def compact(self, snapshot: Snapshot) -> None:
        self.snapshots.append(snapshot)
        self._keeps_log = False
        self._drop_covered()

    def _drop_covered(self) -> None:
        """Compacts the slots that a snapshot covers. Compaction is postponed while any node might still need the values of those slots."""
        state, stage, (ballot, announced_commit) = self.fast_state, self.voting.stage, self.announced_commit
        if isinstance(state.role, Leader):
            known = state.commit
        else:
            # The leader of a fast round might know less than this node, and will request this node's votes.
            known = max(0 if stage is None else stage.first - 1, announced_commit if ballot == state.ballot else 0)
        window = state.fast_options.fast_window
        droppable = [
            candidate
            for candidate in self.snapshots
            if candidate.index <= known and state.fast_rules.may_drop(candidate.index, state.commit, window)
        ]
        if droppable:
            self.snapshots = [candidate for candidate in self.snapshots if candidate.index > droppable[-1].index]
            self.voting.note_chosen()
            super().compact(droppable[-1])

    def received(self, sender: NodeId, snapshot: Snapshot) -> None:
        before = self.state.snapshot
        super().received(sender, snapshot)
        if self.state.snapshot is not before:
            self.voting.on_snapshot_installed()
            self.proposer.on_snapshot_installed()

    # Role changes happen only here

    def _become_follower(self, ballot: int, leader: NodeId | None) -> None:
        led = isinstance(self.state.role, Leader)
        super()._become_follower(ballot, leader)
        if led:
            self.coordinator.stop()

    def _become_leader(self, before: Preparing) -> None:
        super()._become_leader(before)
        self.coordinator.begin()

    def take(self) -> Effects | None:
        state = self.state
        self.voting.learn()
        self.voting.note_chosen()
        self._settle()
        self.voting.recover()
        if isinstance(state.role, Leader):
            self.coordinator.turn(state.role)
        self.proposer.flush()
        self._vote_for_waiting()
        self.voting.flush()
        if self.snapshots and not self._keeps_log:
            self._drop_covered()
        effects = super().take()
        if effects is not None and effects.transfers:
            self._keeps_log = True
        return effects

    def _vote_for_waiting(self) -> None:
        if not self.voting.is_full:
            return
        role = self.state.role
        if isinstance(role, Leader):
            # Commit the slots that the coordinator has just adopted. Otherwise the leader's window would lag one batch of inputs behind the
            # windows of the other nodes.
            self.proposals.choose(role)
        self.voting.vote_for_waiting()

    def _settle(self) -> None:
        if self.voting.chosen:
            self.fast_proposals.never_sent_fast.difference_update(self.voting.chosen)
            self.proposer.settle()
