"""File operations. The storage layer accesses the disk only through `Files`, so that tests can inject faults.

Data becomes durable when `sync` or `write_synced` is called. A file's name becomes durable when `sync_directory` is called on the parent
directory. Paths are absolute, and errors are raised as OSError.
"""

import os
import shutil
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from errno import EINVAL, ENOSYS, EOPNOTSUPP, EROFS
from functools import partial
from pathlib import Path
from typing import NamedTuple

from quorate.cluster.security.file_modes import DIRECTORY_MODE, FILE_MODE, make_private
from quorate.cluster.storage import system_calls
from quorate.platforms import lock_file, unlock_file

Buffer = bytes | bytearray | memoryview

# The maximum number of buffers in one write call (IOV_MAX is 1024 on Linux and macOS). More buffers are joined first.
PIECES_MAX = 512
# The file systems on which pwritev is known to honour RWF_DSYNC. Others, including 9p and some network and FUSE file systems, silently
# ignore it.
DSYNC_FILE_SYSTEMS = frozenset({"btrfs", "ext2", "ext3", "ext4", "tmpfs", "xfs"})


class Stamp(NamedTuple):
    """The attributes that reveal whether a file has been replaced or modified."""

    identity: tuple[int, int]
    """The device and inode numbers."""
    size: int
    modified_ns: int


class File(ABC):
    """An open file. It has no current position, so every read and write specifies an offset."""

    __slots__ = ("path",)

    path: str

    @abstractmethod
    def size(self) -> int: ...

    @abstractmethod
    def read(self, offset: int, size: int) -> bytes:
        """Reads `size` bytes, or fewer at the end of the file."""

    def read_uncached(self, offset: int, size: int) -> bytes:
        """Reads from the disk instead of the page cache, if the system allows it."""
        return self.read(offset, size)

    @abstractmethod
    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        """Writes the buffers consecutively, starting at `offset`. The data is not durable yet."""

    @abstractmethod
    def sync(self) -> None:
        """Makes all earlier writes durable, like fdatasync."""

    @abstractmethod
    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        """Writes the buffers consecutively at `offset`, and makes them durable before returning. Earlier writes are not necessarily made
        durable.
        """

    @abstractmethod
    def allocate(self, size: int) -> None:
        """Extends the file to at least `size` bytes. On Linux this reserves the space, so that a full disk is detected immediately."""

    @abstractmethod
    def truncate(self, size: int) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class Files(ABC):
    """A file system."""

    __slots__ = ()

    @abstractmethod
    def open(self, path: str) -> File:
        """Opens an existing file for reading and writing."""

    @abstractmethod
    def create(self, path: str) -> File:
        """Creates an empty file. Raises OSError if the file already exists."""

    @abstractmethod
    def exists(self, path: str) -> bool: ...

    @abstractmethod
    def stamp(self, path: str) -> Stamp | None:
        """Returns the attributes of the file that the path currently leads to, or None if they are unknown."""

    @abstractmethod
    def list(self, directory: str) -> list[str]:
        """Returns the sorted names in a directory."""

    @abstractmethod
    def make_directory(self, path: str) -> None:
        """Creates a directory unless it already exists."""

    def make_private(self, directory: str, names: Collection[str]) -> None:  # noqa: B027  # A simulated disk has no permissions.
        """Removes the permissions of other users from the entries `names`, and from the directory if it has no other entries."""

    @abstractmethod
    def rename(self, old: str, new: str) -> None:
        """Renames a file atomically, replacing `new` if it exists."""

    @abstractmethod
    def remove(self, path: str) -> None: ...

    @abstractmethod
    def move(self, old: str, new: str) -> None:
        """Atomically and durably moves a file or a directory that is not in use into another directory."""

    @abstractmethod
    def remove_tree(self, directory: str) -> None:
        """Removes a directory and everything in it."""

    @abstractmethod
    def sync_directory(self, directory: str) -> None:
        """Makes all earlier creations, renames and removals in the directory durable."""

    @abstractmethod
    def sync_method(self, directory: str) -> str:
        """Returns a description of how `write_synced` makes data durable in this directory. The description is meant for log messages."""

    @abstractmethod
    def claim(self, path: str) -> Callable[[], None]:
        """Locks a file exclusively, creating the file if necessary, and returns a function that releases the lock.

        The lock is also released when the process exits. If the file is already locked, raises a `BlockingIOError` whose `strerror`
        identifies the process that holds the lock.
        """


def make_directory(files: Files, path: str) -> None:
    """Durably creates a directory and any missing parents. Does nothing if the directory already exists."""
    if not files.exists(path):
        parent = os.path.dirname(path)
        make_directory(files, parent)
        files.make_directory(path)
        files.sync_directory(parent)


def read_file(files: Files, path: str) -> bytes:
    """Reads an entire small file."""
    with closing(files.open(path)) as file:
        return file.read(0, file.size())


def reader_of(file: File) -> Callable[[int], bytes]:
    """Returns a function that reads the next bytes of a file."""
    offset = 0

    def read(size: int) -> bytes:
        nonlocal offset
        offset += size
        return file.read(offset - size, size)

    return read


def replace_file(files: Files, path: str, data: bytes) -> None:
    """Atomically and durably replaces a small file."""
    partial = f"{path}.partial"
    if files.exists(partial):
        files.remove(partial)
    with closing(files.create(partial)) as file:
        file.write((data,), 0)
        file.sync()
    files.rename(partial, path)
    files.sync_directory(os.path.dirname(path))


def _file_system(fd: int) -> str:
    """Returns the Linux file system type of an open file, such as "ext4", or an empty string if it is unknown."""
    try:
        with open(f"/proc/self/fdinfo/{fd}") as lines:
            mount = next(line.split()[1] for line in lines if line.startswith("mnt_id:"))
        with open("/proc/self/mountinfo", errors="surrogateescape") as lines:
            return next(line.partition(" - ")[2].split()[0] for line in lines if line.startswith(f"{mount} "))
    except OSError, StopIteration:
        return ""


def _supports_dsync(file_system: str) -> bool:
    return hasattr(os, "RWF_DSYNC") and file_system in DSYNC_FILE_SYSTEMS


def _lock_or_close(fd: int, path: str, *, shared: bool) -> None:
    try:
        lock_file(fd, wait=False, shared=shared)
    except BlockingIOError as taken:
        holder = os.pread(fd, 32, 0).decode(errors="replace").strip() or "unknown"
        os.close(fd)
        raise BlockingIOError(taken.errno, holder, path) from None


def _release_lock(fd: int, owner_pid: int) -> None:
    """Closes a lock file. Closing alone would leave the lock with a child that has been forked but has not run yet."""
    try:
        if os.getpid() == owner_pid:
            unlock_file(fd)
    finally:
        os.close(fd)


class RealFile(File):
    """A file on the operating system's file system."""

    __slots__ = ("_fd", "_one_call")

    def __init__(self, path: str, fd: int) -> None:
        self.path = path
        self._fd = fd
        self._one_call: bool | None = None
        """True if a single system call can both write and sync. The value is None until the first synced write."""

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def read(self, offset: int, size: int) -> bytes:
        parts: list[bytes] = []
        while size > 0:
            part = os.pread(self._fd, size, offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            size -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def read_uncached(self, offset: int, size: int) -> bytes:
        system_calls.drop_cached(self._fd, offset, size)
        return self.read(offset, size)

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        self._write(pieces, offset, 0)

    def sync(self) -> None:
        system_calls.sync_data(self._fd)

    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        # With one call instead of two, this thread releases and reacquires the GIL only once.
        if self._one_call is None:
            self._one_call = _supports_dsync(_file_system(self._fd))
        if sys.platform == "linux" and self._one_call:
            try:
                self._write(pieces, offset, os.RWF_DSYNC)
                return
            except OSError as problem:
                if problem.errno not in (EINVAL, ENOSYS, EOPNOTSUPP):
                    raise
                self._one_call = False  # The kernel does not support the flag, and nothing was written.
        self._write(pieces, offset, 0)
        system_calls.sync_data(self._fd)

    def allocate(self, size: int) -> None:
        system_calls.allocate(self._fd, size)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _write(self, pieces: Sequence[Buffer], offset: int, flags: int) -> None:
        if len(pieces) > PIECES_MAX:
            pieces = (b"".join(pieces),)
        size = sum(map(len, pieces))
        written = os.pwritev(self._fd, pieces, offset, flags)
        if written == size:
            return
        rest = memoryview(b"".join(pieces))
        while written < size:
            # A short write is not an error. If the disk is full, the next write fails with ENOSPC.
            written += os.pwritev(self._fd, (rest[written:],), offset + written, flags)


class RealFiles(Files):
    """The operating system's file system."""

    __slots__ = ()

    def open(self, path: str) -> RealFile:
        return RealFile(path, os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def create(self, path: str) -> RealFile:
        return RealFile(path, os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE))

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def stamp(self, path: str) -> Stamp:
        found = os.stat(path)
        return Stamp((found.st_dev, found.st_ino), found.st_size, found.st_mtime_ns)

    def list(self, directory: str) -> list[str]:
        return sorted(os.listdir(directory))

    def make_directory(self, path: str) -> None:
        os.makedirs(path, mode=DIRECTORY_MODE, exist_ok=True)

    def make_private(self, directory: str, names: Collection[str]) -> None:
        make_private(Path(directory), names)

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def move(self, old: str, new: str) -> None:
        self.rename(old, new)
        for path in (new, old):
            self.sync_directory(os.path.dirname(path))

    def remove_tree(self, directory: str) -> None:
        shutil.rmtree(directory)

    def sync_directory(self, directory: str) -> None:
        system_calls.sync_directory(directory)

    def sync_method(self, directory: str) -> str:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            file_system = _file_system(fd)
        finally:
            system_calls.close_directory(fd)
        call = "RWF_DSYNC" if _supports_dsync(file_system) else system_calls.sync_data_call()
        return f"{call} on {file_system or 'an unknown file system'}"

    def claim(self, path: str) -> Callable[[], None]:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        _lock_or_close(fd, path, shared=False)
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        return partial(_release_lock, fd, os.getpid())


class ReadOnlyFile(RealFile):
    """A read-only file that silently discards writes."""

    __slots__ = ()

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        pass

    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        pass

    def sync(self) -> None:
        pass

    def truncate(self, size: int) -> None:
        pass


class ReadOnlyFiles(RealFiles):
    """A file system that is never modified. Log recovery can run on it, but any repairs that recovery makes are discarded."""

    __slots__ = ()

    def open(self, path: str) -> ReadOnlyFile:
        return ReadOnlyFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def create(self, path: str) -> RealFile:
        raise OSError(EROFS, "cannot create a file in a directory that was opened read-only", path)

    def make_directory(self, path: str) -> None:
        pass

    def make_private(self, directory: str, names: Collection[str]) -> None:
        pass

    def rename(self, old: str, new: str) -> None:
        pass

    def remove(self, path: str) -> None:
        pass

    def sync_directory(self, directory: str) -> None:
        pass

    def claim(self, path: str) -> Callable[[], None]:
        """Keeps nodes out, but not other readers. It works on a read-only volume."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return lambda: None
        _lock_or_close(fd, path, shared=True)
        return partial(_release_lock, fd, os.getpid())
