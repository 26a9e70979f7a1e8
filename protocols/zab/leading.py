"""ZAB leader: synchronize each follower's history, propose and commit entries, and maintain the lease with pings.

Proposals are pipelined on each follower's channel, in a window that is limited in frames and bytes. They are sent before the leader's own
log is durable. A batch is packed once, and the same bytes go to the log and to every follower that needs this batch next.
"""

from quorate.protocols.core import Entry, NodeId
from quorate.protocols.shared.fifo import Channel
from quorate.protocols.shared.log import pack
from quorate.protocols.shared.membership import FollowerTracker
from quorate.protocols.shared.progress import CatchUp, SnapshotTransfer
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.reads import HeartbeatRounds
from quorate.protocols.zab.election import Elections
from quorate.protocols.zab.following import ZabFollowerHandler
from quorate.protocols.zab.messages import (
    Closed,
    Commit,
    Diff,
    FollowerInfo,
    Inform,
    NewLeader,
    Ping,
    Pong,
    Proposal,
    Snap,
    Trunc,
    UpToDate,
)
from quorate.protocols.zab.roles import BROADCAST, DISCOVERY, Leader, Peer
from quorate.protocols.zab.state import ZabState


class ZabLeaderHandler(HeartbeatRounds[Leader], FollowerTracker[Leader]):
    """Replicates the leader's history to its followers."""

    def __init__(self, state: ZabState, elections: Elections, following: ZabFollowerHandler) -> None:
        self.state = state
        self.elections = elections
        self.following = following

    # Members

    def track_peers(self, me: Leader) -> None:
        """Starts tracking every member of the current configuration. A removed member is tracked until its removal is committed."""
        state = self.state
        for name in state.configuration.names:
            if name != state.node and name not in me.peers:
                me.peers[name] = Peer(CatchUp(state.log.last, state.timer))

    def on_changed(self, me: Leader) -> None:
        self.track_peers(me)
        me.counting_due = True
        # The lease was granted by a quorum of the old configuration, so the new configuration must grant it again.
        me.lease_from = None

    def forget(self, me: Leader, name: NodeId) -> None:
        me.peers.pop(name, None)
        self.state.last_links.pop(name, None)

    def lag_reason(self, me: Leader, name: NodeId) -> str:
        state, peer = self.state, me.peers[name]
        if peer.channel is not None and peer.catch_up.done(peer.match, state.log.last, state.timer, state.options.election_ticks):
            return ""
        return f"{name} has replicated {peer.match} of {state.log.last} entries"

    def connect(self, peer: Peer, message: FollowerInfo) -> None:
        """Attaches a follower's new FIFO channel. The follower's acknowledgements in this epoch remain valid, and all other
        state is reset.
        """
        peer.channel = self.following.new_channel(message.link)
        peer.channel.accept(message.sequence, message)
        peer.heard = self.state.timer
        peer.accepted = message.accepted
        peer.info = None
        if peer.transfer.index:
            peer.transfer = SnapshotTransfer()  # The running transfer was started for the previous link.
        peer.next = peer.commit_sent = 0
        peer.sent_new_leader = peer.sent_up_to_date = False

    def frame(self, to: NodeId, channel: Channel, size: int, make: type, *fields: int | bytes | str) -> None:
        state = self.state
        state.send(to, channel.frame(state.timer, size, False, make, *fields))

    # Replies

    def heard(self, peer: Peer, received: int) -> None:
        assert peer.channel is not None, peer
        peer.heard = self.state.timer
        peer.channel.confirm(received, self.state.timer)

    def on_durable(self, me: Leader, peer: Peer, index: int) -> None:
        """Records that the follower's log is durable and matches the leader's log up to `index`."""
        state = self.state
        if index > state.log.last:
            state.note("ack_beyond_log", match=index, last=state.log.last)
        elif index > peer.match:
            peer.match = index
            me.counting_due = True
            peer.catch_up.advance(index, state.log.last, state.timer, state.options.election_ticks)

    def on_pong(self, me: Leader, peer: Peer, message: Pong) -> None:
        if message.round > peer.acked_round:
            peer.acked_round = min(message.round, me.round)
            me.round_counting_due = True
        if peer.sent_new_leader:
            self.on_durable(me, peer, message.durable)

    def on_transferred(self, me: Leader, to: NodeId, index: int, *, ok: bool) -> None:
        state, peer = self.state, me.peers.get(to)
        if peer is None or peer.channel is None or not peer.transfer.reported(state, to, index, ok=ok):
            return
        term = state.log.term_at(index)
        if ok and term is not None:
            self.frame(to, peer.channel, 0, Snap, term, index)
            peer.next = index + 1

    # Counting

    def count_commits(self, me: Leader) -> None:
        """Advances the commit index to the highest entry that a quorum of voters has stored durably in this epoch."""
        if not me.counting_due or me.phase != BROADCAST:
            return
        me.counting_due = False
        state = self.state
        voters = state.configuration.voters
        if not voters:
            return
        own = state.rules.own_match(state.log)
        index = reached([own if name == state.node else self._match(me.peers[name]) for name in voters])
        if index > state.commit:
            state.commit = index
            me.committed(index)

    def _match(self, peer: Peer) -> int:
        return peer.match if peer.acked_new_leader else 0

    def count_rounds(self, me: Leader) -> None:
        me.count_rounds(self.state.configuration.voters, me.peers, self.state)

    def has_lease(self, me: Leader) -> bool:
        """Returns True if the leader's lease is valid, which means that no other leader can have been established. This assumes bounded
        clock drift.
        """
        return me.has_lease(self.state.configuration.voters, self.state)

    def has_lost_quorum(self, me: Leader) -> bool:
        """Returns True if this leader has lost its quorum. During discovery, this means that the phase has timed out. In later phases, it
        means that no quorum has responded within an election timeout.
        """
        state, options = self.state, self.state.options
        silence_ticks = options.election_ticks if me.phase == BROADCAST else self.elections.joining_ticks()
        if me.phase == DISCOVERY:
            return state.timer - me.since >= options.discovery_ticks - options.election_ticks + silence_ticks
        voters = state.configuration.voters
        if not voters:
            return False
        heards = [state.timer if name == state.node else me.peers[name].heard for name in voters]
        heard = reached([me.since if at is None else at for at in heards])
        return state.rules.leaves_without_quorum(state.timer - heard, silence_ticks)

    # Sending

    def start_round(self, me: Leader, round_: int) -> None:
        """Pings all followers. Their replies confirm this node's leadership, renew its lease and confirm pending reads. Members that are
        not connected get a `Notification` instead.
        """
        state, options = self.state, self.state.options
        me.open_round(round_, state.now, options.heartbeat_ticks)
        me.commit_sent_at = state.now - options.commit_ticks  # A ping has no commit index, which the reads at a follower wait for.
        for name, peer in me.peers.items():
            channel = peer.channel
            silence_ticks = options.election_ticks if peer.sent_up_to_date else self.elections.joining_ticks(name)
            if channel is not None and peer.heard is not None and state.timer - peer.heard >= silence_ticks:
                state.note("follower_silent", peer=name)
                peer.channel = channel = None
            if channel is None:
                self.elections.notify(name)
            else:
                channel.acknowledged = channel.received
                state.send(name, Ping(channel.link, channel.received, me.epoch, me.round))

    def replicate(self, me: Leader, batch: list[Entry], packed: bytes) -> None:
        """Sends each follower its missing entries, as far as flow control allows. `batch` holds the entries that are about to
        be written.
        """
        state = self.state
        shared: dict[tuple[int, int], tuple[bytes, int]] = {}
        """A cache of the packed entries built so far, keyed by first index and highest permitted index. Most followers need the
        same blob.
        """
        if batch and len(packed) <= state.options.proposal_bytes_max:
            shared[batch[0].index, state.log.last] = packed, state.log.last
        may_send_commit = state.now >= me.commit_sent_at + state.options.commit_ticks
        voters = state.configuration.voters
        for name, peer in me.peers.items():
            if peer.channel is None:
                continue
            if peer.channel.is_due(state.timer) and not state.is_in_transit(name):  # Waiting for a transit must not raise the backoff.
                for frame in peer.channel.overdue(state.timer):
                    state.send(name, frame.message)
            if me.phase != DISCOVERY:
                self._feed(me, name, peer, shared, votes=name in voters)
                if (
                    peer.sent_up_to_date
                    and min(state.commit, peer.next - 1) > peer.commit_sent
                    and (may_send_commit or me.is_expedited(name, state.now))
                    and self._has_room(peer)
                ):
                    peer.commit_sent = min(state.commit, peer.next - 1)
                    me.commit_sent_at = state.now
                    self.frame(name, peer.channel, 0, Commit, peer.commit_sent)

    def _has_room(self, peer: Peer) -> bool:
        assert peer.channel is not None, peer
        return peer.channel.has_room(self.state.options.window_messages, self.state.options.window_bytes)

    def _feed(self, me: Leader, name: NodeId, peer: Peer, shared: dict[tuple[int, int], tuple[bytes, int]], *, votes: bool) -> None:
        """Sends a follower the next messages that it needs.

        The first message is DIFF, TRUNC or SNAP. It is followed by the missing entries of earlier epochs, then NEWLEADER, and then the new
        proposals.

        Voters receive the whole log, and observers receive only committed entries.
        """
        state = self.state
        transfer = peer.transfer
        if transfer.index and state.timer >= transfer.retry_at:
            self.on_transferred(me, name, transfer.index, ok=False)
        if peer.next == 0 and not transfer.index:
            self._align(me, name, peer)
        channel = peer.channel
        if peer.next == 0 or transfer.index or channel is None:
            return
        limit = state.log.last if votes else min(state.commit, state.log.last)
        while self._has_room(peer):
            if not peer.sent_new_leader and peer.next >= me.first_index:
                peer.sent_new_leader = True
                self.frame(name, channel, 0, NewLeader, me.epoch)
                continue
            high = limit if peer.sent_new_leader else min(limit, me.first_index - 1)
            if peer.next > high:
                break
            if state.log.term_at(peer.next - 1) is None:
                self._stream(name, peer)
                return
            found = shared.get((peer.next, high))
            if found is None:
                found = shared[peer.next, high] = self._blob(peer.next, high)
            blob, end = found
            self.frame(name, channel, len(blob), Proposal if votes else Inform, blob)
            peer.next = end + 1
            if not votes:
                peer.commit_sent = end
            if end < limit and state.ends_batch(len(blob)):
                break
        if me.phase == BROADCAST and peer.acked_new_leader and peer.sent_new_leader and not peer.sent_up_to_date and self._has_room(peer):
            peer.sent_up_to_date = True
            peer.commit_sent = min(state.commit, peer.next - 1)
            self.frame(name, channel, 0, UpToDate, peer.commit_sent)

    def _blob(self, first: int, high: int) -> tuple[bytes, int]:
        entries = self.state.log.slice_bytes(first, self.state.options.proposal_bytes_max)[: high - first + 1]
        return pack(entries), first - 1 + len(entries)

    def _align(self, me: Leader, name: NodeId, peer: Peer) -> None:
        """Chooses DIFF, TRUNC or a snapshot, based on the history that the follower reported."""
        info, log = peer.info, self.state.log
        if info is None or peer.channel is None:
            return
        term, index = info.last_term, info.last_index
        if log.term_at(index) == term:
            self.frame(name, peer.channel, 0, Diff, term, index)
            peer.next = index + 1
        elif (term, index) < (log.base_term, log.base):
            self._stream(name, peer)
        else:
            meeting = log.last_at_most(term, index)
            term_there = log.term_at(meeting)
            assert term_there is not None, (self.state, meeting)
            self.frame(name, peer.channel, 0, Trunc, term_there, meeting)
            peer.next = meeting + 1

    def _stream(self, name: NodeId, peer: Peer) -> None:
        """Sends the snapshot to a follower that needs compacted entries."""
        state = self.state
        snapshot = state.snapshot
        assert snapshot is not None and snapshot.index >= state.log.base, state
        if state.timer >= peer.transfer.retry_at:
            peer.transfer.begin(state, name, snapshot)

    def close_links(self, me: Leader) -> None:
        """Closes the connections to all followers after this node has stepped down, so that the followers start an election immediately."""
        for name, peer in me.peers.items():
            if peer.channel is not None:
                self.state.send(name, Closed(peer.channel.link))
