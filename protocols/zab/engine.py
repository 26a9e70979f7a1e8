"""The ZAB core: the transition table, the role changes, and the collection of effects after each batch of inputs.

Frames are processed only in the order in which their channel delivers them, and only by the role that opened the channel. A broken channel
or a failed discovery phase returns the node to the election.
"""

from random import Random

from quorate.protocols.core import Configuration, Effects, Entry, Message, NodeId, Progress, Reason, Snapshot, Status, Token
from quorate.protocols.shared.election_timer import LeasePromise
from quorate.protocols.shared.leader_based import LeaderBasedCore
from quorate.protocols.shared.membership import LogMembership
from quorate.protocols.shared.progress import progress_of
from quorate.protocols.shared.reads import ReadIndex, ReadIndexReply, Reads
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.zab.discovery import Discovery
from quorate.protocols.zab.election import Elections
from quorate.protocols.zab.following import RECONNECT, ZabFollowerHandler
from quorate.protocols.zab.handover import Handover
from quorate.protocols.zab.leading import ZabLeaderHandler
from quorate.protocols.zab.messages import (
    LEADING,
    Ack,
    AckEpoch,
    AckNewLeader,
    Closed,
    Commit,
    Diff,
    Epochs,
    FollowerInfo,
    HandOver,
    Inform,
    LeaderInfo,
    NewLeader,
    Notification,
    Ping,
    Pong,
    Proposal,
    Snap,
    Trunc,
    UpToDate,
)
from quorate.protocols.zab.options import ZabOptions
from quorate.protocols.zab.roles import BROADCAST, Ballot, Follower, Leader, Looking, Peer
from quorate.protocols.zab.rules import Rules
from quorate.protocols.zab.state import ZabState
from quorate.protocols.zab.turn import Turn

FromLeader = LeaderInfo | Diff | Trunc | Snap | NewLeader | UpToDate | Proposal | Commit | Inform | HandOver
FromFollower = AckEpoch | AckNewLeader | Ack


class Zab(LeaderBasedCore[Leader]):
    """One node of a ZAB group. The package docstring describes the protocol."""

    rules = Rules()
    """The safety rules. A test can replace them in a subclass, to show that each rule is necessary."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: ZabOptions,
        rng: Random,
        incarnation: int,
        promise: Epochs | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        self.state: ZabState = ZabState(node, members, options, self.rules, rng, incarnation, promise, snapshot, entries)
        self.promises = LeasePromise(self.state)
        self.elections: Elections = Elections(self.state)
        self.snapshots = Snapshots(self.state)
        self.following = ZabFollowerHandler(self.state, self.promises, self.snapshots)
        self.leading = ZabLeaderHandler(self.state, self.elections, self.following)
        self.discovery = Discovery(self.state, self.leading, self.promises)
        self.reads = Reads(self.state, self.leading)
        self.membership = LogMembership(self.state, self.leading)
        self.handover: Handover = Handover(self.state)
        self.turn = Turn(
            self.state, self.following, self.snapshots, self.discovery, self.leading, self.reads, self.membership, self.handover
        )
        self.led_epochs: set[int] = set()
        """The epochs in which this node has been the leader since it last started. This node proposed all entries of those epochs."""
        self._become_looking("started")

    @property
    def status(self) -> Status:
        state, log, role = self.state, self.state.log, self.state.role
        progress: dict[NodeId, Progress] = {}
        match role:
            case Looking():
                name = "looking"
            case Leader(phase=phase):
                name = "leader" if phase == BROADCAST else "candidate"
                progress = progress_of(role.peers, log.last, state.timer, state.options.election_ticks)
            case Follower():
                name = "follower" if state.node in state.configuration.voters else "learner"
        return Status(name, state.accepted, state.leader, state.commit, log.first, log.last, log.durable, state.configuration, progress)

    # Events

    due_ticks = 1

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        state = self.state
        state.pass_time(elapsed, turns)
        self.promises.tick()
        self.reads.tick()
        self.handover.tick()
        match state.role:
            case Looking() as me:
                self.elections.tick(me)
                self._decide(me)
            case Follower() as me:
                self.following.tick(me, state.options.election_ticks if me.epoch else self.elections.timeout_ticks(me.leader))
                self._recover_channel(me)
            case Leader() as me:
                if self.leading.has_lost_quorum(me):
                    self.elections.backoff.increase()
                    self._become_looking("quorum_lost")

    def receive(self, sender: NodeId, message: Message) -> None:
        match message:
            case Notification():
                self._on_notification(sender, message)
            case FollowerInfo():
                self._on_follower_info(sender, message)
            case (
                LeaderInfo() | Diff() | Trunc() | Snap() | NewLeader() | UpToDate() | Proposal() | Commit() | Inform() | HandOver() | Ping()
            ):
                self._from_leader(sender, message)
            case AckEpoch() | AckNewLeader() | Ack() | Pong():
                self._from_follower(sender, message)
            case Closed():
                role = self.state.role
                if isinstance(role, Follower) and role.leader == sender and role.channel.link == message.link:
                    self._become_looking("link_closed")
            case ReadIndex():
                self.reads.on_read_index(sender, message)
            case ReadIndexReply():
                self.reads.on_read_index_reply(message)
            case _:
                self.state.note("message_unknown", sender=sender, type=type(message).__name__)

    def _from_leader(self, sender: NodeId, message: FromLeader | Ping) -> None:
        me = self.state.role
        if not isinstance(me, Follower) or me.leader != sender or me.channel.link != message.link:
            return  # The message belongs to a previous link.
        me.heard = self.state.timer
        me.channel.confirm(message.received, self.state.timer)
        if isinstance(message, Ping):
            self.following.on_ping(me, message)
            return
        for frame in me.channel.accept(message.sequence, message):
            if isinstance(frame, HandOver):
                self._on_hand_over(frame)
            else:
                was = me.phase
                self.following.on_frame(me, frame, self.led_epochs)
                if me.phase == BROADCAST and was != BROADCAST:
                    self.handover.leader_known(me.leader)
            if self.state.role is not me or me.channel.broken:
                break
        self._recover_channel(me)

    def _recover_channel(self, me: Follower) -> None:
        """Recovers from a broken channel, either by opening a new link to the same leader or by returning to the election."""
        if self.state.role is not me or not me.channel.broken:
            return
        if me.channel.broken == RECONNECT:
            self._become_follower(me.leader, self.elections.incarnation_of(me.leader))
        else:
            if not me.channel.received:
                self.elections.mark_absent(me.leader)
            self._become_looking("channel_broken", why=me.channel.broken)

    def _from_follower(self, sender: NodeId, message: FromFollower | Pong) -> None:
        me = self.state.role
        peer = me.peers.get(sender) if isinstance(me, Leader) else None
        if not isinstance(me, Leader) or peer is None or peer.channel is None or message.link != peer.channel.link:
            if peer is None or peer.channel is None or message.link > peer.channel.link:
                self.state.send(sender, Closed(message.link))
            return
        self.leading.heard(peer, message.received)
        channel = peer.channel
        if not isinstance(message, Pong):
            for frame in channel.accept(message.sequence, message):
                self._dispatch(me, sender, peer, frame)
                if self.discovery.failed:
                    self._become_looking("discovery_failed", why=self.discovery.failed)
                    return
        elif not channel.broken:
            self.leading.on_pong(me, peer, message)
        # The channel is also checked after a `Pong`. Otherwise pings would keep the follower on a link that delivers nothing.
        if channel.broken:
            self.state.note("link_broken", peer=sender, why=channel.broken)
            self.state.send(sender, Closed(channel.link))
            peer.channel = None

    def _dispatch(self, me: Leader, sender: NodeId, peer: Peer, message: Message) -> None:
        match message:
            case AckEpoch():
                self.discovery.on_ack_epoch(me, sender, peer, message)
            case AckNewLeader():
                self.discovery.on_ack_new_leader(me, peer, message)
            case Ack():
                self.leading.on_durable(me, peer, message.index)
            case _:
                self.state.note("message_unknown", sender=sender, type=type(message).__name__)

    def _on_notification(self, sender: NodeId, message: Notification) -> None:
        self.elections.on_notification(sender, message)
        running = self.handover.running
        match self.state.role:
            case Looking() as me:
                self._decide(me)
            case Leader() as me if running is not None and running.notified and running.to == sender and message.state == LEADING:
                self.handover.release(me, sender)
                self._become_follower(sender, self.elections.incarnation_of(sender))

    def _on_follower_info(self, sender: NodeId, message: FollowerInfo) -> None:
        state = self.state
        self.elections.check_disk(sender)
        if message.link <= state.last_links.get(sender, 0):
            return  # A late duplicate.
        if not isinstance(state.role, Leader):
            # The sender may have learned of this node's election before this node did.
            if state.configuration.get(sender) is not None:
                state.early_followers[sender] = state.timer, message
            return
        self.discovery.on_follower_info(state.role, sender, message)
        if self.discovery.failed:
            self._become_looking("discovery_failed", why=self.discovery.failed)

    def _on_hand_over(self, message: HandOver) -> None:
        """Follows the successor that the leader names. The leader has dropped its lease, so this node need not wait for it to expire."""
        self.promises.release()
        if message.to != self.state.node:
            self._become_follower(message.to, message.incarnation)
        elif self.elections.own_ballot().number:
            self._become_leader()

    def _decide(self, me: Looking) -> None:
        chosen = self.elections.decide(me)
        if chosen == self.state.node:
            self._become_leader()
        elif chosen is not None:
            self._become_follower(chosen, self.elections.incarnation_of(chosen))

    def unreachable(self, peer: NodeId) -> None:
        match self.state.role:
            case Follower(leader=leader) if leader == peer:
                self._become_looking("connection_lost")
            case Leader() as me if peer in me.peers:
                channel = me.peers[peer].channel
                if channel is not None:
                    channel.mark_overdue()

    def synced(self, serial: int) -> None:
        state = self.state
        state.mark_synced(serial)
        more = state.log.synced(serial)
        if isinstance(state.role, Leader):
            state.role.counting_due = state.role.counting_due or more

    # Requests

    def propose(self, data: bytes, token: Token) -> None:
        state = self.state
        me = state.role
        if not isinstance(me, Leader) or me.phase != BROADCAST or self.handover.running is not None:
            state.refuse(token, Reason.NOT_LEADER, None if state.serving is not None else state.leader)
        else:
            state.append_proposal(me, me.epoch, data, token)

    # Snapshots

    def compact(self, snapshot: Snapshot) -> None:
        self.snapshots.compact(snapshot)

    def received(self, sender: NodeId, snapshot: Snapshot) -> None:
        role = self.state.role
        if isinstance(role, Follower) and role.leader == sender:
            self.following.install(role, snapshot)

    def transferred(self, to: NodeId, snapshot: Snapshot, ok: bool) -> None:
        if isinstance(self.state.role, Leader):
            self.leading.on_transferred(self.state.role, to, snapshot.index, ok=ok)

    # Role changes happen only here

    def _leave(self) -> None:
        """Leaves the current role. A leader closes the connections to its followers and refuses its pending reads."""
        state = self.state
        if state.leader is not None:
            self.elections.reset_timeouts()
        if isinstance(state.role, Leader):
            if not state.role.lease_forfeited:  # Otherwise the followers have already been told which node to follow.
                self.leading.close_links(state.role)
            self.discovery.failed = ""
            if state.role.phase == BROADCAST:
                self.reads.stop_leading()
                state.note("stepped_down")

    def _become_looking(self, reason: str, **fields: str) -> None:
        state = self.state
        self._leave()
        me = state.role = Looking(Ballot())
        self.elections.begin(me)
        state.note("looking", round=state.election_round, reason=reason, **fields)

    def _become_follower(self, leader: NodeId, incarnation: int) -> None:
        state = self.state
        self._leave()
        state.role = self.following.follow(leader, incarnation)
        state.note("following", leader=leader)

    def _become_leader(self) -> None:
        """Enters the leader role after an election or a handover. The node does not serve until its epoch is established."""
        state = self.state
        self._leave()
        me = state.role = Leader(since=state.timer, heartbeat_at=state.now)
        self.leading.track_peers(me)
        state.note("elected", round=state.election_round)
        early_followers, state.early_followers = state.early_followers, {}
        for name, (at, message) in early_followers.items():
            if state.timer - at < self.elections.timeout_ticks(name):
                self.discovery.on_follower_info(me, name, message)

    def take(self) -> Effects | None:
        role = self.state.role
        if isinstance(role, Leader):
            served = role.phase == BROADCAST
            removed = self.turn.lead(role)
            if role.phase == BROADCAST and not served:
                self._established(role)
            if removed:
                self.state.note("removed")
                self._become_looking("removed")
        else:
            self.turn.follow()
        return self.state.close()

    def _established(self, me: Leader) -> None:
        committed = self.state.log.term_at(self.state.commit) or 0
        self.led_epochs = {epoch for epoch in self.led_epochs if epoch > committed} | {me.epoch}
        self.reads.become_leader()
        if self.handover.running is not None:
            self.handover.leader_known(self.state.node)
