"""The disk of a simulated machine. It runs the real fault-injecting file layer on top of in-memory files, and each fsync takes virtual
time.

On power loss, the seed determines which part of the unsynced data survives. Once a process has been killed, none of its further writes
reach the disk.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from copy import deepcopy
from functools import partial
from random import Random

from quorate.cluster.storage.files import Stamp
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.testkit.node_faults.faulty_files import Crash, FaultyFiles
from quorate.testkit.node_simulator.loop import SimulatedLoop

# A crash can interrupt a write at any of this many disk operations, from just before the write to just after its sync. A crash in that
# interval has the widest range of possible outcomes.
INTERRUPTED_STEPS_MAX = 3


class SimulatedDisk(FaultyFiles):
    """The disk of one simulated machine. Its synced contents survive crashes. When a scheduled crash is due, `on_crash` is called to kill
    the process.
    """

    def __init__(self, rng: Random, on_crash: Callable[[], None]) -> None:
        self.durable = MemoryFiles()
        """The synced contents. A fault can change them behind the node's back."""
        super().__init__(self.durable, sync_below=False, sleep=lambda seconds: None)
        self._rng = rng
        self._on_crash = on_crash
        self.is_stalled = False
        self._blocked: list[Callable[[], object]] = []
        self._damaged: dict[str, tuple[int, Stamp]] = {}

    def when_responsive(self, work: Callable[[], None]) -> None:
        """Runs the work of a simulated thread now, or when the stall ends."""
        if self.is_stalled:
            self._blocked.append(partial(asyncio.get_running_loop().call_soon, self.when_responsive, work, context=copy_context()))
        else:
            work()

    def end_stall(self) -> None:
        self.is_stalled = False
        while self._blocked:
            self._blocked.pop(0)()

    def damage(self, path: str, rng: Random) -> bool:
        """Flips a bit of a durable file until the next restart, so that the fault tests only the running node. Returns whether it did."""
        if path in self._damaged or not self.durable.exists(path):
            return False
        stamp = self.durable.stamp(path)
        offset = rng.randrange(stamp.size)
        self.flip(path, offset)
        self._damaged[path] = offset, stamp
        return True

    def step(self, what: str) -> None:
        try:
            super().step(what)
        except Crash:
            self._on_crash()
            raise

    def crash_within(self, steps: int) -> None:
        """Schedules a power loss after the given number of further disk operations."""
        self.crash_at = self.step_count + steps

    def freeze(self) -> None:
        """Rejects all further writes from a process that has been killed."""
        self.crash_at = 0

    def restart(self) -> None:
        """Prepares the disk for the next process."""
        self.crash(self._rng)
        self.end_stall()
        for path, (offset, stamp) in self._damaged.items():
            if self.durable.exists(path) and self.durable.stamp(path) == stamp:
                self.flip(path, offset)
        self._damaged.clear()

    def image(self) -> MemoryFiles:
        """Returns a copy of the synced contents, like the snapshot of a volume."""
        return deepcopy(self.durable)

    def restore(self, image: MemoryFiles) -> None:
        """Replaces the contents of a stopped machine's disk."""
        self.crash()
        self.freeze()
        self._damaged.clear()
        self._below = self.durable = image


class JournalSteps:
    """A replacement for the log's writer thread. It performs one write and sync at a time. Each write starts `latency()` nanoseconds after
    data is queued.
    """

    def __init__(self, loop: SimulatedLoop, latency: Callable[[], int]) -> None:
        self._loop = loop
        self._latency = latency
        self.in_thread: Callable[[Callable[[], None]], None] = lambda work: work()
        self._writing: WriteAheadLog | None = None

    def put(self, journal: WriteAheadLog) -> None:
        """Schedules a write, because the journal has queued data."""
        if self._writing is None:
            self._writing = journal
            self._loop.after(self._latency(), self.in_thread, self._step)

    @property
    def is_writing(self) -> bool:
        return self._writing is not None

    def _step(self) -> None:
        journal, self._writing = self._writing, None
        while journal is not None and journal.step():
            pass

    def forget(self) -> None:
        """Drops the pending write of a journal that has been closed."""
        self._writing = None

    def interrupt(self, disk: SimulatedDisk, rng: Random) -> None:
        """If a write is in progress, crashes in the middle of that write with a probability of 50%."""
        if self._writing is not None and rng.random() < 0.5:
            disk.crash_within(rng.randrange(INTERRUPTED_STEPS_MAX))
            with suppress(Crash):
                self._writing.step()
