"""Raft leader: replicate entries, process replies and send heartbeats. Commits are counted in protocols/shared/voting/commit_tracker.

Appends are pipelined per follower (Raft thesis 10.2.1) and are sent before the leader's own log is durable. A batch is packed once, and the
same bytes go to the log and to every follower that needs this batch next. Heartbeat replies reveal lost appends.
"""

from quorate.protocols.core import Entry, NodeId
from quorate.protocols.raft.messages import Append, Appended, Commit, Heartbeat, HeartbeatReply, Rejected
from quorate.protocols.raft.roles import RaftLeader, RaftState
from quorate.protocols.shared.log import pack
from quorate.protocols.shared.progress import PROBE, REPLICATE, SNAPSHOT, Peer, PushReplication
from quorate.protocols.shared.voting import core
from quorate.protocols.shared.voting.commit_tracker import CommitTracker
from quorate.protocols.shared.voting.handover import Handover


class RaftLeaderHandler(PushReplication, core.LeaderHandler[Peer]):
    """Replicates the leader's log to its followers."""

    def __init__(self, state: RaftState, commits: CommitTracker[Peer], handover: Handover[Peer]) -> None:
        PushReplication.__init__(self, state, state.options.election_ticks)
        core.LeaderHandler.__init__(self, commits)
        self.state: RaftState = state
        self.handover = handover

    # Replies

    def on_appended(self, me: RaftLeader, sender: NodeId, message: Appended) -> None:
        peer = me.peers.get(sender)
        if peer is None:
            return
        state = self.state
        if message.match > state.log.last:
            state.note("ack_beyond_log", sender=sender, match=message.match, last=state.log.last)
            return
        me.record_reply(peer, message.round, self.state.timer)
        if peer.acked(message.match):
            me.counting_due = True
            peer.catch_up.advance(message.match, state.log.last, state.timer, state.options.election_ticks)
        if peer.state == PROBE or (peer.state == SNAPSHOT and peer.match >= peer.transfer.index):
            peer.become_replicate()

    def on_rejected(self, me: RaftLeader, sender: NodeId, message: Rejected) -> None:
        """Moves a follower's next index back to where the two logs might match.

        That position is the end of the conflicting term in the leader's log. If the leader has no entry of that term, it is the start of
        the term in the follower's log.
        """
        peer = me.peers.get(sender)
        if peer is None:
            return
        me.record_reply(peer, message.round, self.state.timer)
        previous = message.previous_index
        late = previous != peer.next - 1 if peer.state == PROBE else previous >= peer.next
        # A rejection of acknowledged entries is either stale or comes from a follower that lost its disk. Only a heartbeat reply restarts
        # probing in that case.
        if late or previous <= peer.match or peer.state == SNAPSHOT:
            return
        meeting = message.conflict_index
        if message.conflict_term:
            last = self.state.log.last_of_term(message.conflict_term, previous - 1)
            if last is not None:
                meeting = last + 1
        peer.become_probe(max(peer.match + 1, min(meeting, previous)))

    def on_heartbeat_reply(self, me: RaftLeader, sender: NodeId, message: HeartbeatReply) -> None:
        peer = me.peers.get(sender)
        if peer is None:
            return
        state = self.state
        me.record_reply(peer, message.round, state.timer)
        if peer.has_lost_log(message.round, message.last):
            state.note("follower_lost_log", peer=sender, last=message.last)
            return
        if peer.shows_gap(message.round, message.last):
            if self.state.is_in_transit(sender):
                peer.end_check()
                return
            self.state.note("append_lost", peer=sender, last=message.last, next=peer.next)
            peer.become_probe(max(peer.match + 1, min(message.last + 1, peer.next)))
        arrived = peer.lost_ack(message.round)
        if arrived is not None:
            if arrived >= self.state.log.base:
                # An empty append at that index requests the acknowledgement again.
                self.state.send(sender, self._append_at(me, arrived))
            else:
                # That index has been compacted. Probe again, and send a snapshot if necessary. Otherwise the unacknowledged appends would
                # block replication forever.
                peer.become_probe(peer.match + 1)

    # Rounds

    def start_round(self, me: RaftLeader, round_: int) -> None:
        """Sends a heartbeat to all peers. It carries the commit index, and the replies renew the lease, confirm reads and reveal lost
        messages.
        """
        state = self.state
        idle_ticks = state.options.idle_heartbeat_ticks
        self.commits.open_round(me, round_, idle_ticks if idle_ticks and self._is_idle(me) else 0)
        term, commit = state.term, state.commit
        for name, peer in me.peers.items():
            known = min(peer.match, commit)
            state.send(name, Heartbeat(term, known, me.round))
            peer.mark(me.round, known)
            peer.commit_sent = max(peer.commit_sent, known)

    def _is_idle(self, me: RaftLeader) -> bool:
        """Returns True if heartbeats are needed only to prevent an election, and not to renew the lease or to reveal lost appends."""
        state, election_ticks = self.state, self.state.options.election_ticks
        if me.needs_lease(state):
            return False
        return all(peer.match == state.log.last or state.timer - peer.heard >= election_ticks for peer in me.peers.values())

    # Sending

    def replicate(self, me: RaftLeader, batch: list[Entry], packed: bytes) -> None:
        """Sends each follower its missing entries, as far as flow control allows, and sends the commit index to followers that are up to
        date.

        `batch` holds the entries that are about to be written to the log, and `packed` is their encoding.
        """
        state, log = self.state, self.state.log
        commit, last = state.commit, log.last
        shared: dict[int, tuple[Append, int]] = {}
        """A cache of the `Append` messages built so far, because most followers need the same message. Each key is the first index of a
        message, and each value is the message and its last index.
        """
        if batch and len(packed) <= state.options.append_bytes_max:
            first = batch[0].index
            previous_term = log.term_at(first - 1)
            assert previous_term is not None, self.state
            shared[first] = Append(state.term, first - 1, previous_term, commit, me.round, packed), last
        may_send_commit = state.now >= me.commit_sent_at + state.options.commit_ticks
        for name, peer in me.peers.items():
            if peer.state == SNAPSHOT and state.timer >= peer.transfer.retry_at:
                self.on_transferred(me, name, peer.transfer.index, ok=False)
            if peer.next <= last or peer.state != REPLICATE:
                self._feed(me, name, peer, shared)
            known = peer.match if peer.match < commit else commit
            if known > peer.commit_sent and (may_send_commit or me.is_expedited(name, state.now)):
                # A `Commit` message is not sent for every write. Reads do not wait for one, because the heartbeat that confirms them also
                # carries the commit index.
                peer.commit_sent = known
                me.commit_sent_at = state.now
                state.send(name, Commit(state.term, known))

    def _feed(self, me: RaftLeader, name: NodeId, peer: Peer, shared: dict[int, tuple[Append, int]]) -> None:
        """Sends appends starting at `peer.next`, or starts a snapshot transfer if that index has been compacted."""
        state, options = self.state, self.state.options
        last = state.log.last
        while peer.has_room(options.window_messages, options.window_bytes):
            found = shared.get(peer.next)
            if found is None:
                made = self._append_from(me, peer.next)
                if made is None:
                    self.start_transfer(name, peer)
                    return
                found = shared[peer.next] = made
            message, end = found
            state.send(name, message)
            peer.sent(end, len(message.entries), me.round)
            if state.commit > peer.commit_sent and peer.state == REPLICATE:
                peer.commit_sent = min(state.commit, end)
            if peer.state != REPLICATE or peer.next > last or state.ends_batch(len(message.entries)):
                return

    def _append_at(self, me: RaftLeader, previous: int) -> Append:
        """Returns an append without entries."""
        previous_term = self.state.log.term_at(previous)
        assert previous_term is not None, (self.state, previous)
        return Append(self.state.term, previous, previous_term, self.state.commit, me.round, b"")

    def _append_from(self, me: RaftLeader, first: int) -> tuple[Append, int] | None:
        """Returns a pair: the `Append` that starts at index `first`, and its last index. Returns None if that entry has been compacted.

        The append is empty if `first` is past the end of the log.
        """
        state, log = self.state, self.state.log
        previous_term = log.term_at(first - 1)
        if previous_term is None:
            return None
        entries = log.slice_bytes(first, state.options.append_bytes_max) if first <= log.last else []
        return Append(state.term, first - 1, previous_term, state.commit, me.round, pack(entries)), first - 1 + len(entries)

    def has_nothing_for(self, me: RaftLeader, name: NodeId) -> bool:
        """Returns True if a follower has been sent all entries, and can wait until the next tick for the commit index."""
        peer, state = me.peers.get(name), self.state
        if peer is None or peer.state != REPLICATE or peer.next <= state.log.last:
            return False
        is_paced = state.now < me.commit_sent_at + state.options.commit_ticks and not me.is_expedited(name, state.now)
        return is_paced or peer.commit_sent >= state.commit

    def is_busy(self, me: RaftLeader) -> bool:
        """Returns True if the leader might have to send something before its next heartbeat, even if no message or request arrives.

        That is the case if a commit index is waiting to be sent, or if a snapshot transfer has to start or time out. Lost replies need no
        extra ticks, because the next heartbeat detects them.
        """
        if me.batches:
            return True
        commit = self.state.commit
        for peer in me.peers.values():
            if min(peer.match, commit) > peer.commit_sent:
                return True
            if peer.state != REPLICATE and not (peer.state == PROBE and peer.probing):
                return True
        return False

    # Removal

    def dismiss(self, me: RaftLeader, name: NodeId, peer: Peer) -> None:
        """Sends a removed member the commit index, from which the member learns that its removal is committed. The member receives no
        further messages.
        """
        self.state.send(name, Commit(self.state.term, min(peer.match, self.state.commit)))

    def resign(self, me: RaftLeader) -> None:
        """Lets the most up-to-date voter take over without waiting for a timeout (3.10, 4.2.2)."""
        best = max(sorted(self.state.configuration.voters), key=lambda name: me.peers[name].match)
        if me.peers[best].match == self.state.log.last:
            self.handover.dismiss(me, best)
