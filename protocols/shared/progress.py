"""A leader's view of each follower's progress, and the flow control of replication. A follower is in one of three states:

- probe: The leader does not know where the logs match, so it sends one append at a time.
- replicate: Appends are pipelined in a window that is limited in messages and bytes, and `next` runs ahead of `match`.
- snapshot: The follower needs entries that have been compacted, so it receives no appends until the transfer has ended.

See Ongaro's thesis, sections 3.5 (next and match index), 10.2.1 (pipelining) and 4.2.1 (catching up in rounds).
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from quorate.protocols.core import NodeId, Progress, Snapshot, Transfer
from quorate.protocols.shared.state import LeaderRole, NodeState

PROBE = "probe"
REPLICATE = "replicate"
SNAPSHOT = "snapshot"


@dataclass(slots=True)
class CatchUp:
    """Measures whether a learner has caught up. Replication is divided into rounds, and a round ends when the learner has every entry that
    the leader had at the start of the round.

    The learner has caught up if both the previous round and the current one took less than an election timeout (Raft thesis 4.2.1).
    Promoting such a learner cannot delay commits for longer than an election would.
    """

    target: int
    since: int
    fast: bool = False
    is_empty: bool = False
    """True if the peer had every entry when the round began. The duration of such a round is that of the group's idleness."""
    follows_empty: bool = False
    behind_since: int | None = None
    """The tick at which `keeps_up` first found entries missing in an empty round."""

    def advance(self, match: int, last: int, now: int, limit: int) -> None:
        """Records that the learner has acknowledged `match` while the leader's log ends at `last`."""
        if match >= self.target:
            self.fast = now - self.since < limit
            self.target, self.since = last, now
            self.follows_empty, self.is_empty, self.behind_since = self.is_empty, match >= last, None

    def done(self, match: int, last: int, now: int, limit: int) -> bool:
        # A learner that has every entry has caught up, however long that took. Otherwise an idle group would never promote the learner.
        return match >= last or (self.fast and (match >= self.target or now - self.since < limit))

    def keeps_up(self, match: int, last: int, now: int, limit: int) -> bool:
        """Returns what status reports about a peer. Unlike `done`, it does not mistake the time between rare writes for lag."""
        if match >= last:
            return True
        if not self.is_empty:
            return (self.fast or self.follows_empty) and now - self.since < limit
        if self.behind_since is None:
            self.behind_since = now
        return now - self.behind_since < limit


class KnownPeer(Protocol):
    """The information that a leader keeps about each peer, in any engine."""

    match: int
    """The index up to which the peer's log is durable and matches the leader's log."""
    acked_round: int
    catch_up: CatchUp

    @property
    def heard(self) -> int | None:
        """The timer tick of the peer's last message."""

    @property
    def state(self) -> str:
        """The engine's name for the peer's replication state."""


class HeardPeer(KnownPeer, Protocol):
    """A peer whose last-contact time (`heard`) is never None, because that time is initialized when the leader is elected."""

    heard: int


def progress_of(peers: Mapping[NodeId, KnownPeer], last: int, timer: int, silence_ticks: int) -> dict[NodeId, Progress]:
    """Returns the progress of each peer for `Status`.

    `last` is the leader's last index. A peer that has been silent for `silence_ticks` is inactive.
    """
    return {
        name: Progress(
            peer.match,
            peer.state,
            peer.heard is not None and timer - peer.heard < silence_ticks,
            peer.catch_up.keeps_up(peer.match, last, timer, silence_ticks),
        )
        for name, peer in peers.items()
    }


@dataclass(slots=True)
class SnapshotTransfer:
    """The snapshot transfer to one node that needs compacted entries.

    Only one transfer runs at a time. A transfer whose result is never reported times out, and a failed transfer is retried after a delay.
    """

    index: int = 0
    """The last index of the snapshot in transit, or 0 if there is none."""
    retry_at: int = 0
    """The earliest timer tick at which a new transfer may start. A transfer that is still running times out at this tick."""

    def begin(self, state: NodeState[LeaderRole], to: NodeId, snapshot: Snapshot, **fields: str) -> None:
        """Starts a transfer. The keyword arguments are added to the logged event."""
        self.index = snapshot.index
        self.retry_at = state.timer + state.options.transfer_ticks_max
        state.out.transfers.append(Transfer(to, snapshot))
        state.note("snapshot_transfer", to=to, index=snapshot.index, **fields)

    def end(self, state: NodeState[LeaderRole], *, ok: bool) -> None:
        """Ends the transfer. The next one may start immediately after a success, and after a delay otherwise."""
        self.index = 0
        self.retry_at = state.timer + (0 if ok else state.options.transfer_retry_ticks)

    def reported(self, state: NodeState[LeaderRole], to: NodeId, index: int, *, ok: bool) -> bool:
        """Handles the result of transferring the snapshot that ends at `index`. Returns False if that is not the current transfer."""
        if self.index != index:
            return False
        state.note("snapshot_transferred", to=to, index=index, ok=ok)
        self.end(state, ok=ok)
        return True


@dataclass(slots=True)
class Peer:
    """A leader's view of one follower. `match` never decreases, but `next` does when a message is lost."""

    next: int
    heard: int
    """The timer tick of the follower's last reply."""
    catch_up: CatchUp
    match: int = 0
    state: str = PROBE
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """The unacknowledged appends, as (last index, bytes)."""
    inflight_bytes: int = 0
    probing: bool = False
    """True while a probe is in flight. A probe is a single append that tests where the logs match."""
    probe_round: int = 0
    """The number of the heartbeat round in which the probe was sent. If the follower replies to a later heartbeat first, the probe or its
    reply was lost.
    """
    transfer: SnapshotTransfer = field(default_factory=SnapshotTransfer)
    acked_round: int = 0
    commit_sent: int = 0
    mark_round: int = 0
    """The heartbeat round that is being used to detect lost appends, or 0 if there is none.

    The reply to this round shows whether all entries below `mark_next` have arrived.
    """
    mark_next: int = 0
    mark_commit: int = 0
    """The commit index that was sent in heartbeat round `mark_round`. The follower had acknowledged all entries up to that index."""
    arrived: int = 0
    """The last index that the follower had received at the time of the previous check for lost appends. The entry might not have been
    acknowledged.
    """

    def become_probe(self, next_index: int) -> None:
        assert next_index > self.match, self
        self.state = PROBE
        self.next = next_index
        self._clear()

    def become_replicate(self) -> None:
        self.state = REPLICATE
        self.next = self.match + 1
        # An acknowledgement has made any transfer unnecessary, so the next transfer may start immediately.
        self.transfer = SnapshotTransfer()
        self._clear()

    def become_snapshot(self) -> None:
        self.state = SNAPSHOT
        self._clear()

    def _clear(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
        self.probing = False
        self.mark_round = self.arrived = 0

    def has_room(self, messages_max: int, bytes_max: int) -> bool:
        """Returns True if another append may be sent."""
        if self.state == REPLICATE:
            return len(self.inflight) < messages_max and self.inflight_bytes < bytes_max
        return self.state == PROBE and not self.probing

    def sent(self, last: int, size: int, round_: int) -> None:
        """Records that an append ending at `last` was sent."""
        if self.state == REPLICATE:
            self.inflight.append((last, size))
            self.inflight_bytes += size
            self.next = last + 1
        else:
            self.probing = True
            self.probe_round = round_

    def acked(self, match: int) -> bool:
        """Records that the follower's log is durable up to the given index. Returns False if that was already known."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= match:
            self.inflight_bytes -= inflight.popleft()[1]
        if match <= self.match:
            return False
        self.match = match
        if self.next <= match:
            self.next = match + 1
        return True

    def mark(self, round_: int, commit: int) -> None:
        """Starts a check for lost appends with this heartbeat round, unless a check is already running.

        All appends that were sent before the heartbeat should have arrived by the time the follower replies.
        """
        if self.mark_round == 0:
            self.mark_round, self.mark_next, self.mark_commit = round_, self.next, commit

    def has_lost_log(self, round_: int, last: int) -> bool:
        """Returns True if a heartbeat reply shows that the follower has lost committed entries that it had acknowledged. In that case, this
        method also resets the follower's progress.

        `last` is the follower's last index. A follower loses entries if its disk is restored from an older copy.
        """
        if self.mark_round == 0 or round_ < self.mark_round or last >= self.mark_commit:
            return False
        self.match = self.commit_sent = 0
        self.become_probe(max(0, last) + 1)
        return True

    def shows_gap(self, round_: int, last: int) -> bool:
        """Returns True if a heartbeat reply shows that an earlier append was lost. `last` is the follower's last index in that reply."""
        if self.mark_round == 0 or round_ < self.mark_round:
            return False
        if self.state == REPLICATE:
            return last < self.mark_next - 1
        return self.state == PROBE and self.probing and round_ > self.probe_round

    def end_check(self) -> None:
        """Abandons the current check for lost appends, because its heartbeat has overtaken them."""
        self.mark_round = 0

    def lost_ack(self, round_: int) -> int | None:
        """Returns the index of an entry whose acknowledgement is overdue, or None. This also ends the current check for lost appends.

        An acknowledgement is overdue if the entry had already arrived at the previous check. Either the follower's disk is slow, or the
        acknowledgement was lost, which would stall replication forever. Call this method with the same heartbeat reply as `shows_gap`.
        """
        if self.mark_round == 0 or round_ < self.mark_round:
            return None
        arrived, self.arrived = self.arrived, self.mark_next - 1 if self.state == REPLICATE else 0
        self.mark_round = 0
        return arrived if self.state == REPLICATE and self.match < arrived else None


class PushLeader(Protocol):
    """The role of a leader that pushes entries to its followers."""

    peers: dict[NodeId, Peer]


class PushReplication:
    """Handles lost connections and snapshot transfers for a leader that pushes entries.

    Each engine defines the messages that carry and acknowledge entries.
    """

    def __init__(self, state: NodeState[LeaderRole], silence_ticks: int) -> None:
        """Creates the handler. No snapshot is sent to a follower that has been silent for `silence_ticks`."""
        self.state = state
        self.silence_ticks = silence_ticks

    def on_unreachable(self, me: PushLeader, peer_name: NodeId) -> None:
        """Resumes from the last acknowledged index, because the in-flight messages were probably lost."""
        peer = me.peers.get(peer_name)
        if peer is not None and peer.state == REPLICATE:
            peer.become_probe(peer.match + 1)

    def start_transfer(self, name: NodeId, peer: Peer) -> None:
        """Sends the snapshot to a follower that needs compacted entries, provided that the follower is responsive."""
        state, snapshot = self.state, self.state.snapshot
        assert snapshot is not None and snapshot.index >= state.log.base, state
        if peer.state == REPLICATE:
            peer.become_probe(peer.match + 1)
        if state.timer < peer.transfer.retry_at or state.timer - peer.heard >= self.silence_ticks:
            return
        peer.become_snapshot()
        peer.transfer.begin(state, name, snapshot)

    def on_transferred(self, me: PushLeader, to: NodeId, index: int, *, ok: bool) -> None:
        peer = me.peers.get(to)
        if peer is not None and peer.transfer.reported(self.state, to, index, ok=ok):
            peer.become_probe(max(peer.match, index if ok else 0) + 1)
