"""The Multi-Paxos core: the transition table, the role changes, and the collection of effects after each batch of inputs.

A node sends nothing in a ballot that it created until that ballot is durable. A leader therefore always has a durable ballot, and may send
accepts while its own votes are still being synced.
"""

from random import Random

from quorate.protocols.core import Configuration, Effects, Entry, InvalidMessage, Message, NodeId, Progress, Reason, Snapshot, Status, Token
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.changes import WindowMembership
from quorate.protocols.multipaxos.election import Elections
from quorate.protocols.multipaxos.handover import Handover
from quorate.protocols.multipaxos.leading import PaxosLeaderHandler
from quorate.protocols.multipaxos.messages import (
    Accept,
    Accepted,
    Ask,
    AskReply,
    Chosen,
    Heartbeat,
    HeartbeatReply,
    Preempted,
    Prepare,
    Promise,
    Promised,
    Reporting,
    TakeOver,
    next_ballot,
)
from quorate.protocols.multipaxos.options import MultiPaxosOptions
from quorate.protocols.multipaxos.preparing import Prepares
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Follower, Leader, PreCandidate, Preparing
from quorate.protocols.multipaxos.rules import Rules
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.multipaxos.turn import Turn
from quorate.protocols.shared.leader_based import LeaderBasedCore
from quorate.protocols.shared.log import HEADER_SIZE
from quorate.protocols.shared.progress import progress_of
from quorate.protocols.shared.reads import ReadIndex, ReadIndexReply, Reads
from quorate.protocols.shared.state import check_term


class MultiPaxos(LeaderBasedCore[Leader]):
    """One node of a Multi-Paxos group. The package docstring describes the protocol."""

    rules = Rules()
    """The safety rules. A test can replace them in a subclass, to show that each rule is necessary."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: MultiPaxosOptions,
        rng: Random,
        incarnation: int,
        promise: Promised | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        self.state: PaxosState = PaxosState(node, members, options, self.rules, rng, incarnation, promise, snapshot, entries)
        self.acceptor = Acceptor(self.state)
        self.elections: Elections = Elections(self.state, self.acceptor)
        self.prepares = Prepares(self.state, self.acceptor)
        self.proposals = Proposals(self.state, self.acceptor, self.prepares)
        self.leading = PaxosLeaderHandler(self.state, self.proposals)
        self.reads = Reads(self.state, self.leading)
        self.membership: WindowMembership = WindowMembership(self.state, self.leading, self.proposals)
        self.handover: Handover = Handover(self.state)
        self.turn = Turn(self.state, self.acceptor, self.proposals, self.leading, self.reads, self.membership, self.handover)

    @property
    def status(self) -> Status:
        state, log, role, members = self.state, self.state.log, self.state.role, self.membership.in_force
        names = {Leader: "leader", Preparing: "candidate", PreCandidate: "precandidate", Follower: "follower"}
        name = names[type(role)]
        if name == "follower" and state.node not in members.voters:
            name = "learner"
        progress: dict[NodeId, Progress] = {}
        if isinstance(role, Leader):
            progress = progress_of(role.peers, role.opened, state.timer, state.options.election_ticks)
        return Status(name, state.ballot, state.leader, state.commit, log.first, log.last, log.durable, members, progress)

    # Events

    due_ticks = 1

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        state = self.state
        state.pass_time(elapsed, turns)
        timed_out = self.elections.tick()
        self.reads.tick()
        self.handover.tick()
        if isinstance(state.role, Leader):
            if self.leading.has_lost_quorum(state.role) and state.timer >= self.elections.grace_until:
                state.note("quorum_lost")
                self._become_follower(state.ballot, None)
        elif isinstance(state.role, Follower) and self._is_reporting(state.role):
            self.elections.on_report_progress()
            self.elections.await_outcome()
        elif timed_out:
            self._on_timeout()

    def _is_reporting(self, me: Follower) -> bool:
        """Returns True, and tells the proposer, while this node's promise is in transit. A new ballot would need the same report again."""
        state = self.state
        if me.promised_to is None or not state.is_in_transit(me.promised_to):
            return False
        if state.timer >= me.reporting_at:
            me.reporting_at = state.timer + state.options.heartbeat_ticks
            state.send(me.promised_to, Reporting(state.ballot))
        return True

    def receive(self, sender: NodeId, message: Message) -> None:
        """Dispatches a message according to the node's role."""
        state = self.state
        match state.role, message:
            case _, Accept() | Heartbeat() | Chosen():
                self._on_leader(sender, message)
            case Leader() as me, Accepted() if not state.rules.is_stale(message.ballot, state.ballot):
                self.leading.on_accepted(me, sender, message)
            case Leader() as me, HeartbeatReply() if message.ballot == state.ballot:
                self.leading.on_heartbeat_reply(me, sender, message)
            case _, Prepare():
                self._on_prepare(sender, message)
            case Preparing() as me, Promise() if message.ballot == state.ballot:
                if self.prepares.on_promise(me.phase, sender, message, hand_over=me.hand_over):
                    if sender not in me.phase.complete:
                        self.elections.on_report_progress()
                    self._on_promises(me)
            case Leader() as me, Promise() if message.ballot == state.ballot:
                self.prepares.on_promise(me.phase, sender, message, hand_over=False)
            case Preparing(), Reporting() if message.ballot == state.ballot:
                self.elections.on_report_progress()
                self.elections.await_outcome()
            case _, Preempted():
                self._on_preempted(sender, message)
            case _, Ask():
                if self.elections.on_ask(sender, message):
                    self._yield()
            case _, AskReply():
                self._on_ask_reply(sender, message)
            case Follower(leader=leader), TakeOver() if leader == sender and message.ballot == state.ballot:
                if self.elections.may_prepare(hand_over=True):
                    self._become_preparing(hand_over=True)
            case _, ReadIndex():
                self.reads.on_read_index(sender, message)
            case _, ReadIndexReply():
                self.reads.on_read_index_reply(message)
            case _, Accepted() | HeartbeatReply() | Promise() | Reporting() | TakeOver():
                pass  # A late reply that was meant for a previous role or ballot.
            case _:
                state.note("message_unknown", sender=sender, type=type(message).__name__)

    def _on_leader(self, sender: NodeId, message: Accept | Heartbeat | Chosen) -> None:
        """Handles a message from a leader, which is a node whose ballot a quorum has promised."""
        if not self._follow(sender, message.ballot):
            return
        match self.state.role, message:
            case Follower() as me, Accept():
                self.acceptor.on_accept(me, message)
            case Follower() as me, Heartbeat():
                self.acceptor.on_heartbeat(me, sender, message)
            case Follower() as me, Chosen():
                self.acceptor.on_chosen(me, message)

    def _follow(self, leader: NodeId, ballot: int) -> bool:
        """Follows the leader of a ballot and returns True. If this node has promised a higher ballot, it rejects the leader instead and
        returns False.
        """
        state = self.state
        if not state.rules.may_accept(ballot, state.ballot):
            self.acceptor.refuse(leader, ballot)
            return False
        role = state.role
        if ballot != state.ballot or not isinstance(role, Follower) or role.leader != leader:
            if ballot == state.ballot and isinstance(role, Leader):
                raise InvalidMessage(f"{leader} claims to be the leader of ballot {ballot}, but this node owns that ballot")
            check_term(ballot, state.ballot)
            self._become_follower(ballot, leader)
        self.elections.leader_heard()
        return True

    def _on_prepare(self, sender: NodeId, message: Prepare) -> None:
        """Handles a `Prepare` by promising its ballot.

        No promise is made if this node has promised a higher ballot, if a leader is active, or if the requested slots have been compacted.
        """
        state, ballot = self.state, message.ballot
        if not state.rules.may_promise(ballot, state.ballot):
            self.acceptor.refuse(sender, ballot)
        elif ballot > state.ballot and self.elections.ignores(hand_over=message.hand_over):
            state.note_ballot(ballot)
        elif not state.rules.can_report(message.first, state.log.base):
            self.acceptor.refuse(sender, ballot)
        else:
            if ballot != state.ballot:
                check_term(ballot, state.ballot)
                self._become_follower(ballot, None)
                state.note("promised", to=sender)
            else:
                self.elections.on_report_progress()
            if not isinstance(state.role, Follower) or state.role.leader is None:
                self.elections.await_outcome()
                if isinstance(state.role, Follower):
                    state.role.promised_to = sender
            self.acceptor.promise(sender, message)

    def _on_preempted(self, sender: NodeId, message: Preempted) -> None:
        """Handles a rejection by an acceptor that has promised a higher ballot or has compacted the requested slots."""
        state = self.state
        state.note_ballot(message.ballot)
        if message.asked != state.ballot or not isinstance(state.role, Leader | Preparing):
            return
        if message.ballot > state.ballot:
            state.note("preempted", by=message.ballot)
            self._become_follower(state.ballot, None)
            self.elections.back_off()
        elif isinstance(state.role, Preparing):
            state.role.refusals.add(sender)
            if self.elections.has_lost(state.role.refusals):
                self._become_follower(state.ballot, None)
                self.elections.restart_timer_quickly()

    def unreachable(self, peer: NodeId) -> None:
        match self.state.role:
            case Follower(leader=leader) if leader == peer:
                self.elections.leader_lost()
            case Leader() as me:
                self.leading.on_unreachable(me, peer)

    def synced(self, serial: int) -> None:
        state = self.state
        durable = state.synced(serial)
        role = state.role
        if isinstance(role, Leader):
            self.proposals.own_votes(role, durable)
        elif isinstance(role, Preparing):
            self._on_promises(role)

    # Requests

    def propose(self, data: bytes, token: Token) -> None:
        state = self.state
        me = state.role
        if me.__class__ is not Leader or self.handover.running is not None:
            state.refuse(token, Reason.NOT_LEADER, None if me.__class__ is Leader else state.leader)
            return
        assert isinstance(me, Leader)
        size = len(data) + HEADER_SIZE
        options = state.options
        if len(data) > options.entry_bytes_max:
            state.refuse(token, Reason.TOO_LARGE, state.node, f"{len(data)} bytes exceeds the limit of {options.entry_bytes_max}")
        elif me.uncommitted_bytes + size > options.uncommitted_bytes_max:
            state.refuse(token, Reason.OVERLOADED, state.node)
        else:
            me.uncommitted_bytes += size
            me.waiting.append((token, data))

    # Snapshots

    def compact(self, snapshot: Snapshot) -> None:
        state = self.state
        assert snapshot.index <= state.delivered and snapshot.index <= state.log.durable, (state, snapshot)
        if state.is_covered(snapshot):
            return
        if not state.rules.may_compact(snapshot, state.options.alpha):
            state.note("snapshot_inside_window", index=snapshot.index, configuration=snapshot.configuration.index)
            return
        state.compact(snapshot)

    def received(self, sender: NodeId, snapshot: Snapshot) -> None:
        if isinstance(self.state.role, Leader):
            return  # A leader never needs a snapshot.
        if self.acceptor.install(snapshot):
            # The snapshot covers all values that were chosen here but not yet delivered.
            self.state.delivered = self.state.commit

    def transferred(self, to: NodeId, snapshot: Snapshot, ok: bool) -> None:
        if isinstance(self.state.role, Leader):
            self.leading.on_transferred(self.state.role, to, snapshot.index, ok=ok)
        self.acceptor.on_transferred(to, ok=ok)

    # Becoming the leader

    def _on_timeout(self) -> None:
        """Handles an election timeout, or the shorter timeout that follows a lost connection to the leader."""
        elections = self.elections
        elections.heard = None
        if not elections.may_prepare():
            self._become_follower(self.state.ballot, None)
            elections.restart_timer_quickly()
        elif self.rules.uses_pre_vote():
            self._become_precandidate()
        else:
            self._become_preparing(hand_over=False)

    def _yield(self) -> None:
        """Abandons this election attempt in favour of a higher-ranked pre-candidate."""
        self._become_follower(self.state.ballot, None)
        self.elections.give_way()

    def _on_ask_reply(self, sender: NodeId, message: AskReply) -> None:
        state, me = self.state, self.state.role
        state.note_ballot(message.ballot)
        if not isinstance(me, PreCandidate) or message.asked != state.ballot:
            return
        if message.granted:
            me.votes[sender] = me.votes.get(sender, 0) + 1
            if self.elections.has_won(me):
                self._become_preparing(hand_over=False)
        else:
            me.refusals.add(sender)
            if self.elections.has_lost(me.refusals):
                self._become_follower(state.ballot, None)
                self.elections.restart_timer_quickly()

    def _on_promises(self, me: Preparing) -> None:
        """Counts the promises whenever a phase 1 report arrives or this node's own promise becomes durable.

        A node becomes the leader only after its own promise has been counted, so a leader's ballot is always durable on its own disk.
        """
        state = self.state
        # A long report arrives in parts, and each part counts as progress.
        self.elections.await_outcome()
        self.prepares.own_promise(me.phase)
        self.prepares.ask_acceptors(me)
        if not state.decides(state.present):
            self._become_follower(state.ballot, None)  # The reports revealed a chosen configuration that excludes this node.
        elif state.node in me.phase.complete and self.prepares.has_quorum(me.phase, state.present):
            self._become_leader(me)

    # Role changes happen only here

    def _become_follower(self, ballot: int, leader: NodeId | None) -> None:
        state, before, ours = self.state, self.state.role, self.state.ballot
        if ballot != ours:
            state.set_ballot(ballot)
            self.elections.heard = None
        known = before.leader if isinstance(before, Follower) and before.leader else None
        me = state.role = Follower(leader)
        self.acceptor.follow(me)
        if isinstance(before, Leader):
            self.elections.heard = None
            self.proposals.stop(before, ours)
            self.reads.stop_leading()
            state.note("stepped_down")
        if not isinstance(before, Follower):
            self.elections.restart_timer()
        if leader is not None:
            self.handover.leader_known(leader)
        if leader != known or not isinstance(before, Follower):
            state.note("became_follower", leader=leader)

    def _become_precandidate(self) -> None:
        state = self.state
        me = state.role = PreCandidate()
        self.elections.restart_timer_quickly()
        state.note("asking", commit=state.commit)
        if self.elections.ask(me):
            self._become_preparing(hand_over=False)

    def _become_preparing(self, *, hand_over: bool) -> None:
        state = self.state
        state.set_ballot(next_ballot(state.seen, state.number))
        me = state.role = Preparing(hand_over)
        self.elections.await_outcome()
        state.note("preparing", first=state.commit + 1, hand_over=hand_over)
        self.prepares.begin(me)
        self._on_promises(me)

    def _become_leader(self, before: Preparing) -> None:
        state = self.state
        if self.handover.running is not None:
            self.handover.leader_known(state.node)
        me = state.role = Leader(phase=before.phase, opened=state.commit, heartbeat_at=state.now, governs_from=state.present.index)
        self.elections.won()
        phase = me.phase
        phase.reported = {slot: entry for slot, entry in phase.reported.items() if slot > state.commit}
        self.leading.track_peers(me)
        self.leading.follow_governing(me)
        self.reads.become_leader()
        state.note("became_leader", first=state.commit + 1, reported=phase.end)

    def take(self) -> Effects | None:
        role = self.state.role
        if isinstance(role, Leader):
            if self.turn.lead(role):
                self.state.note("removed")
                self._become_follower(self.state.ballot, None)
        else:
            self.turn.follow()
        return self.turn.close()
