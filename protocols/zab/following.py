"""ZAB follower in all phases: accept the leader's epoch, synchronize with its history, and then log its proposals.

A reply is sent only after the state that it reports is durable. An epoch is stored as the current epoch only in the same write batch as its
history, or in a later one. Duplicates are dropped, and a frame that does not fit the local state breaks the channel.

When `channel.broken` is set, the node returns to the election. The value `RECONNECT` instead requests a new link to the same leader.
"""

from quorate.protocols.core import COUNTER_BITS, InvalidMessage, Message, NodeId, Snapshot
from quorate.protocols.shared.election_timer import LeasePromise
from quorate.protocols.shared.fifo import Channel
from quorate.protocols.shared.log import unpack_run
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.state import check_term
from quorate.protocols.zab.messages import (
    Ack,
    AckEpoch,
    AckNewLeader,
    Commit,
    Diff,
    FollowerInfo,
    Inform,
    LeaderInfo,
    NewLeader,
    Ping,
    Pong,
    Proposal,
    Snap,
    Trunc,
    UpToDate,
)
from quorate.protocols.zab.roles import BROADCAST, DISCOVERY, SYNC, Follower
from quorate.protocols.zab.state import ZabState

RECONNECT = "reconnect"


class ZabFollowerHandler:
    """Synchronizes a follower with its leader's history."""

    def __init__(self, state: ZabState, promises: LeasePromise, snapshots: Snapshots) -> None:
        self.state = state
        self.promises = promises
        self.snapshots = snapshots

    def new_channel(self, link: int) -> Channel:
        options = self.state.options
        # The buffer holds one full send window of entries, and the same number of frames again for other messages.
        early_max = 2 * options.window_messages + 16
        return self.state.rules.channel_type(
            link, retry_ticks=options.retry_ticks, retry_ticks_max=options.election_ticks, early_max=early_max
        )

    def follow(self, leader: NodeId, incarnation: int) -> Follower:
        """Starts following the given incarnation of `leader` on a new FIFO channel, and returns the follower role."""
        state = self.state
        me = Follower(leader, self.new_channel(state.new_link()), heard=state.timer)
        opening = me.channel.frame(state.timer, 0, True, FollowerInfo, incarnation, state.accepted)
        # An epoch that this node created or accepted must be durable before it appears in a message.
        state.send_after_sync(leader, opening)
        return me

    # The leader's frames, in order

    def on_frame(self, me: Follower, message: Message, own_epochs: set[int]) -> None:
        match message:
            case LeaderInfo():
                self._on_leader_info(me, message.epoch)
            case Diff() | Snap():
                self._on_alignment(me, message)
            case Trunc():
                self._on_trunc(me, message, own_epochs)
            case Proposal():
                self._log(me, message.entries)
                me.ack_due = True
            case Inform():
                last = self._log(me, message.entries)
                self._adopt_commit(me, last)
            case NewLeader():
                self._on_new_leader(me, message)
            case UpToDate():
                me.phase = BROADCAST
                self._adopt_commit(me, message.commit)
                self.state.note("up_to_date", leader=me.leader)
            case Commit():
                self._adopt_commit(me, message.index)
            case _:
                self._break(me, f"unexpected {type(message).__name__} from the leader")

    def _break(self, me: Follower, reason: str) -> None:
        me.channel.broken = me.channel.broken or reason

    def _on_leader_info(self, me: Follower, epoch: int) -> None:
        """Accepts the leader's epoch unless a later one was accepted, and reports the local history (discovery, step f.1.1)."""
        state = self.state
        if state.rules.refuses_epoch(epoch, state.accepted):
            self._break(me, f"epoch {epoch} is older than the accepted epoch {state.accepted}")
            return
        check_term(epoch, state.accepted)
        if epoch > state.accepted and self.promises.is_binding:
            me.held_epoch = epoch
            return
        me.held_epoch = 0
        counts = state.rules.ack_counts(epoch, state.accepted, same_leader=state.accepted_from == me.leader)
        if epoch > state.accepted:
            state.set_accepted(epoch, me.leader)
            if state.rules.current_at_discovery():
                state.set_current(epoch)
        me.epoch = epoch
        self._reply(me, AckEpoch, epoch, counts, state.current, *state.zxid)

    def _reply(self, me: Follower, make: type, *fields: int) -> None:
        """Sends one frame to the leader after all local writes are durable."""
        state = self.state
        state.send_after_sync(me.leader, me.channel.frame(state.timer, 0, True, make, *fields))

    def _on_alignment(self, me: Follower, message: Diff | Snap) -> None:
        log = self.state.log
        if message.index >= log.base and log.term_at(message.index) != message.term:
            # The disk has changed, or a snapshot was not installed. Reconnect to report the history again.
            me.channel.broken = RECONNECT
            return
        me.aligned, me.phase = True, SYNC

    def _on_trunc(self, me: Follower, message: Trunc, own_epochs: set[int]) -> None:
        """Truncates the log after the position (term, index) in the message. The entries after that position are not in the
        leader's log.
        """
        state, log = self.state, self.state.log
        me.phase = SYNC
        if message.index < log.base and me.installed_snapshot:
            me.aligned = True
            return
        meeting = log.last_at_most(message.term, message.index)
        if meeting < state.commit:
            self._break(me, f"the leader requested truncation after {meeting}, but the log is committed up to {state.commit}")
            return
        if meeting < log.last and state.rules.truncates():
            self.snapshots.truncate(meeting, own_epochs)
        if log.term_at(message.index) == message.term or not state.rules.truncates():
            me.aligned = True
        else:
            # This log does not have the entry from which the leader would continue, so the logs match at an earlier index.
            me.channel.broken = RECONNECT

    def _log(self, me: Follower, blob: bytes) -> int:
        """Appends entries that continue the log, skips those that it already has, and returns the last index."""
        state, log = self.state, self.state.log
        try:
            entries = unpack_run(blob, None, 0, me.epoch)
        except InvalidMessage as problem:
            self._break(me, str(problem))
            return 0
        if not me.aligned or not entries:
            self._break(me, "received entries before the log was synchronized, or an empty proposal")
            return 0
        last = entries[-1].index
        if entries[0].index <= log.last:
            entries = [entry for entry in entries if entry.index > log.last]
            blob = b""
        if entries:
            if entries[0].index != log.last + 1 or entries[0].term < log.last_term:
                self._break(me, f"entry {entries[0].index} does not follow entry {log.last}")
                return 0
            self.snapshots.blobs.keep(blob, entries[0].index, last)
            log.extend(entries)
            state.adopt_configurations(entries)
        return last

    def _on_new_leader(self, me: Follower, message: NewLeader) -> None:
        """Makes the leader's epoch the current one (synchronization, step f.2.1).

        The epoch's history is written in the same log batch as the epoch, or in an earlier batch.
        """
        state = self.state
        if not me.aligned or message.epoch != me.epoch or message.epoch != state.accepted:
            self._break(me, f"unexpected NEWLEADER for epoch {message.epoch}")
            return
        if state.current < message.epoch:
            state.set_current(message.epoch)
        me.new_leader_due = True

    def _adopt_commit(self, me: Follower, index: int) -> None:
        """Advances the commit index to `index`. The leader must already have sent all entries up to it."""
        state = self.state
        if index > state.log.last or not me.aligned:
            self._break(me, f"commit index {index} is beyond the synchronized log, which ends at {state.log.last}")
        elif index > state.commit:
            state.commit = index

    # Messages outside the channel

    def on_ping(self, me: Follower, message: Ping) -> None:
        """Replies to a heartbeat immediately. The reply acknowledges only durable entries, so it does not have to wait for the disk."""
        state = self.state
        ours = message.epoch == me.epoch == state.accepted and me.epoch > 0
        if ours:
            self.promises.give()
        self._pong(me, message.round if ours else 0)

    def _pong(self, me: Follower, round_: int) -> None:
        state = self.state
        me.channel.acknowledged = me.channel.received
        reply = Pong(me.channel.link, me.channel.received, round_, state.log.durable if me.aligned else 0)
        state.send_after_promise(me.leader, reply)

    def tick(self, me: Follower, silence_ticks: int) -> None:
        state = self.state
        if not me.epoch and state.timed_serial:
            me.heard = state.timer  # `FollowerInfo` waits for this node's own sync, so the leader cannot have responded.
        if state.timer - me.heard >= silence_ticks:
            self._break(me, "silence")
        elif me.held_epoch and not self.promises.is_binding:
            self._on_leader_info(me, me.held_epoch)

    def flush(self, me: Follower) -> None:
        """Sends one acknowledgement for all entries received in the current batch of inputs. The message waits until they are durable."""
        state, options, channel = self.state, self.state.options, me.channel
        for frame in channel.overdue(state.timer):
            (state.send_after_sync if frame.after_sync else state.send)(me.leader, frame.message)
        if not channel.has_room(options.window_messages, options.window_bytes):
            return
        index = state.log.last
        if me.new_leader_due:
            me.new_leader_due = me.ack_due = False
            self._acknowledge(me, state.rules.acks_new_leader_after_sync(), AckNewLeader, me.epoch, index)
        elif me.ack_due:
            me.ack_due = False
            self._acknowledge(me, state.rules.acks_proposals_after_sync(), Ack, index)
        elif channel.unconfirmed_count >= max(1, options.window_messages // 2):
            self._pong(me, 0)

    def _acknowledge(self, me: Follower, after_sync: bool, make: type, *fields: int) -> None:
        state = self.state
        message = me.channel.frame(state.timer, 0, after_sync, make, *fields)
        (state.send_after_sync if after_sync else state.send)(me.leader, message)

    # Snapshots

    def install(self, me: Follower, snapshot: Snapshot) -> None:
        """Installs a durable snapshot from the leader unless it is outdated."""
        if me.phase == DISCOVERY and not me.epoch:
            # The snapshot was sent on an earlier connection, so the history that this node reports to the leader will not include it.
            return
        if snapshot.index > self.state.commit and self.snapshots.install(snapshot):
            me.installed_snapshot = snapshot.index


def opened_by(link: int) -> int:
    """Returns the incarnation of the node that opened a connection. The incarnation is encoded in the link number."""
    return link >> COUNTER_BITS
