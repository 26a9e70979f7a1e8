"""What a leader knows of one follower, and how much it may send it: probe, replicate or snapshot.

- probe: where the logs meet is not known; one append at a time.
- replicate: appends are pipelined in a window bounded in messages and bytes; `next` runs ahead of `match`.
- snapshot: the follower needs entries that are gone; no appends until the transfer ended.

Ongaro's thesis 3.5 (next and match index) and 10.2.1 (pipelining); 4.2.1 (catching up in rounds).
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
    """Replication to a learner seen in rounds: each ends when it holds what the leader held at the round's start.

    Caught up: the last round, and the one running, took less than an election timeout (thesis 4.2.1), so that
    making it a voter cannot hold up commits for longer than an election would.
    """

    target: int
    since: int
    fast: bool = False

    def advance(self, match: int, last: int, now: int, limit: int) -> None:
        """The learner acknowledged `match`; the leader's log ends at `last`."""
        if match >= self.target:
            self.fast = now - self.since < limit
            self.target, self.since = last, now

    def done(self, match: int, last: int, now: int, limit: int) -> bool:
        # A learner that holds everything has caught up, however slowly: an idle group would never promote it otherwise.
        return match >= last or (self.fast and (match >= self.target or now - self.since < limit))


class KnownPeer(Protocol):
    """What any leader knows of a peer."""

    match: int
    """Its log equals ours up to there, durably."""
    acked_round: int
    catch_up: CatchUp

    @property
    def heard(self) -> int | None:
        """Timer tick of its last message."""

    @property
    def state(self) -> str:
        """The engine's word for how it is fed."""


class HeardPeer(KnownPeer, Protocol):
    """One that counts as heard from the beginning of a leadership."""

    heard: int


def progress_of(peers: Mapping[NodeId, KnownPeer], last: int, timer: int, silence_ticks: int) -> dict[NodeId, Progress]:
    """A leader's peers, for `Status`. Its log ends at `last`; who said nothing for `silence_ticks` is not active."""
    return {
        name: Progress(
            peer.match,
            peer.state,
            peer.heard is not None and timer - peer.heard < silence_ticks,
            peer.catch_up.done(peer.match, last, timer, silence_ticks),
        )
        for name, peer in peers.items()
    }


@dataclass(slots=True)
class SnapshotTransfer:
    """What is streamed to one node that lacks entries which are gone: one snapshot at a time. One whose end is not reported is given up;
    after a failure the next one waits."""

    index: int = 0
    """Where the snapshot under way ends; 0 for none."""
    retry_at: int = 0
    """No new one before this timer tick; the one under way is given up at it."""

    def begin(self, state: NodeState[LeaderRole], to: NodeId, snapshot: Snapshot, **facts: str) -> None:
        """`facts` go into the note."""
        self.index = snapshot.index
        self.retry_at = state.timer + state.options.transfer_ticks_max
        state.out.transfers.append(Transfer(to, snapshot))
        state.note("snapshot_transfer", to=to, index=snapshot.index, **facts)

    def end(self, state: NodeState[LeaderRole], *, ok: bool) -> None:
        """The next may begin at once, or after a failure in a while."""
        self.index = 0
        self.retry_at = state.timer + (0 if ok else state.options.transfer_retry_ticks)

    def reported(self, state: NodeState[LeaderRole], to: NodeId, index: int, *, ok: bool) -> bool:
        """The transfer of the snapshot that ends at `index` is over. False if that is not the one under way."""
        if self.index != index:
            return False
        state.note("snapshot_transferred", to=to, index=index, ok=ok)
        self.end(state, ok=ok)
        return True


@dataclass(slots=True)
class Peer:
    """One follower as its leader sees it. `match` never falls; `next` does when something was lost."""

    next: int
    heard: int
    """Timer tick of its last reply."""
    catch_up: CatchUp
    match: int = 0
    state: str = PROBE
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """Appends without an answer: (last index, bytes)."""
    inflight_bytes: int = 0
    probing: bool = False
    """The one append of the probe state is out."""
    probe_round: int = 0
    """The heartbeat round current when the probe left: an answer to a later one means that the probe, or its answer, was lost."""
    transfer: SnapshotTransfer = field(default_factory=SnapshotTransfer)
    acked_round: int = 0
    commit_sent: int = 0
    mark_round: int = 0
    """The heartbeat round whose answer will show whether everything below `mark_next` arrived; 0 for none."""
    mark_next: int = 0
    mark_commit: int = 0
    """The commit index that went with it: the follower had acknowledged all of that."""
    arrived: int = 0
    """What the follower had received, acknowledged or not, when it last answered a mark."""

    def become_probe(self, next_index: int) -> None:
        assert next_index > self.match, self
        self.state = PROBE
        self.next = next_index
        self._clear()

    def become_replicate(self) -> None:
        self.state = REPLICATE
        self.next = self.match + 1
        # A transfer that an acknowledgement made needless bounds nothing any more: the next may begin at once.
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
        """Whether one more append may leave."""
        if self.state == REPLICATE:
            return len(self.inflight) < messages_max and self.inflight_bytes < bytes_max
        return self.state == PROBE and not self.probing

    def sent(self, last: int, size: int, round_: int) -> None:
        """An append up to `last` left."""
        if self.state == REPLICATE:
            self.inflight.append((last, size))
            self.inflight_bytes += size
            self.next = last + 1
        else:
            self.probing = True
            self.probe_round = round_

    def acked(self, match: int) -> bool:
        """The follower holds everything up to `match`, durably. False if that was known."""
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
        """A heartbeat leaves with this commit index: whatever was sent before it should have arrived when it is answered."""
        if self.mark_round == 0:
            self.mark_round, self.mark_next, self.mark_commit = round_, self.next, commit

    def has_lost_log(self, round_: int, last: int) -> bool:
        """Whether the answer to a heartbeat, from a log that ends at `last`, shows that the follower no longer holds what it had
        acknowledged and was told to be committed: its disk was put back to an older copy. It then is as one of whom nothing is known."""
        if self.mark_round == 0 or round_ < self.mark_round or last >= self.mark_commit:
            return False
        self.match = self.commit_sent = 0
        self.become_probe(max(0, last) + 1)
        return True

    def shows_gap(self, round_: int, last: int) -> bool:
        """Whether the answer to a heartbeat, from a log that ends at `last`, shows that an append sent before it was lost."""
        if self.mark_round == 0 or round_ < self.mark_round:
            return False
        if self.state == REPLICATE:
            return last < self.mark_next - 1
        return self.state == PROBE and self.probing and round_ > self.probe_round

    def lost_ack(self, round_: int) -> int | None:
        """Called with the same answer: an index that had arrived by the answer before, and still is not acknowledged. Its
        disk is slow, or the acknowledgement was lost, which would leave the window full for ever. Ends the mark."""
        if self.mark_round == 0 or round_ < self.mark_round:
            return None
        arrived, self.arrived = self.arrived, self.mark_next - 1 if self.state == REPLICATE else 0
        self.mark_round = 0
        return arrived if self.state == REPLICATE and self.match < arrived else None


class PushingRole(Protocol):
    """The role of a leader that sends its followers what they lack."""

    peers: dict[NodeId, Peer]


class Pushing:
    """What such a leader does when a connection breaks, and where only a snapshot helps. What it sends, and how that is acknowledged, is
    each engine's own."""

    def __init__(self, state: NodeState[LeaderRole], silence_ticks: int) -> None:
        """A follower that said nothing for `silence_ticks` is not there to take a snapshot."""
        self.state = state
        self.silence_ticks = silence_ticks

    def on_unreachable(self, me: PushingRole, peer_name: NodeId) -> None:
        """What was on the way is probably lost: go on from what is acknowledged."""
        peer = me.peers.get(peer_name)
        if peer is not None and peer.state == REPLICATE:
            peer.become_probe(peer.match + 1)

    def start_transfer(self, name: NodeId, peer: Peer) -> None:
        """The follower lacks entries that are gone: it needs the snapshot that replaced them, if it is there to take it."""
        state, snapshot = self.state, self.state.snapshot
        assert snapshot is not None and snapshot.index >= state.log.base, state
        if peer.state == REPLICATE:
            peer.become_probe(peer.match + 1)
        if state.timer < peer.transfer.retry_at or state.timer - peer.heard >= self.silence_ticks:
            return
        peer.become_snapshot()
        peer.transfer.begin(state, name, snapshot)

    def on_transferred(self, me: PushingRole, to: NodeId, index: int, *, ok: bool) -> None:
        peer = me.peers.get(to)
        if peer is not None and peer.transfer.reported(self.state, to, index, ok=ok):
            peer.become_probe(max(peer.match, index if ok else 0) + 1)
