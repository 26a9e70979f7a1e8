"""Stores the snapshots of one group.

Each snapshot is written under a temporary name, verified and then renamed.

A snapshot file consists of the state machine's data, the manifest (an encoded `Snapshot`), and a trailer that locates the manifest. A file
loses its `.partial` or `.receiving` suffix only when it is complete and synced. After a crash, the old snapshot therefore still exists, and
the new snapshot is either complete or absent. Data that an earlier transfer left in a `.receiving` file might never have reached the disk,
so that data is rewritten before it is trusted.

An old snapshot is kept until the log has durably recorded that it starts after a newer snapshot.
"""

import os
import re
from collections.abc import Callable, Container, Iterator
from contextlib import closing, suppress
from contextvars import copy_context
from dataclasses import replace
from random import Random, SystemRandom
from struct import Struct
from threading import Event, Thread
from zlib import crc32

from xxhash import xxh3_64

from quorate.cluster.storage.errors import DamagedSnapshot, NewerFormat
from quorate.cluster.storage.files import File, Files, RealFiles, make_directory
from quorate.cluster.storage.verification import STEP_BYTES, Steps
from quorate.cluster.wire.codec import pack_value, unpack_value
from quorate.protocols.core import Configuration, Snapshot

FORMAT = 1
MAGIC = b"QUORSNAP"
# The trailer at the end of a snapshot file: manifest length, manifest CRC, format version and magic bytes.
TRAILER = Struct("<III8s")
# Snapshots are read and verified in chunks of this size. Processing one chunk takes about 0.1 ms.
READ_BYTES = 256 << 10
# While a snapshot is written, it is synced each time this many bytes have been added. This keeps the final sync fast and limits the dirty
# data in the page cache.
SYNC_BYTES = 8 << 20
# The number of snapshots to keep if there is no log to consult. This covers the newest snapshot and older ones that a log might still refer
# to.
KEEP_COUNT = 3
# Ids come from peers and become file names, so they are validated.
ID_PATTERN = re.compile(r"[0-9a-z][0-9a-z-]{0,63}")

SNAPSHOT, PARTIAL, RECEIVING = ".snapshot", ".partial", ".receiving"


def start_thread(work: Callable[[], None]) -> None:
    """Runs slow disk work in a thread, outside the event loop."""
    Thread(target=copy_context().run, args=(work,), name="snapshot-sync", daemon=True).start()


class SnapshotStore:
    """The snapshot files of one group.

    The `marked` callback returns the snapshot after which the durable log starts. That snapshot and all newer snapshots are kept.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        files: Files | None = None,
        marked: Callable[[], Snapshot | None] | None = None,
        in_background: Callable[[Callable[[], None]], None] = start_thread,
        rng: Random | None = None,
    ) -> None:
        self.directory = os.fspath(directory)
        self.files: Files = files or RealFiles()
        self.in_background = in_background
        self.on_damaged: Callable[[Snapshot, Exception], None] = lambda snapshot, error: None
        """Called in the event loop when a snapshot turns out to be damaged while it is being sent."""
        self.damaged_ids: set[str] = set()
        """The snapshots that are being repaired, and must not be sent."""
        self._marked = marked
        self._rng = rng or SystemRandom()
        self._sending: dict[str, File] = {}
        make_directory(self.files, self.directory)
        self._clean()

    def list(self) -> list[Snapshot]:
        """Returns the existing snapshots, oldest first.

        Files with a corrupt manifest or trailer are skipped here. Such damage is reported when `read` is called for the snapshot.
        """
        found: list[Snapshot] = []
        for name in self.files.list(self.directory):
            if not name.endswith(SNAPSHOT):
                continue
            try:
                file = self.files.open(os.path.join(self.directory, name))
            except FileNotFoundError:
                continue  # Another thread has removed the file.
            try:
                found.append(read_manifest(file))
            except DamagedSnapshot:
                continue
            finally:
                file.close()
        return sorted(found, key=lambda snapshot: (snapshot.index, snapshot.term))

    def create(self, index: int, term: int, configuration: Configuration) -> SnapshotWriter:
        """Starts writing a local snapshot of the state at `index`."""
        identity = f"{index:x}-{term:x}-{self._rng.getrandbits(32):08x}"
        return SnapshotWriter(self, Snapshot(identity, index, term, configuration))

    def receive(self, snapshot: Snapshot) -> SnapshotReceiver:
        """Starts receiving a peer's snapshot, or resumes an earlier transfer of the same snapshot."""
        path = self._path(snapshot.id, RECEIVING)
        for name in self.files.list(self.directory):
            if name.endswith(RECEIVING) and name != os.path.basename(path):
                self.remove(os.path.join(self.directory, name))
        return SnapshotReceiver(self, snapshot, path)

    def remove(self, path: str) -> None:
        """Removes an unfinished snapshot outside the event loop, because removing a large file is slow."""

        def work() -> None:
            with suppress(OSError):  # The next start or the next transfer removes any leftovers.
                self.files.remove(path)

        self.in_background(work)

    def read(self, snapshot: Snapshot) -> Iterator[bytes]:
        """Verifies the entire snapshot file, and returns the state machine's data in chunks.

        Raises `DamagedSnapshot` if the file is corrupt or missing. Verifying a large file takes a long time, so this method must not run on
        the event loop's thread.
        """
        path = self._path(snapshot.id, SNAPSHOT)
        try:
            file = self.files.open(path)
        except FileNotFoundError:
            raise DamagedSnapshot(path, "the log depends on this snapshot, but the file is missing") from None
        pieces = _pieces(file, snapshot.size)
        next(pieces)  # From here on, the file is closed with the generator, even if it is never read.
        manifest = read_manifest(file)
        if manifest != snapshot:
            raise DamagedSnapshot(path, f"the manifest describes {manifest}, but the log expects {snapshot}")
        check_contents(file, snapshot)
        return pieces

    def verify(self, snapshot: Snapshot) -> Steps:
        """Reads a snapshot back from the disk in steps."""
        with closing(self.files.open(self.path(snapshot))) as file:
            if read_manifest(file) != snapshot:
                raise DamagedSnapshot(file.path, "the file contains another snapshot")
            checksum = xxh3_64()
            for offset in range(0, snapshot.size, STEP_BYTES):
                size = min(STEP_BYTES, snapshot.size - offset)
                checksum.update(file.read_uncached(offset, size))
                yield size
            check_checksum(file.path, snapshot, checksum.intdigest())

    def path(self, snapshot: Snapshot) -> str:
        return self._path(snapshot.id, SNAPSHOT)

    @property
    def marked_index(self) -> int:
        """The index after which the durable log starts."""
        marked = self._marked() if self._marked is not None else None
        return marked.index if marked is not None else 0

    def is_needed(self, snapshot: Snapshot) -> bool:
        return snapshot.index >= self.marked_index

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        """Reads a chunk of a snapshot for a peer. Only the last chunk can be shorter than `size`.

        The file is kept open, so it stays readable during the transfer even if a newer snapshot replaces it.
        """
        if snapshot.id not in self._sending:
            self._sending[snapshot.id] = self.files.open(self.path(snapshot))
        return self._sending[snapshot.id].read(offset, max(0, min(size, snapshot.size - offset)))

    def close(self, needed_ids: Container[str] = ()) -> None:
        """Closes the files that were being sent, except those that are still needed.

        This happens outside the event loop. If a newer snapshot has replaced the file, closing it frees its blocks, which is slow.
        """
        for id in [id for id in self._sending if id not in needed_ids]:
            self.in_background(self._sending.pop(id).close)

    def install(self, file: File, snapshot: Snapshot) -> None:
        """Turns a complete, verified file into a snapshot. The file is synced and renamed before any older snapshots are pruned."""
        partial = file.path
        manifest = pack_value(snapshot)
        file.truncate(snapshot.size)
        trailer = TRAILER.pack(len(manifest), _manifest_checksum(manifest, FORMAT), FORMAT, MAGIC)
        file.write((manifest, trailer), snapshot.size)
        file.sync()
        file.close()
        self.files.rename(partial, self._path(snapshot.id, SNAPSHOT))
        self.files.sync_directory(self.directory)
        self.prune()

    def prune(self) -> None:
        """Removes the snapshots that the log no longer depends on."""
        snapshots = self.list()
        if self._marked is None:
            useless = snapshots[:-KEEP_COUNT]
        else:
            marked = self._marked()
            useless = [] if marked is None else [each for each in snapshots if each.index < marked.index]
        for snapshot in useless:
            with suppress(FileNotFoundError):  # A local and a received snapshot may finish at the same time in different threads.
                self.files.remove(self._path(snapshot.id, SNAPSHOT))
        if useless:
            # Sync now, because `FaultyFiles` keeps a removed file open until the removal is durable. Otherwise that would not happen until
            # the next snapshot.
            self.files.sync_directory(self.directory)

    def partial_path(self, snapshot: Snapshot) -> str:
        return self._path(snapshot.id, PARTIAL)

    def _path(self, identity: str, suffix: str) -> str:
        if not ID_PATTERN.fullmatch(identity):
            raise DamagedSnapshot(self.directory, f"{identity!r} is not a valid snapshot id")
        return os.path.join(self.directory, identity + suffix)

    def _clean(self) -> None:
        """Removes the unfinished local snapshots that a crash left behind.

        A partly received snapshot is kept, so that its transfer can resume.
        """
        for name in self.files.list(self.directory):
            if name.endswith(PARTIAL):
                self.files.remove(os.path.join(self.directory, name))


class SnapshotWriter:
    """Writes one snapshot to disk. Leaving the `with` block without calling `finish` discards the snapshot.

    If `snapshot` already has a size, the writer replaces its damaged file, and the data must be identical to the original.
    """

    def __init__(self, store: SnapshotStore, snapshot: Snapshot) -> None:
        self._store = store
        self._snapshot = snapshot
        if not store.files.exists(store.directory) and store.files.exists(os.path.dirname(os.path.dirname(store.directory))):
            make_directory(store.files, store.directory)  # The snapshots were deleted, but the data directory still exists.
        self._file = store.files.create(store.partial_path(snapshot))
        self._size = 0
        self._hash = xxh3_64()
        self._early = BackgroundSync(self._file, store.in_background)
        self._finished = False

    def __enter__(self) -> SnapshotWriter:
        return self

    def __exit__(self, *exception: object) -> None:
        if not self._finished:
            self._store.in_background(self._early.close)
            self._store.remove(self._store.partial_path(self._snapshot))

    def write(self, chunk: bytes | bytearray) -> None:
        """Appends a chunk to the snapshot. The chunk is not durable yet."""
        self._file.write((chunk,), self._size)
        self._size += len(chunk)
        self._hash.update(chunk)
        self._early.wrote(len(chunk))

    def finish(self) -> Snapshot:
        """Makes the snapshot durable under its final name. This waits for the disk, so it must not run on the event loop's thread."""
        self._early.finish()
        whole = replace(self._snapshot, size=self._size, checksum=self._hash.intdigest())
        if self._snapshot.size and whole != self._snapshot:
            raise DamagedSnapshot(self._store.path(whole), "the state in memory is encoded differently")
        self._store.install(self._file, whole)
        self._finished = True
        return whole


class SnapshotReceiver:
    """Receives a peer's snapshot. The received data is kept if the transfer is interrupted or the process restarts."""

    def __init__(self, store: SnapshotStore, snapshot: Snapshot, path: str) -> None:
        self.snapshot = snapshot
        self._store = store
        self._path = path
        self._file = store.files.open(path) if store.files.exists(path) else store.files.create(path)
        self._early = BackgroundSync(self._file, store.in_background)
        self.offset = min(self._file.size(), snapshot.size)
        """The number of bytes received, which is the offset of the next chunk."""
        self._found_size = self.offset
        """The number of bytes that an earlier transfer left in the file. These bytes are readable, but might not be durable."""

    def write(self, chunk: bytes) -> None:
        """Writes a chunk at the current `offset`. Raises `ValueError` if the chunk extends beyond the end of the snapshot."""
        if self.offset + len(chunk) > self.snapshot.size:
            raise ValueError(
                f"a chunk of {len(chunk)} bytes at offset {self.offset} extends beyond the end of snapshot {self.snapshot.id}, "
                f"which has {self.snapshot.size} bytes"
            )
        self._file.write((chunk,), self.offset)
        self.offset += len(chunk)
        self._early.wrote(len(chunk))

    def finish(self) -> Snapshot:
        """Verifies the received snapshot and makes it durable.

        If the data does not match the checksum that the sender announced, the file is deleted and `DamagedSnapshot` is raised. This method
        waits for the disk, so it must not run on the event loop's thread.
        """
        assert self.offset == self.snapshot.size, self
        try:
            self._early.finish()
            rewrite_prefix(self._file, self._found_size)
            check_contents(self._file, self.snapshot)
        except DamagedSnapshot:
            self._file.close()
            self._store.files.remove(self._path)
            raise
        self._store.install(self._file, self.snapshot)
        return self.snapshot

    def close(self) -> None:
        """Closes the file. The transfer can be resumed later."""
        self._early.close()


class BackgroundSync:
    """Syncs a growing file periodically in the background, one sync at a time. If any sync fails, the whole file is treated as unusable."""

    def __init__(self, file: File, in_background: Callable[[Callable[[], None]], None]) -> None:
        self._file = file
        self._in_background = in_background
        self._unsynced = 0
        self._idle = Event()
        self._idle.set()
        self._closing = False
        self._problem: OSError | None = None

    def wrote(self, size: int) -> None:
        self._unsynced += size
        if self._unsynced >= SYNC_BYTES and self._idle.is_set():
            self._unsynced = 0
            self._idle.clear()
            self._in_background(self._sync)

    def finish(self) -> None:
        """Waits for the running sync to finish, and raises the error if any earlier sync failed.

        A failure is permanent, because a later successful sync does not make the lost bytes durable.
        """
        self._idle.wait()
        if self._problem is not None:
            raise self._problem

    def close(self) -> None:
        """Closes the file as soon as no sync is running."""
        self._closing = True
        if self._idle.is_set():
            self._file.close()

    def _sync(self) -> None:
        try:
            self._file.sync()
        except OSError as problem:
            self._problem = problem
        finally:
            self._idle.set()
            if self._closing:
                self._file.close()


def _pieces(file: File, size: int) -> Iterator[bytes]:
    try:
        yield b""
        for offset in range(0, size, READ_BYTES):
            yield file.read(offset, min(READ_BYTES, size - offset))
    finally:
        file.close()


def rewrite_prefix(file: File, size: int) -> None:
    """Rewrites the first `size` bytes unchanged, so that the next sync covers them.

    If an earlier sync failed, even in another process, the kernel has marked the unwritten pages clean. Without the rewrite, the next sync
    would skip those pages (see recovery.py).
    """
    for offset in range(0, size, READ_BYTES):
        file.write((file.read(offset, min(READ_BYTES, size - offset)),), offset)
        if offset % SYNC_BYTES == SYNC_BYTES - READ_BYTES:
            file.sync()


def read_manifest(file: File) -> Snapshot:
    """Reads the manifest at the end of a snapshot file."""
    size = file.size()
    end = file.read(max(0, size - TRAILER.size), TRAILER.size)
    if len(end) < TRAILER.size:
        raise DamagedSnapshot(file.path, f"the file has only {size} bytes, which is too short for a snapshot")
    length, checksum, version, magic = TRAILER.unpack(end)
    if magic != MAGIC:
        raise DamagedSnapshot(file.path, "the file does not end with a snapshot trailer")
    start = size - TRAILER.size - length
    manifest = file.read(start, length) if start >= 0 else b""
    if _manifest_checksum(manifest, version) != checksum:
        raise DamagedSnapshot(file.path, "the manifest has an invalid checksum")
    if version > FORMAT:  # The checksum covers the version, so a damaged file is not taken for that of a newer release.
        raise NewerFormat(file.path, version, FORMAT)
    try:
        snapshot = unpack_value(Snapshot, manifest)
    except ValueError as problem:
        raise DamagedSnapshot(file.path, f"the manifest cannot be read: {problem}") from None
    if snapshot.size != start:
        raise DamagedSnapshot(file.path, f"the file contains {start} bytes of data, but the manifest specifies {snapshot.size}")
    return snapshot


def _manifest_checksum(manifest: bytes, version: int) -> int:
    return crc32(manifest, version)


def check_contents(file: File, snapshot: Snapshot) -> None:
    """Reads the entire snapshot, and raises DamagedSnapshot if its checksum does not match."""
    checksum = xxh3_64()
    for offset in range(0, snapshot.size, READ_BYTES):
        checksum.update(file.read(offset, min(READ_BYTES, snapshot.size - offset)))
    check_checksum(file.path, snapshot, checksum.intdigest())


def check_checksum(path: str, snapshot: Snapshot, found: int) -> None:
    if found != snapshot.checksum:
        raise DamagedSnapshot(path, f"the checksum of the data ({snapshot.size} bytes) is {found:x}, expected {snapshot.checksum:x}")
