"""Log shipping replica: append the primary's entries, acknowledge them once they are durable, and discard conflicting entries.

When two histories conflict, the primary's history wins, regardless of what was committed or acknowledged in the other. If the log of a
replica or former primary differs, that node truncates its log, rolls back its state and reports the loss.
"""

from quorate.protocols.core import NodeId, Snapshot
from quorate.protocols.logship.messages import Heartbeat, HeartbeatReply, Mismatch, Ship, Shipped, StartOver
from quorate.protocols.logship.roles import UNALIGNED, Replica
from quorate.protocols.logship.state import LogshipState
from quorate.protocols.shared.log import unpack_run


class ReplicaHandler:
    """Keeps a replica's log in sync with the primary's log."""

    def __init__(self, state: LogshipState) -> None:
        self.state = state

    def on_ship(self, me: Replica, sender: NodeId, message: Ship) -> None:
        state, log = self.state, self.state.log
        previous = message.previous_index
        me.round = max(me.round, message.round)
        me.announced = max(me.announced, message.commit)
        if previous < log.base:
            self._on_ship_below(me, sender, message)
            return
        if not state.rules.previous_matches(log, previous, message.previous_term):
            if 0 < log.base == previous:
                self._start_over(me)
            self._reject(me, sender, previous)
            return
        matched = previous
        if message.entries:
            entries = unpack_run(message.entries, previous, message.previous_term, state.generation)
            matched = entries[-1].index
            known = state.rules.first_new(log, entries)
            if known < len(entries):
                new = entries[known:] if known else entries
                if new[0].index <= log.last:
                    state.truncate(new[0].index - 1)
                    if log.last < new[0].index - 1:
                        # The truncation also discarded the preceding entries.
                        self._reject(me, sender, previous)
                        return
                state.blobs.keep(b"" if known else message.entries, new[0].index, matched)
                log.extend(new)
                state.adopt_configurations(new)
        me.aligned = max(me.aligned, matched)
        commit = min(state.rules.commit_to_believe(message.commit, matched), log.last)
        if commit > state.commit:
            state.commit = commit
        self._acknowledge(me, matched)

    def _on_ship_below(self, me: Replica, sender: NodeId, message: Ship) -> None:
        """Handles a `Ship` message whose first entries are already covered by the local snapshot.

        If the local log is known to match the primary's, the entries are duplicates. Otherwise the replica cannot compare them, so it
        reports where its log begins.
        """
        state, log = self.state, self.state.log
        if me.aligned >= log.base:
            self._acknowledge(me, me.aligned)
        else:
            reply = Mismatch(state.generation, message.previous_index, log.base_term, log.base + 1, me.round)
            state.send_after_sync(sender, reply)

    def _acknowledge(self, me: Replica, match: int) -> None:
        """Schedules one acknowledgement for all entries in the current batch of inputs. The acknowledgement is sent once the entries are
        durable.
        """
        if me.ack is None or match > me.ack:
            me.ack = match

    def _reject(self, me: Replica, sender: NodeId, previous: int) -> None:
        """Rejects entries that do not match the log.

        The reply names the conflicting generation and its first index, so that the primary can skip back one generation at a time.
        """
        state, log = self.state, self.state.log
        term = log.term_at(previous)
        if term is None:
            reply = Mismatch(state.generation, previous, 0, log.last + 1, me.round)
        else:
            reply = Mismatch(state.generation, previous, term, log.first_of_term(previous), me.round)
        state.send_after_sync(sender, reply)

    def on_start_over(self, me: Replica, message: StartOver) -> None:
        log = self.state.log
        if me.aligned == UNALIGNED and (log.base, log.base_term) == (message.index, message.term) and log.base:
            self._start_over(me)

    def _start_over(self, me: Replica) -> None:
        self.state.start_over()
        me.aligned = 0
        me.ack = None

    def on_heartbeat(self, me: Replica, sender: NodeId, message: Heartbeat) -> None:
        """Replies to a heartbeat without waiting for the disk, because the reply acknowledges no entries.

        The heartbeat's commit index covers only entries that this replica has acknowledged. The index is ignored if the replica has since
        lost some of those entries.
        """
        state = self.state
        me.acknowledged = message.commit
        me.heartbeat_count += 1
        if state.commit < message.commit <= state.log.last:
            state.commit = message.commit
        reply = HeartbeatReply(state.generation, message.round, state.log.last)
        state.send_after_promise(sender, reply)

    def flush(self, me: Replica) -> None:
        """Sends one acknowledgement for all entries that were received in the current batch of inputs."""
        if me.ack is None or me.primary is None:
            return
        state = self.state
        reply = Shipped(state.generation, me.ack, me.round)
        if state.rules.acks_after_sync():
            state.send_after_sync(me.primary, reply)
        else:
            state.send(me.primary, reply)
        me.ack = None

    def received(self, me: Replica, sender: NodeId, snapshot: Snapshot) -> None:
        """Installs a received snapshot unless it is outdated. The next entries will show whether the snapshot belongs to this primary's
        history.
        """
        log = self.state.log
        late = sender != me.primary or me.aligned >= snapshot.index or snapshot.index <= log.base
        # The transfer may date from an earlier generation of the same primary. An entry after a matching position cannot have an older
        # generation than that position.
        stale = me.aligned != UNALIGNED and snapshot.term < (log.term_at(me.aligned) or 0)
        if not late and not stale and log.term_at(snapshot.index) != snapshot.term:
            self.state.install(snapshot)
            me.aligned = UNALIGNED
            me.ack = None
