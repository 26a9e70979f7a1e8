"""Keeps a diverged replica out of service, and rebuilds its state from another replica.

Only the state machine and its snapshots are suspect. The protocol core keeps its log and its votes, and to the core a quarantine is an
ordinary network partition. A rebuild therefore forgets nothing that the replica has promised or acknowledged.

Invariant: the marker file exists until the durable log starts after a snapshot of the rebuilt state, and no older snapshot is ever sent.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import closing, suppress
from enum import Enum, auto

from quorate.cluster.node.divergence.calls import ChunkRequest, PadRequest, PeerCalls, SnapshotRequest
from quorate.cluster.peers.peers import GroupTransport
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshot_transfers import CHUNK_BYTES, QUEUE_DELAY_S_MAX, Chunk, Offer
from quorate.cluster.storage.files import replace_file
from quorate.cluster.storage.snapshots import ID_PATTERN, SNAPSHOT, SnapshotStore
from quorate.cluster.wire.codec import unpack_value
from quorate.errors import ChangeRefused, Unavailable
from quorate.logs import logger
from quorate.protocols.core import Message, NodeId, Snapshot

MARKER = "diverged"
"""The name of the marker file in the group's snapshot directory."""
POLL_S = 0.1
HAND_OVER_POLLS_MAX = 20
"""How long a diverged leader waits for its successor. If the transfer fails, the other replicas elect a leader after their timeout."""
PAD_POLLS = 10
"""The interval at which a rebuild requests padding while it waits for the log."""
STALLED_POLLS_MAX = 300
"""How long a step of a rebuild can make no progress. It is long enough for several elections."""
DOWNLOAD_CHUNKS_MAX = 8
"""The number of chunks that a rebuild requests in one round trip, unless they delay the heartbeats on a slow link."""
SNAPSHOT_POLLS_MAX = 600
"""How long a replica waits to apply an index and for a running snapshot to finish."""


class QuarantineStage(Enum):
    """The stages of a replica, in order. A rebuild ends in SERVING, or in ISOLATED if it fails."""

    SERVING = auto()
    LEAVING = auto()
    """The replica refuses requests, but still exchanges messages in order to hand over its leadership."""
    ISOLATED = auto()
    REJOINING = auto()
    """The state in memory has been replaced. The log is catching up, and still starts after a suspect snapshot."""


class Quarantine:
    """The quarantine of one replica. `marked` returns the snapshot after which the durable log starts."""

    def __init__(self, replica: Replica, transport: GroupTransport, store: SnapshotStore, marked: Callable[[], Snapshot | None]) -> None:
        self.replica = replica
        self.store = store
        self._transport = transport
        self._marked = marked
        self._marker = os.path.join(store.directory, MARKER)
        self._lock = asyncio.Lock()
        self.stage = QuarantineStage.SERVING
        self.suspect_index = 0
        """The index up to which this replica's snapshots, and verdicts about it, can refer to the diverged state."""
        self._offered: dict[NodeId, str] = {}
        """The ID of the snapshot that was last offered to each peer since the quarantine began."""
        if store.files.exists(self._marker):
            self._suspend(QuarantineStage.ISOLATED)

    def _suspend(self, stage: QuarantineStage) -> None:
        replica = self.replica
        self.stage, self.suspect_index, self._offered = stage, replica.applier.index, {}
        self._transport.allows = self._allows
        replica.suspend(f"its state of group {replica.group} has diverged; run `quorate replicas rebuild {replica.node}`")

    def _allows(self, to: NodeId, message: Message) -> bool:
        if self.stage is QuarantineStage.ISOLATED:
            return False
        if isinstance(message, Offer):
            if message.snapshot.index <= self.suspect_index:
                return False
            self._offered[to] = message.snapshot.id
        return not isinstance(message, Chunk) or self._offered.get(to) == message.id

    async def enter(self, successor: NodeId | None) -> None:
        """Takes the replica out of service. A leader hands over to `successor`."""
        if self.stage is not QuarantineStage.SERVING:
            return
        replica, was_leader = self.replica, self.replica.is_leader
        self._suspend(QuarantineStage.LEAVING)
        async with self._lock:
            if was_leader and successor is not None:
                replica.transfer_own(successor)
            try:
                await self._write_marker()
            except OSError as error:
                logger().error("cannot record that a replica has diverged, so rebuild it before a restart", reason=str(error))
            for _ in range(HAND_OVER_POLLS_MAX if was_leader else 0):
                if replica.core.leader not in (None, replica.node):
                    break
                await asyncio.sleep(POLL_S)
            self.stage = QuarantineStage.ISOLATED

    async def _write_marker(self) -> None:
        await asyncio.to_thread(replace_file, self.store.files, self._marker, f"{self.replica.suspension}\n".encode())

    async def rebuild(self, calls: PeerCalls, source: NodeId) -> None:
        """Replaces the state with that of `source`, and returns the replica to service. A concurrent call waits for the first one."""
        async with self._lock:
            if self.stage is QuarantineStage.SERVING:
                return
            try:
                await self._rebuild(calls, source)
            except BaseException:
                self._suspend(QuarantineStage.ISOLATED)
                raise
            self.stage = QuarantineStage.SERVING

    async def _rebuild(self, calls: PeerCalls, source: NodeId) -> None:
        replica, applier = self.replica, self.replica.applier
        snapshot = await self._download(calls, source)
        await applier.replace(snapshot, await asyncio.to_thread(self.store.read, snapshot), replica.scheduler)
        self.stage, self.suspect_index = QuarantineStage.REJOINING, snapshot.index
        await self._pad_until(calls, lambda: applier.queued_index > snapshot.index, "catch up with a leader")
        replica.resume()

        def is_compacted() -> bool:
            marked = self._marked()
            if marked is not None and marked.index > snapshot.index:
                return True
            replica.snapshots.take_soon()
            return False

        await take_snapshot(replica, snapshot.index + 1)
        await self._pad_until(calls, is_compacted, "replace its snapshot")
        await asyncio.to_thread(self._remove_traces)

    async def _download(self, calls: PeerCalls, source: NodeId) -> Snapshot:
        group, index = self.replica.group, self.replica.applier.index
        snapshot = unpack_value(Snapshot, await calls.call(group, source, SnapshotRequest(calls.new_id(), index)))
        with closing(await asyncio.to_thread(self.store.receive, snapshot)) as receiver:
            now_s, count, shortest_s = asyncio.get_running_loop().time, 1, float("inf")
            while offsets := range(receiver.offset, snapshot.size, CHUNK_BYTES)[:count]:
                began_s = now_s()
                chunks = await asyncio.gather(*(calls.call(group, source, ChunkRequest(calls.new_id(), snapshot, at)) for at in offsets))
                shortest_s = min(shortest_s, delay_s := now_s() - began_s)
                count = min(count + 1, DOWNLOAD_CHUNKS_MAX) if delay_s <= shortest_s + QUEUE_DELAY_S_MAX else max(1, count // 2)
                await asyncio.to_thread(receiver.write, b"".join(chunks))
            return await asyncio.to_thread(receiver.finish)

    def read_chunk(self, snapshot: Snapshot, offset: int) -> bytes:
        """Reads a chunk for another replica's rebuild. The store's own open file belongs to the engine's transfers."""
        if ID_PATTERN.fullmatch(snapshot.id) and 0 <= offset < snapshot.size:
            with closing(self.store.files.open(os.path.join(self.store.directory, snapshot.id + SNAPSHOT))) as file:
                if data := file.read(offset, min(CHUNK_BYTES, snapshot.size - offset)):
                    return data
        raise Unavailable(f"snapshot {snapshot.id} of {self.replica.node} has no data at offset {offset}")

    async def _pad_until(self, calls: PeerCalls, is_done: Callable[[], bool], goal: str) -> None:
        """Waits for a condition that needs new entries, which an idle group would never append."""
        replica, stalled_count, poll_count = self.replica, 0, 0
        while stalled_count < STALLED_POLLS_MAX and not replica.state.is_final:
            queued_index = replica.applier.queued_index
            await asyncio.sleep(POLL_S)
            if is_done():
                return
            if (leader := replica.core.leader) is not None:
                if poll_count % PAD_POLLS == 0:
                    with suppress(Unavailable):  # The leader has changed.
                        await calls.call(replica.group, leader, PadRequest(calls.new_id()))
                poll_count += 1
            is_catching_up = replica.state is ReplicaState.SUSPENDED and replica.applier.queued_index > queued_index
            stalled_count = 0 if is_catching_up or replica.snapshots.is_receiving else stalled_count + 1
        raise Unavailable(f"{replica.node} could not {goal} in group {replica.group}; check `quorate status` and repeat the rebuild")

    def _remove_traces(self) -> None:
        self.store.prune()
        with suppress(FileNotFoundError):
            self.store.files.remove(self._marker)
        self.store.files.sync_directory(self.store.directory)


async def take_snapshot(replica: Replica, index: int) -> Snapshot:
    """Returns a durable snapshot that covers at least `index`."""
    for _ in range(SNAPSHOT_POLLS_MAX):
        if replica.applier.index >= index:
            with suppress(ChangeRefused):
                return await replica.snapshots.take()
        await asyncio.sleep(POLL_S)
    raise Unavailable(f"{replica.node} could not take a snapshot that covers index {index}; it has applied {replica.applier.index}")
