"""A fault-injecting file layer. It has its own page cache, so that unsynced data can really be lost.

The layer wraps real files. Writes, creations, renames and removals stay in this process's memory until they are synced, and only then reach
the underlying files. A process that is killed with SIGKILL therefore loses its unsynced data. Without this layer, that data would survive
in the operating system's page cache. A test can also simulate a crash at any disk operation, with only some of the unsynced sectors
written. The fields of `Faults` turn faults on and off, and can be changed while a node is running.
"""

import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from errno import EIO, ENOENT, ENOSPC
from random import Random
from threading import RLock

from quorate.clock import sleep_blocking
from quorate.cluster.storage.files import Buffer, File, Files, Stamp
from quorate.cluster.storage.memory_files import is_within

# The unit that a disk writes atomically.
SECTOR_BYTES = 512
# The interval for checking whether a disk stall has ended.
STALL_POLL_S = 0.005


@dataclass(slots=True)
class Faults:
    """The active disk faults. With the default values, the disk is healthy but still loses unsynced data in a crash."""

    sync_delay_ms: int = 0
    """The additional latency of every sync."""
    fail_write: int | None = None
    """If set, every write fails with this errno after writing half of its data."""
    fail_sync: int | None = None
    """If set, every sync fails with this errno. As on Linux, the affected data stays readable, but a later sync does not make it durable
    unless the data is written again.
    """
    skip_sync: bool = False
    """If true, syncs report success without making anything durable."""
    free_bytes: int | None = None
    """The number of bytes by which files can still grow, or None for no limit. A write that needs more space fails with ENOSPC."""
    stall: bool = False
    """If true, file syncs block until this flag is cleared."""


@dataclass(slots=True)
class FaultCounts:
    """The number of operations that faults have affected."""

    slowed: int = 0
    """The number of delayed syncs."""
    failed: int = 0
    """The number of failed writes and syncs."""
    skipped: int = 0
    """The number of skipped syncs."""


class Crash(BaseException):
    """A simulated process crash. The program under test must not catch it."""


@dataclass(frozen=True, slots=True)
class _Write:
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class _Resize:
    size: int


class _Contents:
    """The contents of one file: the durable data and the changes made since the last sync."""

    __slots__ = ("base", "handle_count", "lost", "memory", "size", "unsynced")

    def __init__(self, base: File | None) -> None:
        self.base = base
        """The underlying file, or None until the file's directory entry has been synced."""
        self.memory = bytearray()
        """The synced contents of a file whose directory entry has not been synced yet."""
        self.unsynced: list[_Write | _Resize] = []
        self.lost: list[_Write | _Resize] = []
        """The changes whose sync failed. Readers see them, but they never become durable."""
        self.size = 0 if base is None else base.size()
        self.handle_count = 0

    @property
    def idle(self) -> bool:
        """True if the file is closed and the underlying file has the same contents."""
        return not (self.handle_count or self.unsynced or self.lost) and self.base is not None

    def read(self, offset: int, size: int) -> bytes:
        end = min(offset + size, self.size)
        if end <= offset:
            return b""
        below = bytes(self.memory[offset:end]) if self.base is None else self.base.read(offset, end - offset)
        if not self.unsynced and not self.lost:
            return below
        view = bytearray(below.ljust(end - offset, b"\0"))
        for change in (*self.lost, *self.unsynced):
            if isinstance(change, _Write):
                start, stop = max(change.offset, offset), min(change.offset + len(change.data), end)
                if start < stop:
                    view[start - offset : stop - offset] = change.data[start - change.offset : stop - change.offset]
        return bytes(view)

    def sync(self) -> None:
        """Makes all changes since the last sync durable. Data from an earlier failed sync becomes durable only if it has been written
        again.
        """
        for change in self.unsynced:
            self.persist(change)
            if self.lost:
                self._replace_lost(change)
        self.unsynced.clear()

    def _replace_lost(self, change: _Write | _Resize) -> None:
        """Updates the list of changes whose sync failed (`lost`) after a new change. Any bytes that the new change overwrites are dropped
        from the list.
        """
        kept: list[_Write | _Resize] = []
        for lost in self.lost:
            if isinstance(lost, _Resize):
                if isinstance(change, _Write):
                    kept.append(lost)
                continue
            start, end = lost.offset, lost.offset + len(lost.data)
            first, last = (change.size, end) if isinstance(change, _Resize) else (change.offset, change.offset + len(change.data))
            if start < first:
                kept.append(_Write(start, lost.data[: first - start]))
            if max(start, last) < end:
                kept.append(_Write(max(start, last), lost.data[max(start, last) - start :]))
        self.lost = kept

    def persist(self, change: _Write | _Resize) -> None:
        if self.base is None:
            end = change.size if isinstance(change, _Resize) else max(len(self.memory), change.offset + len(change.data))
            del self.memory[end:]
            self.memory.extend(bytes(end - len(self.memory)))
            if isinstance(change, _Write):
                self.memory[change.offset : change.offset + len(change.data)] = change.data
        elif isinstance(change, _Resize):
            self.base.truncate(change.size)
        else:
            self.base.write((change.data,), change.offset)

    def tear(self, rng: Random) -> None:
        """Persists a random subset of the sectors of the unsynced writes."""
        chance = rng.choice((0.0, 0.5, 1.0))
        for change in self.unsynced:
            if isinstance(change, _Resize):
                if rng.random() < chance:
                    self.persist(change)
                continue
            start, end = change.offset, change.offset + len(change.data)
            while start < end:
                stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
                if rng.random() < chance:
                    self.persist(_Write(start, change.data[start - change.offset : stop - change.offset]))
                start = stop
        self.unsynced.clear()

    def cut_short(self, rng: Random) -> None:
        """Persists all unsynced changes, but truncates the last write at a random position in its second half."""
        *earlier, last = self.unsynced or (None,)
        for change in earlier:
            self.persist(change)
        if isinstance(last, _Write) and len(last.data) > 1:
            self.persist(_Write(last.offset, last.data[: rng.randrange((len(last.data) + 1) // 2, len(last.data))]))


@dataclass(frozen=True, slots=True)
class _Link:
    path: str
    node: _Contents


@dataclass(frozen=True, slots=True)
class _Rename:
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class _Remove:
    path: str
    node: _Contents


class FaultyFile(File):
    """An open file in FaultyFiles."""

    __slots__ = ("_files", "_life", "_node", "_open")

    def __init__(self, files: FaultyFiles, node: _Contents, path: str) -> None:
        self._files = files
        self._node = node
        self._life = files.life
        self._open = True
        node.handle_count += 1
        self.path = path

    def size(self) -> int:
        return self._alive().size

    def read(self, offset: int, size: int) -> bytes:
        node = self._alive()
        with self._files.lock:
            return node.read(offset, size)

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        node, faults = self._alive(), self._files.faults
        self._files.step(f"write {self.path} at {offset}")
        data = b"".join(pieces)
        with self._files.lock:
            if faults.fail_write is not None:
                data = data[: len(data) // 2]
            self._files.grow(offset + len(data) - node.size)
            node.unsynced.append(_Write(offset, data))
            node.size = max(node.size, offset + len(data))
        if faults.fail_write is not None:
            self._files.fault_counts.failed += 1
            raise OSError(faults.fail_write, os.strerror(faults.fail_write), self.path)

    def sync(self) -> None:
        node, files = self._alive(), self._files
        files.step(f"sync {self.path}")
        files.wait()
        with files.lock:
            if files.faults.fail_sync is not None:
                files.fault_counts.failed += 1
                node.lost += node.unsynced
                node.unsynced.clear()
                raise OSError(files.faults.fail_sync, os.strerror(files.faults.fail_sync), self.path)
            if files.faults.skip_sync:
                files.fault_counts.skipped += 1
                return
            node.sync()
            if node.base is not None and files.sync_below:
                node.base.sync()

    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        self.write(pieces, offset)
        self.sync()

    def allocate(self, size: int) -> None:
        if size > self._alive().size:
            self._resize(size)

    def truncate(self, size: int) -> None:
        self._resize(size)

    def close(self) -> None:
        """Closes the file without syncing it."""
        if self._open and self._life == self._files.life:
            self._open = False
            self._node.handle_count -= 1
            self._files.sweep()

    def _resize(self, size: int) -> None:
        node = self._alive()
        self._files.step(f"resize {self.path} to {size}")
        with self._files.lock:
            self._files.grow(size - node.size)
            node.unsynced.append(_Resize(size))
            node.size = size

    def _alive(self) -> _Contents:
        if self._life != self._files.life:
            raise OSError(EIO, "this file was opened before the simulated crash and can no longer be used", self.path)
        return self._node


class FaultyFiles(Files):
    """A file system whose cache is lost in a crash. Durable data is written to the underlying file system (`files`)."""

    def __init__(
        self, files: Files, faults: Faults | None = None, *, sync_below: bool = True, sleep: Callable[[float], None] = sleep_blocking
    ) -> None:
        self.faults = faults or Faults()
        self.fault_counts = FaultCounts()
        self.lock = RLock()
        self.sync_below = sync_below
        """True if a sync also syncs the underlying file. Tests can turn this off, because the underlying sync matters only in a real power
        failure.
        """
        self.sleep = sleep
        self.life = 1
        self.step_count = 0
        self.crash_at: int | None = None
        """The index of the disk operation that crashes the process, counted from 0. That operation is not executed. None disables the
        crash.
        """
        self.trace: Callable[[str], None] | None = None
        """A callback that receives a description of each disk operation before the operation runs."""
        self._below = files
        self._live: dict[str, _Contents | None] = {}
        self._unsynced: dict[str, list[_Link | _Rename | _Remove]] = {}

    def step(self, what: str) -> None:
        """Counts a disk operation, or raises Crash if the count has reached `crash_at`.

        Every operation that modifies the disk calls this method, so no modification succeeds after the crash.
        """
        if self.trace is not None:
            self.trace(what)
        if self.crash_at is not None and self.step_count >= self.crash_at:
            raise Crash(what)
        self.step_count += 1

    def wait(self) -> None:
        """Applies the configured sync delay and stall."""
        faults = self.faults
        if faults.sync_delay_ms or faults.stall:
            self.fault_counts.slowed += 1
        if faults.sync_delay_ms:
            self.sleep(faults.sync_delay_ms / 1000)
        while self.faults.stall:
            self.sleep(STALL_POLL_S)

    @property
    def unsynced_bytes(self) -> int:
        """The number of bytes that are written but not synced, and that a crash would lose."""
        with self.lock:
            nodes = [node for node in self._live.values() if node is not None]
            return sum(len(change.data) for node in nodes for change in node.unsynced if isinstance(change, _Write))

    def grow(self, size: int) -> None:
        faults = self.faults
        if faults.free_bytes is not None and size > 0:
            if size > faults.free_bytes:
                raise OSError(ENOSPC, os.strerror(ENOSPC))
            faults.free_bytes -= size

    def crash(self, rng: Random | None = None) -> None:
        """Simulates a crash by discarding unsynced data. If `rng` is given, a random part of that data is persisted. The active faults and
        `crash_at` are then reset.
        """
        with self.lock:
            nodes = {id(node): node for node in self._live.values() if node is not None}
            for changes in self._unsynced.values():
                nodes.update({id(change.node): change.node for change in changes if not isinstance(change, _Rename)})
            if rng is not None:
                for node in nodes.values():
                    node.tear(rng)
                for changes in self._unsynced.values():
                    # A journaling file system preserves the order of changes to a directory.
                    for change in changes[: rng.randint(0, len(changes))]:
                        self._persist_name(change)
            for node in nodes.values():
                if node.base is not None:
                    node.base.close()
            self._live.clear()
            self._unsynced.clear()
            self.life += 1
            self.faults = Faults()
            self.crash_at = None

    def cut_short(self, rng: Random) -> None:
        """Persists all unsynced data except for the end of each file's last write. Files whose directory entries have not been synced are
        still lost.

        Call this method immediately before the process exits.
        """
        with self.lock:
            for node in self._live.values():
                if node is not None and node.base is not None:
                    node.cut_short(rng)

    def flip(self, path: str, offset: int, bit: int = 0) -> None:
        """Flips one bit in a durable file, to simulate bit rot."""
        file = self._below.open(path)
        try:
            (byte,) = file.read(offset, 1)
            file.write((bytes((byte ^ (1 << bit),)),), offset)
        finally:
            file.close()

    def open(self, path: str) -> FaultyFile:
        with self.lock:
            if path not in self._live:
                self._live[path] = _Contents(self._below.open(path))
            node = self._live[path]
            if node is None:
                raise FileNotFoundError(ENOENT, os.strerror(ENOENT), path)
            return FaultyFile(self, node, path)

    def create(self, path: str) -> FaultyFile:
        if self.exists(path):
            raise FileExistsError(path)
        self.step(f"create {path}")
        with self.lock:
            node = self._live[path] = _Contents(None)
            self._change(path, _Link(path, node))
            return FaultyFile(self, node, path)

    def exists(self, path: str) -> bool:
        with self.lock:
            return self._live[path] is not None if path in self._live else self._below.exists(path)

    def stamp(self, path: str) -> Stamp | None:
        with self.lock:
            # The underlying file system does not know the names that have not been synced.
            return None if self._unsynced.get(os.path.dirname(path)) else self._below.stamp(path)

    def list(self, directory: str) -> list[str]:
        with self.lock:
            names = set(self._below.list(directory))
            for path, node in self._live.items():
                if os.path.dirname(path) == directory:
                    (names.discard if node is None else names.add)(os.path.basename(path))
            return sorted(names)

    def make_directory(self, path: str) -> None:
        # Directories are created only on the first start. Losing one would be the same as losing an empty disk.
        self._below.make_directory(path)

    def make_private(self, directory: str, names: Collection[str]) -> None:
        self._below.make_private(directory, names)

    def rename(self, old: str, new: str) -> None:
        self.step(f"rename {old} to {new}")
        with self.lock:
            file = self.open(old)
            self._live[new], self._live[old] = file._node, None
            self._change(new, _Rename(old, new))
            file.close()

    def remove(self, path: str) -> None:
        self.step(f"remove {path}")
        with self.lock:
            file = self.open(path)
            self._live[path] = None
            self._change(path, _Remove(path, file._node))
            file.close()

    def move(self, old: str, new: str) -> None:
        self.step(f"move {old} to {new}")
        self._evict(old)
        self._below.move(old, new)

    def remove_tree(self, directory: str) -> None:
        self.step(f"remove {directory}")
        self._evict(directory)
        self._below.remove_tree(directory)

    def _evict(self, root: str) -> None:
        """Drops the cached state of a file or a directory. Changes that were not synced are lost."""
        with self.lock:
            for change in self._unsynced.pop(os.path.dirname(root), ()):
                self._persist_name(change)
            self._live = {path: node for path, node in self._live.items() if not is_within(path, root)}
            self._unsynced = {path: changes for path, changes in self._unsynced.items() if not is_within(path, root)}

    def sync_directory(self, directory: str) -> None:
        self.step(f"sync directory {directory}")
        with self.lock:
            if self.faults.fail_sync is not None:
                raise OSError(self.faults.fail_sync, os.strerror(self.faults.fail_sync), directory)
            if self.faults.skip_sync:
                return
            for change in self._unsynced.pop(directory, ()):
                self._persist_name(change)
            if self.sync_below:
                self._below.sync_directory(directory)
            self.sweep()

    def sync_method(self, directory: str) -> str:
        return "fdatasync below the fault layer"

    def claim(self, path: str) -> Callable[[], None]:
        return self._below.claim(path)

    def sweep(self) -> None:
        """Evicts each cached file that is identical to its underlying file."""
        with self.lock:
            for path, node in list(self._live.items()):
                if not self._unsynced.get(os.path.dirname(path)) and (node is None or node.idle):
                    del self._live[path]
                    if node is not None and node.base is not None:
                        node.base.close()

    def _change(self, path: str, change: _Link | _Rename | _Remove) -> None:
        self._unsynced.setdefault(os.path.dirname(path), []).append(change)

    def _persist_name(self, change: _Link | _Rename | _Remove) -> None:
        if isinstance(change, _Link):
            node = change.node
            node.base = self._below.create(change.path)
            node.base.write((bytes(node.memory),), 0)
            node.memory.clear()
            if self.sync_below:
                node.base.sync()
        elif isinstance(change, _Rename):
            self._below.rename(change.old, change.new)
        else:
            self._below.remove(change.path)
            if change.node.base is not None and not change.node.handle_count:
                change.node.base.close()
