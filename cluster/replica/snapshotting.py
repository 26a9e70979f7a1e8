"""The snapshots of one replica: taken and restored in steps, while the service goes on."""

import asyncio
from collections.abc import Callable, Coroutine

from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshot_transfers import SnapshotTransfers
from quorate.cluster.storage.errors import StorageError
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.errors import ChangeRefused, Unavailable
from quorate.logs import logger
from quorate.protocols.core import NodeId, Snapshot, Transport

DURABLE_POLL_S = 0.001
"""How often a snapshot that is to be taken looks whether the log is durable up to its index."""
RETRY_MS = 5_000
"""After a snapshot that failed, or that the core made no use of, before the next is tried by itself."""


class ReplicaSnapshots:
    """Takes, installs and transfers a replica's snapshots. `start` runs a coroutine in the node's task group; a snapshot is taken by
    itself after `snapshot_bytes` of entries, or after as many as the last snapshot had."""

    def __init__(
        self,
        store: SnapshotStore,
        transport: Transport,
        start: Callable[[Coroutine[object, object, None]], object],
        snapshot_bytes: int,
    ) -> None:
        self._store = store
        self._transfers = SnapshotTransfers(store, transport, start, lambda: self.newest)
        self.receive = self._transfers.receive
        """Takes a peer's message; whether it was one of a transfer. Asked of every message that arrives."""
        self._start = start
        self._snapshot_bytes = snapshot_bytes
        self._replica: Replica
        self._log = logger()
        self._logged_bytes = 0
        self._taking_bytes = 0
        """The log that the snapshot in progress will cover."""
        self._replayed_index = 0
        """The last entry that the log held at the start."""
        self._taking = False
        self._offered_bytes = self._offered_ms = 0
        """What was logged before the snapshot that the core was last told of, until the log begins after that; and when it was told."""
        self._is_second = False
        """The core made no use of the last snapshot within RETRY_MS: this is the next one."""
        self._failed_ms: int | None = None
        self._now_ms = 0
        self.newest: Snapshot | None = None
        """The newest one that is durable here."""
        self._rollback_count = 0
        self._empty: tuple[bytes, ...] = ()
        """The encoded state of the machine before anything is applied."""

    @property
    def index(self) -> int:
        """Of the newest durable snapshot; 0 if there is none."""
        return self.newest.index if self.newest is not None else 0

    @property
    def size(self) -> int:
        """Bytes of the newest durable snapshot; 0 if there is none."""
        return self.newest.size if self.newest is not None else 0

    @property
    def uncovered_bytes(self) -> int:
        """The packed size of the log that no finished automatic snapshot covers yet."""
        return self._logged_bytes + self._taking_bytes

    @property
    def is_receiving(self) -> bool:
        return self._transfers.is_receiving

    async def attach(self, replica: Replica, recovered: Snapshot | None, logged_bytes: int = 0, logged_index: int = 0) -> None:
        """Belong to this replica, and restore its state from the snapshot that its log begins after. `logged_bytes`: of entries
        that the log already holds, or a node that restarts often would never take a snapshot; `logged_index`: of the last of them."""
        self._replica = replica
        self._log = self._log.bind(group=replica.group)
        self._transfers.attach(replica)
        self._logged_bytes, self._replayed_index = logged_bytes, logged_index
        self._empty = tuple(replica.applier.machine.freeze()())
        if recovered is not None:
            self.newest = recovered
            replica.applier.expect(recovered)
            await replica.applier.restore(recovered, self._store.read(recovered))

    # Taking.

    def logged(self, size: int) -> None:
        """So many bytes of entries were written to the log: take a snapshot once it has grown enough, and by more than the state."""
        self._logged_bytes += size
        if self._logged_bytes >= max(self._snapshot_bytes, self.size):
            self.take_soon()

    def take_soon(self) -> None:
        """In the background, unless one is being taken, or has just failed."""
        # While the recovered log is being applied a snapshot would hold only its beginning, but reset the count of bytes.
        is_replayed = self._replica.applier.index >= self._replayed_index
        if is_replayed and not self._taking and not self._taking_bytes and self._failed_ms is None:
            self._taking_bytes, self._logged_bytes = self._logged_bytes, 0
            self._start(self._take_by_itself(self._taking_bytes))

    async def _take_by_itself(self, logged_bytes: int) -> None:
        try:
            await self.take()
        except (ChangeRefused, Unavailable, StorageError, OSError) as error:
            self._failed_ms = self._now_ms
            self._logged_bytes += logged_bytes
            self._log.warning("snapshot failed", reason=str(error))
        else:
            # The core may ignore it: Multi-Paxos does not compact its log while a change of the members has yet to take effect. The next
            # one is then taken early, but only once: Fast Paxos ignores every snapshot of its last slots.
            self._offered_bytes, self._offered_ms = 0 if self._is_second else logged_bytes, self._now_ms
            self._is_second = False
        finally:
            self._taking_bytes = 0

    async def take(self) -> Snapshot:
        """A snapshot of the state as it is now, durable when this returns. The service goes on meanwhile."""
        if self._taking:
            raise ChangeRefused("a snapshot is being taken already; wait for it")
        self._taking = True
        try:
            return await self._take()
        finally:
            self._taking = False

    async def free_space(self, free_bytes: int) -> None:
        """Remove the snapshot before the last, which otherwise stays until the next one; and take one if there is room for it."""
        await asyncio.to_thread(self._store.prune)
        if self.newest is None or self.newest.size < free_bytes:
            await self.take()

    async def _take(self) -> Snapshot:
        replica, applier, core = self._replica, self._replica.applier, self._replica.core
        async with applier.paused():
            # A committed entry may not be durable on this node yet, and a snapshot must not be ahead of the node's own log.
            while core.status.durable < applier.index:
                if replica.failure or replica.driver.stopped:
                    raise Unavailable(f"this replica stopped: {replica.failure or 'shutting down'}")
                await asyncio.sleep(DURABLE_POLL_S)
            if applier.index == 0 or applier.index == self.index:
                if self.newest is None:
                    raise ChangeRefused("nothing is applied yet, there is nothing to take a snapshot of")
                return self.newest
            index, term, configuration = applier.index, applier.term, applier.configuration
            if not configuration.members:
                # This node joined and has not applied the entry that added it. Whoever started from such a snapshot would know no members.
                raise ChangeRefused("this node has not applied the log up to its own addition yet; try again later")
            encode, rollback_count = applier.machine.freeze(), self._rollback_count
        with self._store.create(index, term, configuration) as writing:
            for chunk in encode():
                writing.write(chunk)
                await asyncio.sleep(0)
                if replica.driver.stopped:
                    raise Unavailable("this replica stopped")
            snapshot = await asyncio.to_thread(writing.finish)
        if replica.driver.stopped:
            raise Unavailable("this replica stopped")
        if self._rollback_count != rollback_count:
            raise Unavailable("the history that this was a snapshot of was given up meanwhile; try again")
        if self.index > snapshot.index:
            # A peer's newer one was installed meanwhile.
            assert self.newest is not None
            return self.newest
        self.newest = snapshot
        replica.driver.feed(lambda: core.compact(snapshot))
        self._log.info("snapshot taken", index=index, bytes=snapshot.size)
        return snapshot

    def begin_after(self, snapshot: Snapshot) -> None:
        """The core's log begins after this snapshot: our own, or a peer's that is ahead of all that was committed here."""
        if self._replica.applier.needs(snapshot):
            self._begin_with(snapshot)
        elif snapshot.index >= self.index:
            self._offered_bytes = 0

    # Installing.

    def _begin_with(self, snapshot: Snapshot) -> None:
        """The core accepted this snapshot, which `received` told it of: the state becomes the snapshot's."""
        self.newest = snapshot
        self._logged_bytes = self._offered_bytes = self._replayed_index = 0
        self._replica.applier.expect(snapshot)
        self._start(self._install(snapshot))

    def roll_back(self, to: Snapshot) -> None:
        """The core gave up what was committed here: the state becomes that of `to`, which may be older, or empty for core.NOTHING."""
        self._rollback_count += 1
        self.newest = to if to.index else None
        self._transfers.forget_received()
        self._logged_bytes = self._offered_bytes = self._replayed_index = 0
        self._replica.applier.start_again(to)
        self._start(self._install(to))

    async def _install(self, snapshot: Snapshot) -> None:
        try:
            chunks = await asyncio.to_thread(self._store.read, snapshot) if snapshot.index else self._empty
            await self._replica.applier.restore(snapshot, chunks)
        except Exception as error:
            self._replica.fail(error)
            return
        if self._replica.applier.index >= snapshot.index:  # else it was left for a newer one, or the node stops
            self._log.info("snapshot restored", index=snapshot.index, bytes=snapshot.size)

    # Transfers.

    def send(self, to: NodeId, snapshot: Snapshot) -> None:
        self._transfers.send(to, snapshot)

    def check_deadlines(self, now_ms: int) -> None:
        """Ten times a second: allow the next try after a failed snapshot, and keep transfers moving."""
        self._now_ms = now_ms
        if self._failed_ms is not None and now_ms - self._failed_ms > RETRY_MS:
            self._failed_ms = None
        if self._offered_bytes and now_ms - self._offered_ms > RETRY_MS:
            self._logged_bytes, self._offered_bytes, self._is_second = self._logged_bytes + self._offered_bytes, 0, True
        self._transfers.check_deadlines(now_ms)
