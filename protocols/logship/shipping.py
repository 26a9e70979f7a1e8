"""Log shipping primary: send entries to the replicas and process their replies.

The primary sends every message only after its own disk has synced. This includes heartbeats, so that a heartbeat cannot overtake the
entries before it. Entries are pipelined, with a limit on the unacknowledged data per replica. A batch is packed once, for the log and for
every replica that needs this batch next. Heartbeat replies reveal lost messages.
"""

from quorate.protocols.core import Entry, Message, NodeId
from quorate.protocols.logship.messages import Heartbeat, HeartbeatReply, Mismatch, Ship, Shipped, StartOver
from quorate.protocols.logship.roles import Primary
from quorate.protocols.logship.state import LogshipState
from quorate.protocols.shared.log import pack
from quorate.protocols.shared.membership import FollowerTracker
from quorate.protocols.shared.progress import PROBE, REPLICATE, SNAPSHOT, CatchUp, Peer, PushReplication


class LogShipper(PushReplication, FollowerTracker[Primary]):
    """Replicates the primary's log to its replicas."""

    def __init__(self, state: LogshipState) -> None:
        super().__init__(state, state.options.silence_ticks)
        self.state: LogshipState = state

    # Peers

    def track_peers(self, me: Primary) -> None:
        """Starts tracking every other member of the current configuration."""
        state = self.state
        last, timer = state.log.last, state.timer
        for name in state.configuration.names:
            if name != state.node and name not in me.peers:
                me.peers[name] = Peer(next=last + 1, heard=timer, catch_up=CatchUp(last, timer))

    def on_changed(self, me: Primary) -> None:
        self.track_peers(me)
        me.counting_due = True

    def forget(self, me: Primary, name: NodeId) -> None:
        me.peers.pop(name, None)

    def lag_reason(self, me: Primary, name: NodeId) -> str:
        state, peer = self.state, me.peers[name]
        if peer.catch_up.done(peer.match, state.log.last, state.timer, state.options.silence_ticks):
            return ""
        return f"{name} has replicated {peer.match} of {state.log.last} entries"

    def forget_removed(self, me: Primary) -> None:
        """Tells each removed member that its removal has been committed, by sending it the commit index, and then stops tracking that
        member.
        """
        state, members = self.state, self.state.configuration.names
        for name, peer in list(me.peers.items()):
            if name not in members:
                self._send(name, Heartbeat(state.generation, min(peer.match, state.commit), me.round))
                del me.peers[name]

    # Replies

    def on_shipped(self, me: Primary, sender: NodeId, message: Shipped) -> None:
        peer = me.peers.get(sender)
        if peer is None:
            return
        state = self.state
        if message.match > state.log.last:
            state.note("ack_beyond_log", sender=sender, match=message.match, last=state.log.last)
            return
        self._heard(me, peer, message.round)
        me.shipped_in[sender] = max(me.shipped_in.get(sender, 0), message.round)
        if peer.acked(message.match):
            me.counting_due = True
            peer.catch_up.advance(message.match, state.log.last, state.timer, state.options.silence_ticks)
        if peer.state == PROBE or (peer.state == SNAPSHOT and peer.match >= peer.transfer.index):
            peer.become_replicate()

    def _heard(self, me: Primary, peer: Peer, round_: int) -> None:
        peer.heard = self.state.timer
        peer.acked_round = max(peer.acked_round, min(round_, me.round))

    def on_mismatch(self, me: Primary, sender: NodeId, message: Mismatch) -> None:
        """Moves a replica's next index back to where the two logs might match.

        That position is the end of the conflicting generation in the primary's log. If the primary has no entry of that generation, it is
        the start of the generation in the replica's log.
        """
        peer = me.peers.get(sender)
        if peer is None:
            return
        self._heard(me, peer, message.round)
        previous = message.previous_index
        late = previous != peer.next - 1 if peer.state == PROBE else previous >= peer.next
        if late or peer.state == SNAPSHOT:
            return
        if message.index > previous:
            self._on_base_reported(peer, sender, message)
            return
        if previous <= peer.match:
            if message.term or message.index > 1 or message.round <= me.shipped_in.get(sender, 0):
                return  # A rejection of acknowledged entries is stale. Only a heartbeat reply restarts probing.
            # The exception is a log that has been emptied since. That replica has started over and has lost everything that it
            # acknowledged.
            peer.match = 0
        meeting = message.index
        if message.term:
            last = self.state.log.last_of_term(message.term, previous - 1)
            if last is not None:
                meeting = last + 1
        peer.become_probe(max(peer.match + 1, min(meeting, previous)))

    def _on_base_reported(self, peer: Peer, sender: NodeId, message: Mismatch) -> None:
        """Handles a replica whose log begins above the probed index, by probing at the start of the replica's log.

        If the primary's log ends before that point, the replica has entries from an older generation that the primary lacks. The primary
        adds only entries of the current generation, so the logs can never match, and the replica must start over.
        """
        state = self.state
        base = message.index - 1
        if base <= state.log.last:
            peer.become_probe(max(peer.match + 1, message.index))
        elif message.term < state.generation:
            self._send(sender, StartOver(state.generation, base, message.term))

    def on_heartbeat_reply(self, me: Primary, sender: NodeId, message: HeartbeatReply) -> None:
        peer = me.peers.get(sender)
        # A restarted primary keeps its generation and counts rounds from 0, so a reply with a higher round number belongs to a heartbeat
        # from before the restart.
        if peer is None or message.round > me.round:
            return
        self._heard(me, peer, message.round)
        if peer.has_lost_log(message.round, message.last):
            self.state.note("follower_lost_log", peer=sender, last=message.last)
            return
        if peer.shows_gap(message.round, message.last):
            self.state.note("ship_lost", peer=sender, last=message.last, next=peer.next)
            peer.become_probe(max(peer.match + 1, min(message.last + 1, peer.next)))
        arrived = peer.lost_ack(message.round)
        if arrived is not None:
            if arrived >= self.state.log.base:
                # An empty message at that index requests the acknowledgement again.
                self._send(sender, self._ship(me, arrived, arrived, b""))
            else:
                peer.become_probe(peer.match + 1)

    # Sending

    def _send(self, to: NodeId, message: Message) -> None:
        if self.state.rules.ships_after_sync():
            self.state.send_after_sync(to, message)
        else:
            self.state.send(to, message)

    def send_heartbeats(self, me: Primary) -> None:
        """Sends a heartbeat to all replicas if one is due. The heartbeat carries the commit index, and the replies reveal lost messages."""
        state = self.state
        if state.now < me.heartbeat_at:
            return
        me.heartbeat_at = state.now + state.options.heartbeat_ticks
        me.round += 1
        for name, peer in me.peers.items():
            known = min(peer.match, state.commit)
            self._send(name, Heartbeat(state.generation, known, me.round))
            peer.mark(me.round, known)

    def replicate(self, me: Primary, batch: list[Entry], packed: bytes) -> None:
        """Sends each replica its missing entries, as far as flow control allows. `batch` holds the entries that are about to be written."""
        state, log = self.state, self.state.log
        shared: dict[int, tuple[Ship, int]] = {}
        """A cache of the `Ship` messages built so far. It maps a first index to the message and its last index. Most replicas need the same
        message.
        """
        if batch and len(packed) <= state.options.append_bytes_max:
            shared[batch[0].index] = self._ship(me, batch[0].index - 1, log.last, packed), log.last
        for name, peer in me.peers.items():
            if peer.state == SNAPSHOT and state.timer >= peer.transfer.retry_at:
                self.on_transferred(me, name, peer.transfer.index, ok=False)
            if peer.next <= log.last or peer.state != REPLICATE:
                self._feed(me, name, peer, shared)

    def _feed(self, me: Primary, name: NodeId, peer: Peer, shared: dict[int, tuple[Ship, int]]) -> None:
        """Ships entries starting at `peer.next`, or starts a snapshot transfer if that index has been compacted."""
        options, log = self.state.options, self.state.log
        while peer.has_room(options.window_messages, options.window_bytes):
            first = peer.next
            found = shared.get(first)
            if found is None:
                if log.term_at(first - 1) is None:
                    self.start_transfer(name, peer)
                    return
                entries = log.slice_bytes(first, options.append_bytes_max) if first <= log.last else []
                end = first - 1 + len(entries)
                found = shared[first] = self._ship(me, first - 1, end, pack(entries)), end
            message, end = found
            self._send(name, message)
            peer.sent(end, len(message.entries), me.round)
            if peer.state != REPLICATE or peer.next > log.last or self.state.ends_batch(len(message.entries)):
                return

    def _ship(self, me: Primary, previous: int, end: int, packed: bytes) -> Ship:
        """Builds the `Ship` message for the entries above index `previous`, up to index `end`.

        The message is sent once the entries are durable on the primary. In the asynchronous mode, the entries are committed at the same
        moment.
        """
        state = self.state
        previous_term = state.log.term_at(previous)
        assert previous_term is not None, (state, previous)
        commit = state.commit if me.semisync else max(state.commit, end)
        return Ship(state.generation, previous, previous_term, commit, me.round, packed)
