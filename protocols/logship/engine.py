"""The log shipping core: the transition table, and the collection of effects after each batch of inputs."""

from random import Random

from quorate.protocols.core import (
    Configuration,
    Effects,
    Entry,
    ForcePrimary,
    MembershipChange,
    Message,
    NodeId,
    PrimaryReport,
    ReadReady,
    Reason,
    RemoveMember,
    Snapshot,
    Status,
    Token,
)
from quorate.protocols.logship.committing import Committer
from quorate.protocols.logship.following import ReplicaHandler
from quorate.protocols.logship.messages import Heartbeat, HeartbeatReply, Mismatch, Ship, Shipped, StartOver, TakeOver, Tenure
from quorate.protocols.logship.options import LogshipOptions
from quorate.protocols.logship.roles import Primary, Replica
from quorate.protocols.logship.rules import Rules
from quorate.protocols.logship.shipping import LogShipper
from quorate.protocols.logship.state import LogshipState
from quorate.protocols.logship.transitions import RoleTransitions
from quorate.protocols.shared.leader_based import NodeCore
from quorate.protocols.shared.membership import LogMembership
from quorate.protocols.shared.state import check_term

_FROM_PRIMARY = (Ship, Heartbeat, StartOver)


class Logship(NodeCore):
    """One node of a log shipping group. The package docstring describes the protocol."""

    rules = Rules()
    """The safety rules. A test can replace them in a subclass, to show that each rule is necessary."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: LogshipOptions,
        rng: Random,
        incarnation: int,
        tenure: Tenure | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        self.state: LogshipState = LogshipState(node, members, options, self.rules, tenure, snapshot, entries)
        self.shipping = LogShipper(self.state)
        self.committing = Committer(self.state, self.shipping)
        self.following = ReplicaHandler(self.state)
        self.transitions = RoleTransitions(self.state, self.shipping)
        self.membership = LogMembership(self.state, self.shipping)
        self.transitions.begin(fresh=tenure is None and snapshot is None and not entries)

    @property
    def status(self) -> Status:
        return self.state.status

    @property
    def primary_report(self) -> PrimaryReport:
        me = self.state.role
        return PrimaryReport(me.heartbeat_count, me.announced, me.acknowledged) if isinstance(me, Replica) else PrimaryReport()

    # Events

    due_ticks = 1

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        state = self.state
        state.pass_time(elapsed, turns)
        self.transitions.tick()

    def receive(self, sender: NodeId, message: Message) -> None:
        match message:
            case Ship() | Shipped() | Mismatch() | Heartbeat() | HeartbeatReply() | StartOver() | TakeOver():
                if message.generation == self.state.generation or self._is_of_our_generation(sender, message.generation, message):
                    self._dispatch(sender, message)
            case _:
                self.state.note("message_unknown", sender=sender, type=type(message).__name__)

    def _is_of_our_generation(self, sender: NodeId, generation: int, message: Message) -> bool:
        """Returns True if a message should be processed. It also adopts a newer generation, and notifies a stale primary of the current
        one.
        """
        state = self.state
        if state.rules.steps_down(generation, state.generation):
            check_term(generation, state.generation)
            self._follow(generation, sender if isinstance(message, _FROM_PRIMARY) else None)
        elif state.rules.is_stale(generation, state.generation):
            if isinstance(message, Ship | Heartbeat):
                state.send_after_sync(sender, HeartbeatReply(state.generation, 0, 0))
            return False
        return True

    def _follow(self, generation: int, primary: NodeId | None) -> None:
        self.transitions.follow(generation, primary)
        # This node can no longer determine the outcome of a membership change that it appended, so the requester receives no response.
        self.membership.pending.clear()

    def _dispatch(self, sender: NodeId, message: Message) -> None:
        """Dispatches a message of the current generation according to the node's role."""
        role = self.state.role
        if isinstance(message, _FROM_PRIMARY) and isinstance(role, Replica) and role.primary != sender:
            self._follow(self.state.generation, sender)
        match self.state.role, message:
            case Replica() as me, Ship():
                self.following.on_ship(me, sender, message)
            case Replica() as me, Heartbeat():
                self.following.on_heartbeat(me, sender, message)
            case Replica() as me, StartOver():
                self.following.on_start_over(me, message)
            case Replica(), TakeOver():
                self.transitions.on_take_over(message)
            case Primary() as me, Shipped():
                self.shipping.on_shipped(me, sender, message)
            case Primary() as me, Mismatch():
                self.shipping.on_mismatch(me, sender, message)
            case Primary() as me, HeartbeatReply():
                self.shipping.on_heartbeat_reply(me, sender, message)
            case _:
                pass  # A late message for a previous role.

    def unreachable(self, peer: NodeId) -> None:
        me = self.state.role
        if isinstance(me, Primary):
            self.shipping.on_unreachable(me, peer)

    def synced(self, serial: int) -> None:
        state = self.state
        state.synced_serial = max(state.synced_serial, serial)
        more = state.log.synced(serial)
        if isinstance(state.role, Primary):
            state.role.counting_due = state.role.counting_due or more
        else:
            self.transitions.advance()

    # Requests

    def propose(self, data: bytes, token: Token) -> None:
        state = self.state
        me = state.role
        if me.__class__ is not Primary:
            state.refuse(token, Reason.NOT_LEADER, state.leader)
            return
        assert isinstance(me, Primary)
        if me.switchover is not None:
            state.refuse(token, Reason.NOT_LEADER, None)
        else:
            state.append_proposal(me, state.generation, data, token)

    def read(self, token: Token, *, lease: bool = False) -> None:
        """Serves a read from the primary's own state without contacting other nodes, so a replaced primary may serve stale data.

        `lease` has no effect.
        """
        state = self.state
        me = state.role
        if not isinstance(me, Primary):
            state.refuse(token, Reason.NOT_LEADER, state.leader)
        elif len(me.reads) >= state.options.waiting_reads_max:
            state.refuse(token, Reason.OVERLOADED, state.leader)
        else:
            me.reads.append(token)

    def reconfigure(self, change: MembershipChange, token: Token) -> None:
        state, me = self.state, self.state.role
        match change:
            case ForcePrimary(name):
                self.transitions.force_promotion(name, token)
            case RemoveMember(name) if isinstance(me, Primary) and name == state.node:
                state.refuse(
                    token, Reason.BAD_CHANGE, state.node, f"{name} is the primary and would have no successor; transfer leadership first"
                )
            case _ if isinstance(me, Primary) and me.switchover is not None:
                state.refuse(token, Reason.CHANGE_IN_FLIGHT, None, f"a leadership transfer to {me.switchover.to} is in progress")
            case _:
                self.membership.reconfigure(change, token)

    def transfer(self, to: NodeId, token: Token) -> None:
        self.transitions.hand_over(to, token)

    # Snapshots

    def compact(self, snapshot: Snapshot) -> None:
        state = self.state
        if state.is_covered(snapshot):
            return
        if state.log.term_at(snapshot.index) != snapshot.term or snapshot.index > state.delivered:
            state.note("snapshot_void", index=snapshot.index)  # The state was rolled back while the snapshot was being written.
            return
        state.compact(snapshot)

    def received(self, sender: NodeId, snapshot: Snapshot) -> None:
        if isinstance(self.state.role, Replica):
            self.following.received(self.state.role, sender, snapshot)

    def transferred(self, to: NodeId, snapshot: Snapshot, ok: bool) -> None:
        if isinstance(self.state.role, Primary):
            self.shipping.on_transferred(self.state.role, to, snapshot.index, ok=ok)

    # The end of a batch of inputs

    def take(self) -> Effects | None:
        state = self.state
        match state.role:
            case Primary() as me:
                self._lead(me)
            case Replica() as me:
                self.following.flush(me)
                state.write_received(state.blobs)
            case _:
                state.write_received(state.blobs)
        return state.close()

    def _lead(self, me: Primary) -> None:
        state, out = self.state, self.state.out
        before = state.commit
        self.committing.count(me)
        if state.commit > before:
            self.membership.settle(before)
            if state.configurations[-1].index <= state.commit and len(me.peers) >= len(state.configuration.members):
                self.shipping.forget_removed(me)
        if me.switchover is None:
            self.membership.promote_caught_up(me)
        else:
            self.transitions.advance_hand_over(me)
        if me.reads and state.rules.may_read(state.commit, me.first_index):
            out.reads += [ReadReady(token, state.commit) for token in me.reads]
            me.reads.clear()
        state.write_own(me)
        if state.role is me:
            self.shipping.send_heartbeats(me)
            self.shipping.replicate(me, out.entries, out.packed)
