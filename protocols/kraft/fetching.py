"""KRaft follower: fetch and append records, truncate a diverging log, and request a snapshot when needed (KIP-595, KIP-630).

The next fetch is sent as soon as records arrive, while they are still being synced. That fetch requests records from the end of the log and
acknowledges the durable offset. When that offset advances, the same fetch is repeated with the new offset. The repeated fetch requests no
further records.
"""

from collections import deque
from dataclasses import replace

from quorate.protocols.core import COUNTER_BITS, NodeId
from quorate.protocols.kraft.messages import Diverging, Fetch, Fetched, FetchSnapshot, SnapshotId
from quorate.protocols.kraft.roles import Follower, KRaftState
from quorate.protocols.shared.log import unpack_run
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.voting import core


class KRaftFollowerHandler(core.FollowerHandler):
    """Keeps a follower's log in sync with the leader's log."""

    def __init__(self, state: KRaftState, snapshots: Snapshots) -> None:
        self.state = state
        self.snapshots = snapshots
        self.fetch_count = 0
        self.unsynced: deque[tuple[int, int]] = deque()
        """The received batches that are not durable yet, as (last index, bytes)."""
        self.unsynced_bytes = 0

    def flush(self) -> None:
        """Sends a fetch if none is outstanding, or else reports a new durable offset. It is called once per batch of inputs."""
        state, log = self.state, self.state.log
        me = state.following
        if me is None or me.leader is None:
            return
        durable, room = state.rules.acknowledged(log), self._room()
        before = me.fetch
        if before is not None and before.offset < log.last:
            # A late response to an earlier fetch arrived first, so the outstanding fetch requests records that are already here. If
            # responses take longer than the retry interval, waiting for the outstanding fetch would halve the throughput.
            me.is_fetch_pending = False
        if before is None or not me.is_fetch_pending or state.timer - me.fetched_at >= state.options.fetch_retry_ticks:
            self.fetch_count += 1
            # The incarnation prevents a fetch from before a restart from being mistaken for a newer one.
            id_ = (state.incarnation << COUNTER_BITS) | self.fetch_count
            me.fetched_at = state.timer
            me.is_fetch_pending = True
            fetch = Fetch(state.term, id_, log.last, log.last_term, durable, state.commit, me.round, room)
        elif durable > before.durable or (room and not before.room):
            fetch = replace(before, durable=durable, room=room)
        else:
            return
        me.fetch = fetch
        state.send_after_promise(me.leader, fetch)

    def _room(self) -> int:
        """Returns the number of bytes that the follower can still accept."""
        unsynced, durable = self.unsynced, self.state.log.durable
        while unsynced and unsynced[0][0] <= durable:
            self.unsynced_bytes -= unsynced.popleft()[1]
        return max(0, self.state.options.window_bytes - self.unsynced_bytes)

    def _record_response(self, me: Follower, id_: int, round_: int) -> None:
        me.round = max(me.round, round_)
        if me.fetch is not None and me.fetch.id == id_:
            me.is_fetch_pending = False

    def on_begin(self, me: Follower) -> None:
        """Treats any outstanding fetch as lost. The leader sends `BeginQuorumEpoch` only if it has no pending fetch from this follower."""
        me.is_fetch_pending = False

    def on_fetched(self, me: Follower, sender: NodeId, message: Fetched) -> None:
        state, log = self.state, self.state.log
        self._record_response(me, message.id, message.round)
        offset = message.offset
        if not state.rules.meets(log, offset, message.last_epoch):
            return  # A late response. The preceding entry has been truncated or compacted here.
        matched = offset
        if message.records and state.rules.continues(log, offset):
            entries = unpack_run(message.records, offset, message.last_epoch, state.term)
            matched = entries[-1].index
            self.snapshots.blobs.keep(message.records, offset + 1, matched)
            log.extend(entries)
            state.adopt_configurations(entries)
            self.unsynced.append((matched, len(message.records)))
            self.unsynced_bytes += len(message.records)
        commit = state.rules.commit_to_believe(message.high_watermark, matched)
        if commit > state.commit:
            state.commit = min(commit, log.last)

    def on_diverging(self, me: Follower, sender: NodeId, message: Diverging, own_terms: set[int]) -> None:
        state, log = self.state, self.state.log
        self._record_response(me, message.id, message.round)
        if not state.rules.concerns(log, message.offset, message.last_epoch):
            return
        index = state.rules.truncation_point(log, message.diverging_epoch, message.end_offset)
        if index < state.commit:
            # A leader has every committed entry, unless it has lost its disk.
            state.note("divergence_refused", sender=sender, index=index, commit=state.commit)
        elif index < log.last:
            self.snapshots.truncate(index, own_terms)
            while self.unsynced and self.unsynced[-1][0] > index:
                self.unsynced_bytes -= self.unsynced.pop()[1]

    def on_snapshot_id(self, me: Follower, sender: NodeId, message: SnapshotId) -> None:
        state = self.state
        self._record_response(me, message.id, message.round)
        if message.index > state.commit:
            state.send(sender, FetchSnapshot(state.term, message.snapshot))

    def installed(self) -> None:
        """Resumes fetching from the new end of the log, after a snapshot was installed or rejected as outdated."""
        following = self.state.following
        if self.state.log.last == self.state.log.durable:
            self.unsynced.clear()
            self.unsynced_bytes = 0
        if following is not None:
            following.is_fetch_pending = False
