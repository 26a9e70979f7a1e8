"""Takes and restores the snapshots of one replica in small steps, so that the replica can keep serving requests."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from quorate.clock import perf_counter
from quorate.cluster.replica.applying import ENTRY_BYTES, SLICE_S
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshot_transfers import STALL_TIMEOUT_MS, SnapshotTransfers, TransferResources
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.errors import DamagedSnapshot, StorageError
from quorate.cluster.storage.snapshots import SnapshotStore, SnapshotWriter
from quorate.errors import ChangeRefused, Unavailable
from quorate.logs import logger
from quorate.protocols.core import NodeId, Snapshot, Transport
from quorate.protocols.shared import sessions
from quorate.steps import Steps

DURABLE_POLL_S = 0.001
"""The interval at which a pending snapshot checks whether the log is durable up to the snapshot's index."""
RETRY_MS = 5_000
"""The delay before the next automatic snapshot, after a snapshot has failed or has been ignored by the core."""
AUTOMATIC_COUNT_MAX = 4
"""The maximum number of automatic snapshots that a node takes at a time. Each needs a buffer, a file and a frozen view of its state."""
REPLAY_FACTOR = 8
"""A snapshot is due once replaying the log would take this many times as long as taking the snapshot.

A higher factor lengthens a restart, and a lower one reduces a saturated node's throughput.
"""
REPLAY_S_MIN, NODE_REPLAY_S_MIN = 1.0, 4.0
"""The replay time that is not worth a snapshot, for one group and for all groups together."""
FILE_COST_S, BYTE_COST_S = 0.005, 1e-9
"""The estimated CPU time for creating a snapshot's file, and the least for each of its bytes."""
CATCH_UP_FACTOR = 4
"""How far the log may grow while its compaction is postponed, in multiples of the growth that triggers a snapshot.

A follower needs the snapshot and the log after it, which are up to one such multiple each. If four are written in that time, the follower
is slower than the writes and would never catch up.
"""
WRITE_BYTES = 2 << 20
"""The amount of encoded state that is collected for one write, which makes the cost of using another thread negligible."""
FILLER_COUNT = 256
"""The number of entries that Fast Paxos must commit after a snapshot before it compacts its log (`fast_window`)."""
FILLER = sessions.touch(0)
"""A command without any effect, because no session has the id 0."""


class SnapshotResources(TransferResources):
    """What the snapshots of all groups of a node share."""

    def __init__(
        self, in_background: Callable[[Callable[[], None]], None], work_s: Callable[[], float] = perf_counter, group_count: int = 1
    ) -> None:
        super().__init__(in_background)
        self.work_s = work_s
        self.permits = asyncio.Semaphore(AUTOMATIC_COUNT_MAX)
        self.replay_s_min = min(REPLAY_S_MIN, NODE_REPLAY_S_MIN / group_count)


@dataclass(slots=True)
class _PostponedCompaction:
    """A durable snapshot that the core does not know of yet, because a follower still needs the entries that it covers."""

    snapshot: Snapshot
    progress_ms: int
    progress: int = 0
    """A number that changes whenever such a follower receives something."""
    log_bytes: int = 0
    """The memory size of the covered entries."""


class ReplicaSnapshots:
    """Takes, installs and transfers a replica's snapshots.

    `start` runs a coroutine in the node's task group. A snapshot is taken automatically once the log has grown by `snapshot_bytes`, or by
    the size of the last snapshot if that is larger. It is taken earlier if the entries were expensive to apply.
    """

    def __init__(
        self,
        store: SnapshotStore,
        transport: Transport,
        start: Callable[[Coroutine[object, object, None]], object],
        snapshot_bytes: int,
        shared: SnapshotResources | None = None,
    ) -> None:
        self._shared = shared or SnapshotResources(store.in_background)
        self.store = store
        self._disk = DiskQueue(store.in_background)
        self._transfers = SnapshotTransfers(store, transport, start, lambda: self.newest, self._shared)
        self.receive = self._transfers.receive
        """Handles a peer's message, and returns True if the message was part of a snapshot transfer. It is called for every incoming
        message.
        """
        self._start = start
        self._snapshot_bytes = snapshot_bytes
        self._encoding_s = 0.0
        """The time that this process needed to encode its last snapshot."""
        self._covered_s = 0.0
        """The part of `Applier.applying_s` that the newest snapshot covers."""
        self._receivers: set[NodeId] = set()
        """The peers that were sent a snapshot, and have needed older entries at every compaction since."""
        self._postponed: _PostponedCompaction | None = None
        self._replica: Replica
        self._log = logger()
        self._logged_bytes = 0
        self._taking_bytes = 0
        """The number of log bytes that the snapshot in progress will cover."""
        self._replayed_index = 0
        """The index of the last entry that was in the log at startup."""
        self._taking = False
        self._offered_bytes = self._offered_ms = 0
        """Two facts about the last snapshot that was passed to the core: the number of log bytes that it covers, and the time at which it
        was passed.

        The byte count is reset to 0 once the core has compacted the log.
        """
        self._is_retry = False
        """True if the next snapshot is a retry, because the core did not use the previous one within RETRY_MS."""
        self._failed_ms: int | None = None
        self._now_ms = 0
        self.newest: Snapshot | None = None
        """The newest durable snapshot on this node."""
        self._rollback_count = 0
        self._empty: tuple[bytes, ...] = ()
        """The encoded initial state of the state machine, before any entry has been applied."""

    @property
    def index(self) -> int:
        """The index of the newest durable snapshot, or 0 if there is none."""
        return self.newest.index if self.newest is not None else 0

    @property
    def size(self) -> int:
        """The size of the newest durable snapshot in bytes, or 0 if there is none."""
        return self.newest.size if self.newest is not None else 0

    @property
    def _cost_s(self) -> float:
        """The estimated time to take a snapshot."""
        return FILE_COST_S + max(self._encoding_s, self.size * BYTE_COST_S)

    @property
    def uncovered_bytes(self) -> int:
        """The encoded size of the log entries that are not yet covered by a completed automatic snapshot, or are kept for a follower."""
        return self._logged_bytes + self._taking_bytes + (self._postponed.log_bytes if self._postponed else 0)

    @property
    def is_receiving(self) -> bool:
        return self._transfers.is_receiving

    async def attach(self, replica: Replica, recovered: Snapshot | None, logged_bytes: int = 0, logged_index: int = 0) -> None:
        """Attaches to a replica, and restores the replica's state from the snapshot that precedes its log.

        `logged_bytes` is the size of the entries that are already in the log, and `logged_index` is the index of the last of them. These
        entries count towards the log growth that triggers a snapshot. Otherwise a node that restarts often would never take a snapshot.
        """
        self._replica = replica
        self._log = self._log.bind(group=replica.group)
        self._transfers.attach(replica)
        self._logged_bytes, self._replayed_index = logged_bytes, logged_index
        self._empty = tuple(replica.applier.machine.freeze()())
        if recovered is not None:
            self.newest = recovered
            replica.applier.expect(recovered)
            await replica.applier.restore(recovered, self.store.read(recovered), replica.scheduler)

    # Taking snapshots.

    def logged(self, size: int) -> None:
        """Records that `size` bytes were appended to the log.

        Triggers a snapshot once the log growth reaches both `snapshot_bytes` and the size of the last snapshot.
        """
        self._logged_bytes += size
        if self._logged_bytes >= (due_bytes := max(self._snapshot_bytes, self.size)):
            if self._logged_bytes >= CATCH_UP_FACTOR * due_bytes:
                self.release_log("the log grows faster than the follower receives it")
            self.take_soon()

    def take_soon(self) -> None:
        """Starts a snapshot in the background, unless one is in progress, a compaction is postponed, or an attempt failed recently."""
        # While the recovered log is being replayed, a snapshot would cover only part of it but still reset the byte count.
        is_replayed = self._replica.applier.index >= self._replayed_index
        if is_replayed and not self._taking and not self._taking_bytes and self._failed_ms is None and self._postponed is None:
            self._taking_bytes, self._logged_bytes = max(1, self._logged_bytes), 0
            self._start(self._take_automatically(self._taking_bytes))

    async def _take_automatically(self, logged_bytes: int) -> None:
        try:
            async with self._shared.permits:
                await self.take()
        except (ChangeRefused, Unavailable, StorageError, OSError) as error:
            self._failed_ms = self._now_ms
            self._logged_bytes += logged_bytes
            self._log.warning("snapshot failed", reason=str(error))
        else:
            # The core can ignore the snapshot. For example, Multi-Paxos does not compact its log while a membership change is pending. In
            # that case the next snapshot is taken early. This is done only once, because Fast Paxos ignores every snapshot that covers its
            # most recent slots.
            self._offered_bytes, self._offered_ms = 0 if self._is_retry else logged_bytes, self._now_ms
            self._is_retry = False
        finally:
            self._taking_bytes = 0

    async def take(self) -> Snapshot:
        """Takes a snapshot of the current state, and returns the snapshot once it is durable. The replica keeps serving requests in the
        meantime.
        """
        if self._taking:
            raise ChangeRefused("a snapshot is already in progress; wait for it to finish")
        self._taking = True
        try:
            return await self._take()
        finally:
            self._taking = False

    async def free_space(self, free_bytes: int) -> None:
        """Frees disk space by removing the second-newest snapshot, which would otherwise be kept until the next snapshot is taken.

        The method then takes a new snapshot if there is enough free space (`free_bytes`).
        """
        self.release_log("the disk is almost full")
        await asyncio.to_thread(self.store.prune)
        if self.newest is None or self.newest.size < free_bytes:
            await self.take()

    async def _take(self) -> Snapshot:
        replica, applier, core = self._replica, self._replica.applier, self._replica.core
        async with applier.paused():
            # A committed entry may not be durable on this node yet, and a snapshot must not be ahead of the node's own log.
            while core.status.durable < applier.index:
                if replica.state is not ReplicaState.RUNNING:
                    raise Unavailable(f"cannot take a snapshot, because this replica has stopped: {replica.failure or 'shutting down'}")
                await asyncio.sleep(DURABLE_POLL_S)
            if applier.index == 0 or applier.index == self.index:
                if self.newest is None:
                    raise ChangeRefused("cannot take a snapshot, because no entries have been applied yet")
                return self.newest
            index, term, configuration = applier.index, applier.term, applier.configuration
            if not configuration.members:
                # This node has not applied the entry that added it. A replica restored from such a snapshot would have no members.
                raise ChangeRefused(
                    "cannot take a snapshot, because this node has not yet applied the entry that added it to the group; try again later"
                )
            encode, rollback_count, applying_s = applier.machine.freeze(), self._rollback_count, applier.applying_s
        snapshot = await self._write(partial(self.store.create, index, term, configuration), iter(encode()))
        if replica.driver.stopped:
            raise Unavailable("cannot finish the snapshot, because this replica has stopped")
        if self._rollback_count != rollback_count:
            raise Unavailable("the log was rolled back while the snapshot was being taken; try again")
        if self.index > snapshot.index:
            # A newer snapshot from a peer was installed in the meantime.
            assert self.newest is not None
            return self.newest
        if self._postponed is None:
            self._postponed = _PostponedCompaction(snapshot, self._now_ms)
        else:
            self.store.remove(self.store.path(self._postponed.snapshot))
        self._postponed.log_bytes += self._taking_bytes + ENTRY_BYTES * (index - self.index)
        self.newest = self._postponed.snapshot = snapshot
        self._covered_s = applying_s
        self._compact_unless_needed(self._postponed)
        self._log.info("snapshot taken", index=index, bytes=snapshot.size)
        return snapshot

    async def _write(self, create: Callable[[], SnapshotWriter], chunks: Iterator[bytes]) -> Snapshot:
        self._encoding_s = 0.0
        with await self._disk.run(create) as writing:
            while collected := await self._replica.scheduler.run(self._collect(chunks), self):
                await self._disk.run(partial(writing.write, collected))
            return await asyncio.to_thread(writing.finish)

    def _collect(self, chunks: Iterator[bytes]) -> Steps[bytearray]:
        """Encodes the data for one write. The result is empty at the end of the state.

        A step lasts as long as applying did since the previous one. On a busy node, the snapshot would otherwise be outdated when it ends.
        """
        collected, work_s, applier, until_s = bytearray(), self._shared.work_s, self._replica.applier, 0.0
        while not self._replica.driver.stopped:
            began_s = work_s()
            if len(collected) >= WRITE_BYTES or (chunk := next(chunks, None)) is None:
                return collected
            collected += chunk
            self._encoding_s += work_s() - began_s
            if self._encoding_s >= until_s:
                applying_s = applier.applying_s
                yield
                until_s = self._encoding_s + min(applier.applying_s - applying_s, SLICE_S)
        raise Unavailable("cannot finish the snapshot, because this replica has stopped")

    # Compacting the log.

    def _compact_unless_needed(self, postponed: _PostponedCompaction) -> None:
        """Keeps the log while a follower catches up from an earlier snapshot, which would otherwise be outdated when it arrives."""
        matches = {
            name: peer.match
            for name, peer in self._replica.core.status.progress.items()
            if name in self._receivers and peer.recently_active and peer.match < postponed.snapshot.index
        }
        if not matches:
            if not postponed.progress:
                self._receivers.clear()
            self._compact(postponed)
        elif postponed.progress != (progress := 1 + sum(matches.values()) + self._transfers.sent_chunk_count):
            postponed.progress, postponed.progress_ms = progress, self._now_ms
        elif self._now_ms - postponed.progress_ms > STALL_TIMEOUT_MS:
            self.release_log("the follower makes no progress")

    def release_log(self, reason: str) -> None:
        """Stops keeping entries for the followers that are catching up. They will need another snapshot."""
        if self._postponed is not None:
            self._log.warning("log no longer kept for a follower", peers=sorted(self._receivers), reason=reason)
            self._compact(self._postponed)
        self._receivers.clear()

    def _compact(self, postponed: _PostponedCompaction) -> None:
        self._postponed, self._offered_ms = None, self._now_ms
        self._replica.driver.feed(partial(self._replica.core.compact, postponed.snapshot))

    def begin_after(self, snapshot: Snapshot) -> None:
        """Handles the core's report that its log now starts after `snapshot`.

        The snapshot was either taken locally or received from a peer. A received snapshot that is ahead of this node's commit index must be
        installed.
        """
        if self._replica.applier.needs(snapshot):
            self._begin_with(snapshot)
        elif snapshot.index >= self.index:
            self._offered_bytes = 0

    # Repairs.

    async def repair(self, snapshot: Snapshot) -> bool:
        """Takes a step towards replacing a damaged snapshot. Returns True once the file is intact or no longer needed."""
        self.store.damaged_ids.add(snapshot.id)
        if not self.store.is_needed(snapshot):
            self.store.remove(self.store.path(snapshot))  # Pruning would miss a file with a damaged manifest.
        elif not await self._rewrite(snapshot):
            await self.compact_to(snapshot.index + 1)
            return False
        self.store.damaged_ids.remove(snapshot.id)
        return True

    async def _rewrite(self, snapshot: Snapshot) -> bool:
        """Writes the same snapshot again if the state has not changed since, because a core ignores a new snapshot at the same index."""
        applier = self._replica.applier
        async with self._shared.permits:
            async with applier.paused():
                if applier.index != snapshot.index:
                    return False
                encode = applier.machine.freeze()
            with suppress(DamagedSnapshot):
                await self._write(partial(SnapshotWriter, self.store, snapshot), iter(encode()))
                return True
        return False

    async def compact_to(self, index: int) -> None:
        """Takes a step towards a durable log that starts at or after `index`. The caller repeats the call until that is the case."""
        replica = self._replica
        if self.store.marked_index >= index or self._taking:
            return
        self.release_log("a damaged file must be replaced")
        if self.index < index <= replica.applier.index or replica.applier.index >= self.index + FILLER_COUNT:
            async with self._shared.permits:
                await self.take()
        else:
            # The group must advance first, and it might be idle. A core that cannot propose refuses the commands.
            for _ in range(FILLER_COUNT if self.index >= index else 1):
                replica.driver.feed(partial(replica.propose_own, FILLER))

    # Installing snapshots.

    def _begin_with(self, snapshot: Snapshot) -> None:
        """Replaces the state with a received snapshot that the core has accepted."""
        self.newest = snapshot
        self._logged_bytes = self._offered_bytes = self._replayed_index = 0
        self._postponed, self._covered_s = None, self._replica.applier.applying_s
        self._replica.applier.expect(snapshot)
        self._start(self._install(snapshot))

    def roll_back(self, to: Snapshot) -> None:
        """Resets the state to the given snapshot (`to`) after the core has discarded committed entries.

        The snapshot can be older than the current state. `core.NOTHING` stands for the empty state.
        """
        self._rollback_count += 1
        self.newest = to if to.index else None
        self._transfers.forget_received()
        self._logged_bytes = self._offered_bytes = self._replayed_index = 0
        self._postponed, self._covered_s = None, self._replica.applier.applying_s
        self._replica.applier.roll_back(to)
        self._start(self._install(to))

    async def _install(self, snapshot: Snapshot) -> None:
        try:
            chunks = await asyncio.to_thread(self.store.read, snapshot) if snapshot.index else self._empty
            await self._replica.applier.restore(snapshot, chunks, self._replica.scheduler)
        except Exception as error:
            self._replica.fail(error)
            return
        if self._replica.applier.index >= snapshot.index:  # Otherwise a newer snapshot superseded it, or the node is stopping.
            self._log.info("snapshot restored", index=snapshot.index, bytes=snapshot.size)

    # Transfers.

    def send(self, to: NodeId, snapshot: Snapshot) -> None:
        self._receivers.add(to)
        self._transfers.send(to, snapshot)

    def check_deadlines(self, now_ms: int) -> None:
        """Starts a snapshot or a compaction that has become due, and checks the timeouts of snapshot transfers.

        It is called ten times per second.
        """
        self._now_ms = now_ms
        if self._failed_ms is not None and now_ms - self._failed_ms > RETRY_MS:
            self._failed_ms = None
        if self._postponed is not None:
            self._compact_unless_needed(self._postponed)
        elif self._offered_bytes and now_ms - self._offered_ms > RETRY_MS:
            self._logged_bytes, self._offered_bytes, self._is_retry = self._logged_bytes + self._offered_bytes, 0, True
        replay_s = self._replica.applier.applying_s - self._covered_s
        if replay_s > self._shared.replay_s_min and replay_s > REPLAY_FACTOR * self._cost_s:
            self.take_soon()
        self._transfers.check_deadlines(now_ms)
