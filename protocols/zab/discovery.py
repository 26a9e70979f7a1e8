"""A leader's first two phases: choose an epoch above any that a quorum has accepted, and synchronize a quorum with its own history.

The leader announces an epoch only after it is durable. It owns the epoch once a quorum has acknowledged it and no member of that quorum has
a more recent history. The epoch is established once a quorum has acknowledged NEWLEADER, and nothing is served before that. If
`Discovery.failed` is set, the node returns to the election.
"""

from quorate.protocols.core import InvalidMessage, NodeId
from quorate.protocols.shared.election_timer import LeasePromise
from quorate.protocols.shared.state import check_term
from quorate.protocols.zab.leading import ZabLeaderHandler
from quorate.protocols.zab.messages import AckEpoch, AckNewLeader, Closed, FollowerInfo, LeaderInfo
from quorate.protocols.zab.roles import BROADCAST, DISCOVERY, SYNC, Leader, Peer
from quorate.protocols.zab.state import ZabState


class Discovery:
    """Takes an elected node through discovery and synchronization."""

    def __init__(self, state: ZabState, leading: ZabLeaderHandler, promises: LeasePromise) -> None:
        self.state = state
        self.leading = leading
        self.promises = promises
        self.failed = ""
        """The reason why this node cannot become the leader, or an empty string."""

    def on_follower_info(self, me: Leader, sender: NodeId, message: FollowerInfo) -> None:
        """Handles a member that opens a new link. Anything that was negotiated on an older link is discarded."""
        state, peer = self.state, me.peers.get(sender)
        if peer is None or message.link <= state.last_links.get(sender, 0):
            return
        if message.incarnation != state.incarnation:
            state.send(sender, Closed(message.link))
            return
        check_term(message.accepted, state.accepted)
        state.last_links[sender] = message.link
        self.leading.connect(peer, message)
        if me.epoch == 0:
            self._choose_epoch(me)
        elif message.accepted > me.epoch:
            # This member can follow only a later epoch, and it might be needed for a quorum, so the election has to restart. Non-members
            # never reach this point.
            self.failed = f"{sender} has accepted epoch {message.accepted}"
        elif me.sent_epoch:
            self._send_epoch(me, sender, peer)

    def advance(self, me: Leader) -> None:
        """Advances through the phases as far as syncs, messages and expired timers allow. It is called once per batch of inputs."""
        state, rules = self.state, self.state.rules
        if me.phase == DISCOVERY:
            if me.epoch == 0:
                self._choose_epoch(me)
            if me.epoch and not me.sent_epoch and (state.promise_durable or not rules.announces_epoch_after_sync()):
                me.sent_epoch = True
                for name, peer in me.peers.items():
                    self._send_epoch(me, name, peer)
            if me.sent_epoch and rules.quorum_of(self._acked(me), state.configuration):
                self._own_epoch(me)
        if me.phase == SYNC:
            acked = {name for name, peer in me.peers.items() if peer.acked_new_leader}
            if state.promise_durable and rules.own_match(state.log) >= me.first_index - 1:
                acked.add(state.node)
            if rules.may_establish(acked, state.configuration):
                self._establish(me)

    def _acked(self, me: Leader) -> set[NodeId]:
        return {name for name, peer in me.peers.items() if peer.acked_epoch} | {self.state.node}

    def _choose_epoch(self, me: Leader) -> None:
        state = self.state
        connected = {name: peer for name, peer in me.peers.items() if peer.channel is not None}
        if self.promises.is_binding or not state.rules.quorum_of({state.node, *connected}, state.configuration):
            return
        me.epoch = state.rules.next_epoch([state.accepted, *(peer.accepted for peer in connected.values())])
        state.set_accepted(me.epoch, state.node)
        if state.rules.current_at_discovery():
            state.set_current(me.epoch)
        state.note("epoch_proposed")

    def _send_epoch(self, me: Leader, name: NodeId, peer: Peer) -> None:
        if peer.channel is not None:
            self.leading.frame(name, peer.channel, 0, LeaderInfo, me.epoch)

    def on_ack_epoch(self, me: Leader, sender: NodeId, peer: Peer, message: AckEpoch) -> None:
        """Handles a follower's acknowledgement of the new epoch (step l.1.2). Discovery fails if the follower has a more recent history."""
        state, order = self.state, self.state.rules.history_order
        if message.epoch != me.epoch:
            return
        if message.last_term < 0 or message.last_index < 0:
            raise InvalidMessage(
                f"a follower's last index and epoch must not be negative, got index {message.last_index} and epoch {message.last_term}"
            )
        peer.info = message
        if message.last_index < peer.match:
            state.note("follower_lost_log", peer=sender, last=message.last_index)
            peer.match = 0
        if message.counts:
            if me.phase == DISCOVERY and sender in state.configuration.voters:
                theirs = order(message.current, message.last_term, message.last_index)
                if theirs > order(state.current, *state.zxid):
                    self.failed = f"{sender} has a more recent history"
                    return
            peer.acked_epoch = True

    def _own_epoch(self, me: Leader) -> None:
        """Starts synchronization. A quorum has promised not to follow any earlier leader, so this node's history is authoritative from now
        on.
        """
        state = self.state
        me.phase = SYNC
        me.first_index = state.log.last + 1
        state.set_current(me.epoch)
        state.note("synchronizing", first=me.first_index)

    def on_ack_new_leader(self, me: Leader, peer: Peer, message: AckNewLeader) -> None:
        if message.epoch == me.epoch:
            peer.acked_new_leader = True
            self.leading.on_durable(me, peer, message.index)

    def _establish(self, me: Leader) -> None:
        """Starts the broadcast phase. A quorum has durably stored the leader's whole history in this epoch, so the entries from all earlier
        epochs are now committed.
        """
        state = self.state
        me.phase = BROADCAST
        me.heartbeat_at = state.now
        state.commit = max(state.commit, me.first_index - 1)
        state.note("became_leader", first=me.first_index)
