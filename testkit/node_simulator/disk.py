"""The disk of a simulated machine. It runs the real fault-injecting file layer on top of in-memory files, and each fsync takes virtual
time.

On power loss, the seed determines which part of the unsynced data survives. Once a process has been killed, none of its further writes
reach the disk.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import ENOENT
from random import Random

from quorate.cluster.storage.files import Buffer, File, Files
from quorate.cluster.storage.journal import Journal
from quorate.testkit.node_faults.faulty_files import Crash, FaultyFiles
from quorate.testkit.node_simulator.loop import SimulatedLoop

# A crash can interrupt a write at any of this many disk operations, from just before the write to just after its sync. A crash in that
# interval has the widest range of possible outcomes.
INTERRUPTED_STEPS_MAX = 3


class MemoryFile(File):
    """An open file in MemoryFiles. Every write is immediately durable."""

    __slots__ = ("_data",)

    def __init__(self, path: str, data: bytearray) -> None:
        self.path = path
        self._data = data

    def size(self) -> int:
        return len(self._data)

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self._data[offset : offset + size])

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        data = b"".join(pieces)
        self.allocate(offset)
        self._data[offset : offset + len(data)] = data

    write_synced = write

    def sync(self) -> None: ...

    def allocate(self, size: int) -> None:
        self._data.extend(bytes(max(0, size - len(self._data))))

    def truncate(self, size: int) -> None:
        del self._data[size:]
        self.allocate(size)

    def close(self) -> None: ...


class MemoryFiles(Files):
    """An in-memory file system."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}
        self._directories = {"/": None}

    def open(self, path: str) -> MemoryFile:
        if path not in self._files:
            raise FileNotFoundError(ENOENT, os.strerror(ENOENT), path)
        return MemoryFile(path, self._files[path])

    def create(self, path: str) -> MemoryFile:
        if path in self._files:
            raise FileExistsError(path)
        self._files[path] = bytearray()
        return self.open(path)

    def exists(self, path: str) -> bool:
        return path in self._files or path in self._directories

    def list(self, directory: str) -> list[str]:
        return sorted(os.path.basename(path) for path in self._files if os.path.dirname(path) == directory)

    def make_directory(self, path: str) -> None:
        self._directories[path] = None

    def rename(self, old: str, new: str) -> None:
        self._files[new] = self._files.pop(old)

    def remove(self, path: str) -> None:
        del self._files[path]

    def sync_directory(self, directory: str) -> None: ...

    def sync_method(self, directory: str) -> str:
        return "none (in-memory files)"

    def claim(self, path: str) -> Callable[[], None]:
        # The simulated machine ensures that only one process at a time uses its disk.
        return lambda: None


class SimulatedDisk(FaultyFiles):
    """The disk of one simulated machine. Its synced contents survive crashes. When a scheduled crash is due, `on_crash` is called to kill
    the process.
    """

    def __init__(self, rng: Random, on_crash: Callable[[], None]) -> None:
        super().__init__(MemoryFiles(), sync_below=False, sleep=lambda seconds: None)
        self._rng = rng
        self._on_crash = on_crash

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


class JournalSteps:
    """A replacement for the log's writer thread. It performs one write and sync at a time. Each write starts `latency()` nanoseconds after
    data is queued.
    """

    def __init__(self, loop: SimulatedLoop, latency: Callable[[], int]) -> None:
        self._loop = loop
        self._latency = latency
        self._writing: Journal | None = None

    def put(self, journal: Journal) -> None:
        """Schedules a write, because the journal has queued data."""
        if self._writing is None:
            self._writing = journal
            self._loop.after(self._latency(), self._step)

    @property
    def is_writing(self) -> bool:
        return self._writing is not None

    def _step(self) -> None:
        journal, self._writing = self._writing, None
        assert journal is not None
        while journal.step():
            pass

    def interrupt(self, disk: SimulatedDisk, rng: Random) -> None:
        """If a write is in progress, crashes in the middle of that write with a probability of 50%."""
        if self._writing is not None and rng.random() < 0.5:
            disk.crash_within(rng.randrange(INTERRUPTED_STEPS_MAX))
            with suppress(Crash):
                self._writing.step()
