"""Verifies the files that the next start needs, at a bounded rate, and replaces damaged files from memory. The model is TigerBeetle.

All files are read in turn. A file whose inode, size or modification time has changed is also read out of turn.

A metadata file is written again. A snapshot or a log segment is made unnecessary by new snapshots, which use the ordinary, crash-safe path
of log compaction. Nothing is repaired once the newest segment has been displaced, because the directory might belong to another node.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

from quorate.backoff import Backoff
from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.housekeeping import next_period
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import Replica
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import REPLACE_ADVICE, StorageError
from quorate.cluster.storage.files import Stamp
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.cluster.storage.verification import SHORTAGES, LogReplaced, Steps
from quorate.errors import QuorateError
from quorate.logs import logger
from quorate.protocols.core import Snapshot

BYTES_PER_S = 8 << 20
"""The rate at which a file is read. It is a small part of the throughput of the slowest cloud volumes."""
FILE_COST_BYTES = 64 << 10
"""The cost of opening a file, which spreads out the small snapshots of a thousand groups."""
REST_FACTOR = 20
REST_S_MIN = 10.0
"""After a pass over all files, the node rests `REST_FACTOR` times as long as the pass took, but at least this long."""
WATCH_S = 1.0
WATCH_COUNT = 64
"""The number of files that are checked for changes every `WATCH_S`."""
REPAIR_BACKOFF_S = Backoff(0.25, 60.0)
"""The delay before each step of a repair. A step can write large snapshots, so a repair that keeps failing must slow down."""
ALARM_KEPT_S = 180.0
"""How long the alarm stays after a repair, so that monitoring notices a disk that damages files."""


@dataclass(frozen=True, slots=True)
class NeededFile:
    """A file that the next start would read."""

    path: str
    verify: Callable[[], Steps]
    repair: Callable[[], Awaitable[bool]]
    """Takes the next step of a repair, and returns True once the file is intact or has been removed."""
    is_needed: Callable[[], bool] = lambda: True
    is_growing: bool = False


class Scrubber:
    """Finds and repairs the damaged files of one node."""

    def __init__(self, node: HostingNode, alarms: Alarms, directory: DataDirectory, journal: WriteAheadLog, disk: DiskQueue) -> None:
        self._node = node
        self._alarms = alarms
        self._directory = directory
        self._journal = journal
        self._disk = disk
        self._damaged: set[str] = set()
        self._repairs: dict[str, asyncio.Task[None]] = {}

    def add(self, replica: Replica) -> None:
        def on_damaged(snapshot: Snapshot, error: Exception) -> None:
            if not replica.driver.stopped:
                self._on_damaged(self._snapshot(replica, snapshot), error)

        replica.snapshots.store.on_damaged = on_damaged

    # Detection.

    async def keep_scrubbing(self) -> None:
        cost = 0
        while not self._journal.is_stopped:
            await asyncio.sleep(max(REST_S_MIN, REST_FACTOR * cost / BYTES_PER_S))
            cost = sum([await self._verify(file) for file in self._files()])

    async def keep_watching_files(self) -> None:
        known: dict[str, Stamp | None] = {}
        while not self._journal.is_stopped:
            earlier, known, files = known, {}, (file for file in self._files() if not file.is_growing)
            while part := list(islice(files, WATCH_COUNT)):
                known |= await self._disk.run(partial(self._stamps, part))
                for file in part:
                    if file.path not in known or known[file.path] != earlier.get(file.path, known[file.path]):
                        await self._verify(file)
                await next_period(WATCH_S)

    async def keep_watching_tail(self) -> None:
        """Checks the newest segment while no write does, and raises the alarm if either check stops the log."""
        while not self._journal.is_stopped:
            await next_period(WATCH_S)
            await self._disk.run(self._journal.check_tail)
        if (failed := self._journal.failed) is not None and isinstance(failed.cause, LogReplaced):
            remedy = "The node acknowledges nothing more. Put the original directory back and restart the node, or replace the member."
            self._alarms.set(AlarmKind.FILE_DAMAGED, f"{failed.path}: {failed.cause}. {remedy}")

    def _stamps(self, files: list[NeededFile]) -> dict[str, Stamp | None]:
        stamps = {}
        for file in files:
            with suppress(OSError):
                stamps[file.path] = self._directory.files.stamp(file.path)
        return stamps

    def _files(self) -> Iterator[NeededFile]:
        directory = self._directory
        for name in directory.metadata.names:
            yield NeededFile(
                os.path.join(directory.path, name), partial(directory.metadata.verify, name), partial(self._repair_metadata, name)
            )
        yield from map(self._segment, self._journal.segment_numbers)
        for replica in list(self._node.replicas):
            # An engine can postpone compaction, so the log does not always start after the newest snapshot.
            both = self._journal.group(replica.group).marked, replica.snapshots.newest
            for snapshot in {each.id: each for each in both if each is not None and each.index}.values():
                yield self._snapshot(replica, snapshot)

    def _segment(self, number: int) -> NeededFile:
        journal = self._journal
        return NeededFile(
            journal.segment_path(number),
            partial(journal.verify, number),
            partial(self._repair_segment, number),
            lambda: number in journal.segment_numbers,
            is_growing=number + 1 not in journal.segment_numbers,
        )

    def _snapshot(self, replica: Replica, snapshot: Snapshot) -> NeededFile:
        store, repair = replica.snapshots.store, partial(replica.snapshots.repair, snapshot)
        return NeededFile(store.path(snapshot), partial(store.verify, snapshot), repair, partial(store.is_needed, snapshot))

    async def _verify(self, file: NeededFile) -> int:
        """Verifies a file at the bounded rate, and returns the cost in bytes."""
        steps, total = file.verify(), 0
        cost: int | None = FILE_COST_BYTES
        try:
            while cost is not None and file.is_needed() and file.path not in self._damaged and not self._journal.is_stopped:
                total += cost
                await asyncio.sleep(cost / BYTES_PER_S)
                cost = await self._disk.run(lambda: next(steps, None))
            if cost is not None:
                await self._disk.run(steps.close)
        except (StorageError, OSError) as error:
            if await self._disk.run(self._journal.check_tail):
                self._on_damaged(file, error)
        return total

    # Repair.

    def _on_damaged(self, file: NeededFile, error: Exception) -> None:
        if file.path in self._damaged or not file.is_needed() or (isinstance(error, OSError) and error.errno in SHORTAGES):
            return
        self._damaged.add(file.path)
        if earlier := self._repairs.get(file.path):
            earlier.cancel()
            self._alarms.clear(AlarmKind.FILE_DAMAGED, subject=file.path)
        what = (
            f"{error.filename or file.path}: {error.strerror}. " if isinstance(error, OSError) else str(error).removesuffix(REPLACE_ADVICE)
        )
        self._repairs[file.path] = self._node.start(self._repair(file, what))

    async def _repair(self, file: NeededFile, what: str) -> None:
        alarm = partial(self._alarms.set, AlarmKind.FILE_DAMAGED, subject=file.path)
        alarm(f"{what}The node is replacing the file from memory. Do not restart it yet.")
        delay_s, is_repaired = REPAIR_BACKOFF_S.first, False
        while not is_repaired:
            await asyncio.sleep(delay_s)
            delay_s = REPAIR_BACKOFF_S.after(delay_s)
            if not await self._disk.run(self._journal.check_tail):
                alarm(f"{what}The file cannot be replaced, because the log has stopped.")
                return
            try:
                is_repaired = await file.repair()
            except (QuorateError, OSError) as error:
                logger().warning("damaged file not replaced yet", file=file.path, reason=str(error))
        self._damaged.remove(file.path)
        logger().info("damaged file replaced", file=file.path)
        alarm(f"{what}The node has replaced the file, and nothing was lost. Check the disk.")
        await asyncio.sleep(ALARM_KEPT_S)
        self._alarms.clear(AlarmKind.FILE_DAMAGED, subject=file.path)
        del self._repairs[file.path]

    async def _repair_metadata(self, name: str) -> bool:
        await self._disk.run(partial(self._directory.rewrite, name))
        return True

    async def _repair_segment(self, number: int) -> bool:
        if number not in self._journal.segment_numbers:
            return True
        for group, index in self._journal.abandon(number).items():
            await self._node.replica(group).snapshots.compact_to(index)
        return False
