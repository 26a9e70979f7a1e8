"""Multi-Paxos leader: replicate values to the peers, count heartbeat rounds, and check the lease and the quorum.

Accepts are pipelined per follower and are sent before the leader's own votes are durable. A batch is packed once, and the same bytes go to
the log and to every follower. Heartbeat replies reveal lost accepts. A node that is missing earlier slots receives them from the log or in
a snapshot.
"""

from quorate.protocols.core import Entry, NodeId, proposed_again
from quorate.protocols.multipaxos.messages import Accept, Accepted, Chosen, Heartbeat, HeartbeatReply
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.log import pack, packed_size
from quorate.protocols.shared.log.memory import MESSAGE_ENTRIES_MAX
from quorate.protocols.shared.membership import FollowerTracker
from quorate.protocols.shared.progress import PROBE, REPLICATE, SNAPSHOT, CatchUp, Peer, PushReplication
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.reads import HeartbeatRounds
from quorate.protocols.shared.state import LARGE_MESSAGE_BYTES


class PaxosLeaderHandler(PushReplication, HeartbeatRounds[Leader], FollowerTracker[Leader]):
    """Tracks a leader's peers and replicates values to them."""

    def __init__(self, state: PaxosState, proposals: Proposals) -> None:
        super().__init__(state, state.options.election_ticks)
        self.state: PaxosState = state
        self.proposals = proposals

    def track_peers(self, me: Leader) -> None:
        """Starts tracking the members of the current configuration and of all configurations that have not taken effect yet. A removed
        member is tracked for as long as it is an acceptor of any open slot.
        """
        state = self.state
        me.tracked_configuration = state.configuration.index
        bits = {member.name: 1 << member.number for configuration in state.configurations for member in configuration.members}
        for name, bit in bits.items():
            if me.bits.get(name, bit) != bit:
                self.forget(me, name)  # The member was removed and added again as a different acceptor while it was still tracked.
        me.bits |= bits
        for configuration in state.configurations:
            for member in configuration.members:
                if member.name != state.node and member.name not in me.peers:
                    last = me.opened
                    me.peers[member.name] = Peer(next=state.commit + 1, heard=state.timer, catch_up=CatchUp(last, state.timer))

    def on_changed(self, me: Leader) -> None:
        """Starts tracking the members of a newly proposed configuration. They start receiving values before that configuration takes
        effect.
        """
        self.track_peers(me)

    def forget(self, me: Leader, name: NodeId) -> None:
        me.peers.pop(name, None)
        me.known.pop(name, None)
        me.phase.complete.pop(name, None)
        me.phase.expected.pop(name, None)

    def lag_reason(self, me: Leader, name: NodeId) -> str:
        state, peer = self.state, me.peers[name]
        if peer.catch_up.done(peer.match, me.opened, state.timer, state.options.election_ticks):
            return ""
        return f"{name} has replicated {peer.match} of {me.opened} slots"

    def follow_governing(self, me: Leader) -> None:
        """Resets the lease when a new configuration takes effect, because a quorum of that configuration must grant the lease again.

        This method is called once per batch of inputs. Reads wait until phase 1 is complete for the next slot.
        """
        state = self.state
        if state.configuration.index > me.tracked_configuration:
            self.track_peers(me)
        present = state.present
        if present.index != me.governs_from:
            me.governs_from = present.index
            me.lease_from = None
            me.round_counting_due = True
        me.first_index = me.phase.end if self.proposals.is_prepared(me, present) else state.commit + 1

    # Replies

    def on_accepted(self, me: Leader, sender: NodeId, message: Accepted) -> None:
        peer = me.peers.get(sender)
        if peer is None:
            return
        state = self.state
        me.record_reply(peer, message.round, self.state.timer)
        upto = min(message.upto, me.opened)
        if peer.acked(upto):
            peer.catch_up.advance(upto, me.opened, state.timer, state.options.election_ticks)
        counted = 0
        for first, last in sorted(message.beyond):
            # The ranges are processed in order, so that no slot is counted twice however many ranges the message has.
            self.proposals.count_beyond(me, sender, max(first, counted + 1), last)
            counted = max(counted, last)
        if peer.state == PROBE or (peer.state == SNAPSHOT and peer.match >= peer.transfer.index):
            peer.become_replicate()

    def on_heartbeat_reply(self, me: Leader, sender: NodeId, message: HeartbeatReply) -> None:
        peer = me.peers.get(sender)
        if peer is None:
            return
        me.record_reply(peer, message.round, self.state.timer)
        me.known[sender] = max(me.known.get(sender, 0), message.known)
        if peer.has_lost_log(message.round, message.last):
            self.state.note("follower_lost_log", peer=sender, last=message.last)
            return
        if peer.shows_gap(message.round, message.last):
            if self.state.is_in_transit(sender):
                peer.end_check()
                return
            self.state.note("accept_lost", peer=sender, last=message.last, next=peer.next)
            peer.become_probe(max(peer.match + 1, min(message.last + 1, peer.next)))
        if peer.lost_ack(message.round) is not None:
            # An empty accept requests the acknowledgement again.
            self.state.send(sender, Accept(self.state.ballot, self.state.commit, me.round, b""))

    # Rounds

    def count_rounds(self, me: Leader) -> None:
        me.count_rounds(self.state.present.voters, me.peers, self.state)

    def has_lease(self, me: Leader) -> bool:
        """Returns True if the leader's lease is valid, which means that no quorum can have promised another ballot yet. This assumes
        bounded clock drift.
        """
        present = self.state.present
        return present.index == me.governs_from and me.has_lease(present.voters, self.state)

    def has_lost_quorum(self, me: Leader) -> bool:
        """Returns True if no quorum has responded within an election timeout."""
        state = self.state
        timer, peers, node = state.timer, me.peers, state.node
        heard = reached([timer if name == node else peers[name].heard for name in state.present.voters])
        return state.rules.leaves_without_quorum(timer - heard, state.options.election_ticks)

    # Sending

    def start_round(self, me: Leader, round_: int) -> None:
        """Sends a heartbeat to all peers. It carries the commit index, and the replies renew the lease, confirm reads and reveal lost
        messages.
        """
        state = self.state
        me.open_round(round_, state.now, state.options.heartbeat_ticks)
        self.proposals.extend(me, again=True)
        latest = state.configuration
        for name, peer in me.peers.items():
            known = min(peer.match, state.commit)
            member = latest.get(name)
            state.send(name, Heartbeat(state.ballot, known, me.round, 0 if member is None else member.number))
            peer.mark(me.round, known)
            peer.commit_sent = max(peer.commit_sent, known)

    def replicate(self, me: Leader, batch: list[Entry], packed: bytes) -> None:
        """Sends each follower its missing values, as far as flow control allows, and sends the commit index to followers that are up to
        date.

        `batch` holds the entries that are about to be written to the log, and `packed` is their encoding.
        """
        state = self.state
        commit = state.commit
        shared: dict[int, tuple[Accept, int]] = {}
        """A cache of the `Accept` messages built so far, because most followers need the same message. Each key is the first slot of a
        message, and each value is the message and its last slot.
        """
        if batch and batch[-1].index == me.opened and len(packed) <= self._bytes_max(me, batch[0].index, me.opened):
            shared[batch[0].index] = Accept(state.ballot, commit, me.round, packed), me.opened
        may_send_commit = state.now >= me.commit_sent_at + state.options.commit_ticks
        for name, peer in me.peers.items():
            if peer.state == SNAPSHOT and state.timer >= peer.transfer.retry_at:
                self.on_transferred(me, name, peer.transfer.index, ok=False)
            if peer.next <= me.opened or peer.state != REPLICATE:
                self._feed(me, name, peer, shared)
            known = min(peer.match, commit)
            if known > peer.commit_sent and (may_send_commit or me.is_expedited(name, state.now)):
                peer.commit_sent = known
                me.commit_sent_at = state.now
                state.send(name, Chosen(state.ballot, known))

    def _feed(self, me: Leader, name: NodeId, peer: Peer, shared: dict[int, tuple[Accept, int]]) -> None:
        """Sends accepts starting at `peer.next`, or starts a snapshot transfer if that slot has been compacted."""
        state, options = self.state, self.state.options
        while peer.has_room(options.window_messages, options.window_bytes):
            found = shared.get(peer.next)
            if found is None:
                if peer.next <= state.log.base:
                    self.start_transfer(name, peer)
                    return
                found = shared[peer.next] = self._accept_from(me, peer.next)
            message, end = found
            state.send(name, message)
            peer.sent(end, len(message.values), me.round)
            if state.commit > peer.commit_sent and peer.state == REPLICATE:
                peer.commit_sent = min(state.commit, end)
            if peer.state != REPLICATE or peer.next > me.opened or state.ends_batch(len(message.values)):
                return

    def _bytes_max(self, me: Leader, first: int, last: int) -> int:
        """Returns the size limit of an `Accept`. Reads wait for the recovered slots, so those must not travel with bulk data."""
        bytes_max = self.state.options.accept_bytes_max
        return min(bytes_max, LARGE_MESSAGE_BYTES) if first <= me.phase.end < last else bytes_max

    def _accept_from(self, me: Leader, first: int) -> tuple[Accept, int]:
        """Returns a pair: the `Accept` that starts at slot `first`, and its last slot. The message is empty if `first` is past the open
        slots.

        A value that was chosen in an earlier ballot is proposed again in this one, because no other value is possible in its slot.
        """
        state = self.state
        values: list[Entry] = []
        size, slot = 0, first
        while slot <= me.opened and len(values) < MESSAGE_ENTRIES_MAX:
            entry = state.log.get(slot)
            assert entry is not None, (state, slot)
            size += packed_size(entry)
            if values and size > self._bytes_max(me, first, slot):
                break
            values.append(proposed_again(entry, state.ballot))
            slot += 1
        return Accept(state.ballot, state.commit, me.round, pack(values)), slot - 1
