"""Handles a node that is low on disk, meaning that it has less free space than `disk.reserve_mib`.

- A node that is low on disk keeps running as a follower, and transfers leadership of its groups to voters that have enough space.
- If a majority of a group's voters is low on disk, commands that add data are refused. All other commands still work, and snapshots reclaim
  the space used by deleted data.
- The low-disk state is neither stored nor replicated. A node that is low on disk notifies its peers at every check, and the peers clear the
  state when the notifications stop.
"""

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

from quorate.cluster.config.settings import UNSAFE, NodeConfig
from quorate.cluster.housekeeping import next_period
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshotting import FILLER_COUNT
from quorate.cluster.storage.background import DiskQueue
from quorate.errors import Overloaded, QuorateError
from quorate.logs import logger
from quorate.protocols.core import NodeId

CHECK_S = 0.25
"""The interval between checks of the free disk space.

The interval is short enough that a log growing by 100 MiB per second uses only a tenth of the default reserve between two checks.
"""
IDLE_CHECKS = 4
"""The number of checks for which an idle node reuses a measurement."""
NOTIFICATION_TTL_MS = 2_000
"""How long a peer is considered low on disk after its last notification."""
RECOVERY_FACTOR = 1.125
"""A node stops being low on disk once its free space reaches the reserve multiplied by this factor.

Without this hysteresis, creating or deleting a small file could flip the state.
"""
TRANSFER_TIMEOUT_S = 2.0
TRANSFER_INTERVAL_S = 5.0
"""The interval between attempts to transfer leadership.

Attempts are spaced out because a group accepts no writes during a transfer, and the chosen successor might refuse every attempt.
"""
SNAPSHOT_INTERVAL_S = 10.0
"""The interval between snapshots while writes are refused.

The space used by deleted data is reclaimed after two intervals. A group that has not changed takes no snapshot.
"""


class DiskSpace:
    """The last measurement of the data directory's file system. Reading it never waits for the disk."""

    def __init__(self, data: Path, free_bytes: Callable[[Path], int | None]) -> None:
        self._data = data
        self._free_bytes = free_bytes
        self.free_bytes: int | None = None
        self.size_bytes = 0

    def measure(self) -> None:
        before, self.free_bytes = self.free_bytes, self._free_bytes(self._data)
        if self.free_bytes != before:
            with suppress(OSError):  # The directory no longer exists.
                self.size_bytes = shutil.disk_usage(self._data).total

    async def keep_measuring(self, disk: DiskQueue, sync_count: Callable[[], int]) -> None:
        """Measures at every check while the log is growing, and otherwise once a second."""
        for number in count():
            before = sync_count()
            await next_period(CHECK_S)
            if sync_count() != before or number % IDLE_CHECKS == 0:
                await disk.run(self.measure)


class DiskReserve:
    """Monitors free disk space. The `free_bytes` callback returns the free space, or None if the amount is unknown."""

    def __init__(self, node: HostingNode, config: NodeConfig, free_bytes: Callable[[], int | None]) -> None:
        self.is_low = False
        self._node = node
        self._config = config
        self._free_bytes = free_bytes
        self._peers_low_until_ms: dict[NodeId, int] = {}
        self._low: set[NodeId] = set()
        """The nodes that were low on disk at the last check, which may include this node."""
        self._refusing: list[Replica] = []
        self._remedies: list[asyncio.Task[None]] = []

    def on_peer_low(self, peer: NodeId) -> None:
        self._peers_low_until_ms[peer] = self._node.clock.now_ms() + NOTIFICATION_TTL_MS

    async def watch(self, notify_peers: Callable[[], None]) -> None:
        """Checks the free disk space periodically until the task is cancelled.

        `notify_peers` is called after each check that finds this node low on disk.
        """
        while True:
            self._check_disk()
            if self.is_low:
                notify_peers()
            self._check_groups()
            await next_period(CHECK_S)

    def _check_disk(self) -> None:
        free, reserve = self._free_bytes(), self._config.disk.reserve_mib << 20
        if free is None or self.is_low == (free < (reserve * RECOVERY_FACTOR if self.is_low else reserve)):
            return
        self.is_low = not self.is_low
        log = logger().bind(data=str(self._config.data), free_mib=free >> 20, reserve_mib=reserve >> 20)
        if self.is_low:
            log.warning("low on disk", remedy="free up space on the file system, or enlarge it")
            self._remedies = [self._node.start(self._keep_transferring()), self._node.start(self._keep_compacting())]
        else:
            log.info("no longer low on disk")
            for task in self._remedies:
                task.cancel()

    def _check_groups(self) -> None:
        now_ms = self._node.clock.now_ms()
        self._low = {peer for peer, until_ms in self._peers_low_until_ms.items() if until_ms > now_ms}
        if self.is_low:
            self._low.add(self._node.name)
        while self._refusing:
            self._refusing.pop().restrict(None)
        for replica in self._node.replicas if self._low else ():
            voters = replica.core.configuration.voters
            if len(low := voters & self._low) > len(voters) // 2:
                replica.restrict(partial(_refuse_new_data, replica, ", ".join(sorted(low))))
                self._refusing.append(replica)

    async def _keep_transferring(self) -> None:
        await asyncio.sleep(3 * CHECK_S)  # Identical disks fill up together, so first learn which peers are low too.
        while self._config.engine not in UNSAFE:  # With an unsafe engine, an operator chooses the primary.
            tried = await asyncio.gather(*(self._transfer_leadership(replica) for replica in self._node.replicas if replica.is_leader))
            await asyncio.sleep(TRANSFER_INTERVAL_S if any(tried) else 3 * CHECK_S)

    async def _transfer_leadership(self, replica: Replica) -> bool:
        """Returns False if there was no successor to try. One entry in flight can make all followers of an idle group seem behind."""
        status = replica.core.status
        voters = status.configuration.voters - self._low
        successors = [name for name, peer in status.progress.items() if name in voters and peer.recently_active and peer.caught_up]
        for name in successors:
            with suppress(QuorateError):
                await replica.transfer(name, timeout=TRANSFER_TIMEOUT_S)
                break
        return bool(successors)

    async def _keep_compacting(self) -> None:
        """Periodically deletes superseded snapshots, and takes new ones in the groups that refuse writes.

        Snapshots are normally triggered by log growth, but the log barely grows while writes are refused.
        """
        while True:
            await asyncio.sleep(SNAPSHOT_INTERVAL_S)
            for replica in list(self._node.replicas):
                with suppress(QuorateError, OSError):
                    if replica in self._refusing:
                        await replica.snapshots.free_space(self._free_bytes() or 0)
                    await _drop_superseded_snapshots(replica)


async def _drop_superseded_snapshots(replica: Replica) -> None:
    snapshots = replica.snapshots
    await asyncio.to_thread(snapshots.store.prune)
    stored = await asyncio.to_thread(snapshots.store.list)
    # Fast Paxos keeps older snapshots until the group advances, which it barely does while writes are refused. Advancing it causes another
    # snapshot, so one older snapshot of the same size is tolerated.
    if sum(older.size for older in stored[:-1]) > snapshots.size and replica.applier.index < snapshots.index + FILLER_COUNT:
        snapshots.release_log("the disk is almost full")
        await snapshots.compact_to(snapshots.index)


def _refuse_new_data(replica: Replica, low: str, envelope: bytes) -> None:
    if replica.command_that_adds_data(envelope) is not None:
        raise Overloaded(
            f"these nodes are low on disk: {low}. New data is refused until space is freed, but deletes still work. See `quorate status`",
            low_on_disk=low,
        )
