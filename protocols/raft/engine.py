"""The Raft core: the transition table for replication. Elections, requests and the end of a batch of inputs are in
protocols/shared/voting/core.

A node sends nothing in a term that it started until that term and its own vote are durable. A leader therefore always has a durable term,
and may send appends while its own log is still being synced.
"""

from collections.abc import Sequence
from random import Random

from quorate.protocols.core import Configuration, Entry, InvalidMessage, Message, NodeId, Snapshot
from quorate.protocols.raft.following import RaftFollowerHandler
from quorate.protocols.raft.leading import RaftLeaderHandler
from quorate.protocols.raft.messages import Append, Appended, Commit, Heartbeat, HeartbeatReply, Rejected, TimeoutNow
from quorate.protocols.raft.options import RaftOptions
from quorate.protocols.raft.roles import Follower, RaftState
from quorate.protocols.raft.rules import Rules
from quorate.protocols.shared.progress import REPLICATE, CatchUp, Peer
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.voting.ballots import HardState
from quorate.protocols.shared.voting.commit_tracker import CommitTracker
from quorate.protocols.shared.voting.core import TermCore
from quorate.protocols.shared.voting.handover import Handover
from quorate.protocols.shared.voting.state import Leader


class Raft(TermCore[Peer]):
    """One node of a Raft group. The package docstring describes the protocol."""

    rules = Rules()
    """The safety rules. A test can replace them in a subclass, to show that each rule is necessary."""
    from_leader = (Append, Heartbeat, Commit)
    leading: RaftLeaderHandler
    following: RaftFollowerHandler

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: RaftOptions,
        rng: Random,
        incarnation: int,
        promise: HardState | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        state = RaftState(node, members, options, self.rules, Follower(), rng, incarnation, promise, snapshot, entries)
        commits, snapshots = CommitTracker(state, new_peer), Snapshots(state)
        handover = Handover(state, lambda to: state.send(to, TimeoutNow(state.term)))
        leading, following = RaftLeaderHandler(state, commits, handover), RaftFollowerHandler(state, snapshots)
        super().__init__(state, commits, snapshots, handover, leading, following, Follower)

    # Events

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        state = self.state
        state.pass_time(elapsed, turns)
        if self.succession.tick():
            state.note("quorum_lost")
            self.succession.become_follower(state.term, None)

    @property
    def due_ticks(self) -> int:
        role = self.state.role
        if isinstance(role, Leader) and self.leading.is_busy(role):
            return 1
        return self.idle_ticks()

    def receive(self, sender: NodeId, message: Message) -> None:
        match message:
            case Append() | Appended() | Heartbeat() | HeartbeatReply() | Commit() | Rejected() | TimeoutNow():
                if message.term == self.state.term or self.is_of_our_term(sender, message.term, message):
                    self._dispatch(sender, message)
            case _:
                self.hear(sender, message)

    def answer_heartbeat(self, sender: NodeId, message: Message) -> Sequence[Message] | None:
        state = self.state
        role, log = state.role, state.log
        if type(message) is Heartbeat and type(role) is Follower:
            is_followed = message.term == state.term and role.leader == sender and self.elections.heard is not None
            if is_followed and message.commit <= state.commit and state.promise_durable and not log.is_freeing:
                self.elections.leader_heard()
                self.elections.promises.tick()  # The clock is up to date, so the promise does not have to wait for the next tick.
                return (HeartbeatReply(state.term, message.round, log.last),)
        elif type(message) is HeartbeatReply and type(role) is Leader and message.term == state.term:
            peer = role.peers.get(sender)
            # The follower has acknowledged the whole log, so its reply cannot reveal a lost message.
            if peer is not None and peer.state == REPLICATE and peer.match == message.last == log.last:
                self.leading.on_heartbeat_reply(role, sender, message)
                if message.round > role.confirmed_round:
                    self.commits.count_rounds(role)
                return ()
        return None

    def _has_absorbed(self, sender: NodeId = "", message: Message | None = None) -> bool:
        state = self.state
        me = state.role
        if type(me) is not Leader:
            return message is None and type(me) is Follower
        if message is not None and not (type(message) is Appended and self.leading.has_nothing_for(me, sender)):
            return False
        self.commits.count_commits(me)
        return state.commit == state.delivered and not (me.round_counting_due or state.out.notes or self.handover.running)

    def tell_term(self, sender: NodeId, message: Message) -> None:
        state = self.state
        if isinstance(message, Append):
            state.send_after_sync(sender, Rejected(state.term, message.previous_index, 0, 0, 0))
        elif isinstance(message, Heartbeat):
            state.send_after_sync(sender, HeartbeatReply(state.term, 0, 0))

    def _dispatch(self, sender: NodeId, message: Message) -> None:
        """Dispatches a message of the current term according to the node's role."""
        state = self.state
        if isinstance(message, self.from_leader) and not isinstance(state.role, Leader):
            self.succession.follow(sender)
        match state.role, message:
            case Follower() as me, Append():
                self.following.on_append(me, sender, message, self.succession.led_terms)
            case Leader() as me, Appended():
                self.leading.on_appended(me, sender, message)
            case Follower(), Heartbeat():
                self.following.on_heartbeat(sender, message)
            case Follower(), Commit():
                self.following.on_commit(message)
            case Leader() as me, HeartbeatReply():
                self.leading.on_heartbeat_reply(me, sender, message)
            case Leader() as me, Rejected():
                self.leading.on_rejected(me, sender, message)
            case Follower(leader=leader), TimeoutNow() if leader == sender:
                self.succession.on_handover()
            case Leader(), Append() | Heartbeat() | Commit():
                raise InvalidMessage(f"{sender} claims to be the leader of term {state.term}, but this node is the leader of that term")
            case _:
                pass  # A late reply that was meant for a previous role.


def new_peer(last: int, timer: int, catch_up: CatchUp) -> Peer:
    """Returns the initial progress of a follower, which assumes that its log ends where the leader's does."""
    return Peer(next=last + 1, heard=timer, catch_up=catch_up)
