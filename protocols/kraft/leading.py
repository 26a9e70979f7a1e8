"""KRaft leader: announce the epoch, park and serve fetches, transfer snapshots, and resign (KIP-595, KIP-630).

Commits are counted in protocols/shared/voting/commit_tracker.

The leader parks (holds) a fetch until there are new records, the high watermark advances, or a heartbeat round starts. A round starts every
`heartbeat_ticks`, and whenever reads are waiting. Responses carry the round number, and the next fetches return it. This proves, for reads
and the lease, that a quorum still regarded this node as its leader after the round started. The arrival of a fetch would not prove that,
because the fetch may have been delayed for a long time.
"""

from quorate.protocols.core import Entry, InvalidMessage, NodeId
from quorate.protocols.kraft.messages import BeginQuorumEpoch, Diverging, EndQuorumEpoch, Fetch, Fetched, FetchSnapshot, SnapshotId
from quorate.protocols.kraft.roles import Fetcher, KRaftLeader, KRaftState
from quorate.protocols.shared.log import pack
from quorate.protocols.shared.voting import core
from quorate.protocols.shared.voting.commit_tracker import CommitTracker


class KRaftLeaderHandler(core.LeaderHandler[Fetcher]):
    """Serves the fetches of a leader's followers."""

    def __init__(self, state: KRaftState, commits: CommitTracker[Fetcher]) -> None:
        super().__init__(commits)
        self.state = state

    # Fetches

    def on_fetch(self, me: KRaftLeader, sender: NodeId, message: Fetch) -> None:
        """Records the offset that a fetch acknowledges, and holds the fetch. Responses are sent after the current batch of inputs."""
        peer, state = me.peers.get(sender), self.state
        if message.offset < 0 or message.last_epoch < 0:
            raise InvalidMessage(
                f"a fetch must not have a negative offset or epoch, got offset {message.offset} and epoch {message.last_epoch}"
            )
        if peer is None:
            self._notify_removed(me, sender, message)
            return
        me.record_reply(peer, message.round, self.state.timer)
        peer.knows_leader = True
        meets = state.rules.meets(state.log, message.offset, message.last_epoch)
        match = min(message.durable, message.offset)
        if state.rules.counts_offset(meets=meets) and match > peer.match:
            peer.match = match
            me.counting_due = True
            peer.catch_up.advance(match, state.log.last, state.timer, state.options.election_ticks)
        if message.id > peer.id or (message.id == peer.id and peer.parked is not None):
            peer.id, peer.parked = message.id, message

    def replicate(self, me: KRaftLeader, batch: list[Entry], packed: bytes) -> None:
        """Responds to every pending fetch for which there are new records or other updates.

        `batch` holds the entries that are about to be written to the log, and `packed` is their encoding.
        """
        state = self.state
        shared: dict[tuple[int, int], bytes] = {}
        """A cache of the records that have been encoded so far, keyed by first offset and size limit. Most followers need the
        same records.
        """
        full = state.options.fetch_bytes_max
        if batch and len(packed) <= full:
            shared[batch[0].index, full] = packed
        may_send_commit = state.now >= me.commit_sent_at + state.options.commit_ticks
        for name, peer in me.peers.items():
            fetch = peer.parked
            if fetch is None:
                continue
            if state.rules.meets(state.log, fetch.offset, fetch.last_epoch):
                done = self._send_records(me, name, fetch, shared, may_send_commit=may_send_commit or me.is_expedited(name, state.now))
            else:
                done = self._send_divergence_or_snapshot(me, name, peer, fetch)
            if done:
                peer.parked = None

    def _send_records(
        self, me: KRaftLeader, name: NodeId, fetch: Fetch, shared: dict[tuple[int, int], bytes], *, may_send_commit: bool
    ) -> bool:
        """Responds to a fetch if there are new records, a new high watermark or a new heartbeat round. Returns True if a
        response was sent.
        """
        state, log, peer = self.state, self.state.log, me.peers[name]
        records = b""
        if fetch.offset < log.last and fetch.room > 0 and not (fetch.offset == peer.served_offset and state.is_in_transit(name)):
            peer.served_offset = fetch.offset
            first = fetch.offset + 1
            wanted = min(state.options.fetch_bytes_max, fetch.room)
            found = shared.get((first, wanted))
            if found is None:
                found = shared[first, wanted] = pack(log.slice_bytes(first, wanted))
            records = found
        elif me.round <= fetch.round:
            if not may_send_commit or min(state.commit, fetch.offset) <= fetch.high_watermark:
                return False
            me.commit_sent_at = state.now
        state.send(name, Fetched(state.term, fetch.id, fetch.offset, fetch.last_epoch, state.commit, me.round, records))
        return True

    def _send_divergence_or_snapshot(self, me: KRaftLeader, name: NodeId, peer: Fetcher, fetch: Fetch) -> bool:
        """Responds to a follower whose last entry is not in the leader's log. Returns True if it responded.

        The response tells the follower either to truncate its log or to fetch a snapshot.
        """
        state, log, snapshot = self.state, self.state.log, self.state.snapshot
        end = min(fetch.offset, log.last_at_most(fetch.last_epoch, fetch.offset))
        epoch = log.term_at(end)
        if epoch is not None and epoch <= fetch.last_epoch:
            state.send(name, Diverging(state.term, fetch.id, fetch.offset, fetch.last_epoch, epoch, end, me.round))
            return True
        assert snapshot is not None and snapshot.index >= log.base, state
        if peer.announced_snapshot == snapshot.index and me.round <= fetch.round:
            return False
        peer.announced_snapshot = snapshot.index
        state.send(name, SnapshotId(state.term, fetch.id, snapshot.id, snapshot.index, me.round))
        return True

    # Snapshots

    def on_fetch_snapshot(self, me: KRaftLeader, sender: NodeId, message: FetchSnapshot) -> None:
        """Starts a snapshot transfer unless one is running. The follower repeats its request with every heartbeat until it has the
        snapshot.
        """
        peer, state, snapshot = me.peers.get(sender), self.state, self.state.snapshot
        if peer is None or snapshot is None or state.timer < peer.transfer.retry_at:
            return
        peer.transfer.begin(state, sender, snapshot, asked=message.snapshot)

    def on_transferred(self, me: KRaftLeader, to: NodeId, index: int, *, ok: bool) -> None:
        peer = me.peers.get(to)
        if peer is not None:
            peer.transfer.reported(self.state, to, index, ok=ok)

    # Rounds

    def start_round(self, me: KRaftLeader, round_: int) -> None:
        """Starts a heartbeat round, whose number is sent in the responses to all pending fetches.

        Members that are not fetching receive `BeginQuorumEpoch` again.
        """
        state = self.state
        self.commits.open_round(me, round_)
        for name, peer in me.peers.items():
            if peer.parked is None and state.timer - peer.heard >= 2 * state.options.heartbeat_ticks:
                peer.knows_leader = False
            # `BeginQuorumEpoch` has its own timer, because frequent reads can start rounds so often that no periodic round is ever due.
            if not peer.knows_leader and state.timer >= peer.begin_at:
                peer.begin_at = state.timer + state.options.heartbeat_ticks
                state.send(name, BeginQuorumEpoch(state.term))

    def on_unreachable(self, me: KRaftLeader, name: NodeId) -> None:
        """Handles a lost connection. The peer's fetch, or the response to it, was probably lost."""
        peer = me.peers.get(name)
        if peer is not None:
            peer.knows_leader = False
            # If the peer's data is restored from an older copy, it reuses the fetch IDs of an earlier incarnation.
            peer.id = 0

    # Removal

    def _notify_removed(self, me: KRaftLeader, name: NodeId, fetch: Fetch) -> None:
        """Sends the high watermark to a removed member, so that the member can learn of its removal.

        The high watermark in the message is capped at the end of that member's log. The member receives no further records.
        """
        state = self.state
        if state.rules.meets(state.log, fetch.offset, fetch.last_epoch) and min(state.commit, fetch.offset) > fetch.high_watermark:
            state.send(name, Fetched(state.term, fetch.id, fetch.offset, fetch.last_epoch, state.commit, me.round, b""))

    def dismiss(self, me: KRaftLeader, name: NodeId, peer: Fetcher) -> None:
        """Responds to the pending fetch of a member whose removal has been committed."""
        if peer.parked is not None:
            self._notify_removed(me, name, peer.parked)

    def resign(self, me: KRaftLeader) -> None:
        """Announces that this leader's own removal has been committed, and then ends the epoch."""
        self.replicate(me, [], b"")
        self.end_epoch(me)

    def end_epoch(self, me: KRaftLeader) -> None:
        """Tells the voters to elect a new leader without waiting for a timeout. The most up-to-date voters are the preferred successors
        (KIP-595, EndQuorumEpoch).

        That election does not wait for the lease to expire, so the leader drops its lease.
        """
        state = self.state
        if state.rules.drops_lease_before_hand_over():
            me.lease_forfeited = True
        others = state.configuration.voters - {state.node}
        preferred = tuple(sorted(others, key=lambda name: (-me.peers[name].match, name)))
        for name in preferred:
            state.send(name, EndQuorumEpoch(state.term, preferred))
