"""File operations: the storage layer uses the disk only through Files, so that tests can inject faults.

The rule: data is durable after `sync` (or `write_synced`), a name after `sync_directory` of its directory; nothing before.
Paths are absolute. Errors are the system's OSError.
"""

import fcntl
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing
from errno import EINVAL, ENOSYS, EOPNOTSUPP, EROFS

Buffer = bytes | bytearray | memoryview

# One write call takes at most this many pieces (IOV_MAX is 1024 on Linux); more are joined first.
PIECES_MAX = 512
# Where pwritev is known to obey RWF_DSYNC. Others, 9p and some network and FUSE file systems among them, ignore it without an error.
DSYNC_FILE_SYSTEMS = frozenset({"btrfs", "ext2", "ext3", "ext4", "tmpfs", "xfs"})


class File(ABC):
    """An open file. Writes name their offset; there is no position."""

    __slots__ = ("path",)

    path: str

    @abstractmethod
    def size(self) -> int: ...

    @abstractmethod
    def read(self, offset: int, size: int) -> bytes:
        """Up to `size` bytes; fewer only at the end of the file."""

    @abstractmethod
    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        """All the pieces, one after another, from `offset` on. Not durable yet."""

    @abstractmethod
    def sync(self) -> None:
        """fdatasync: everything written before is durable."""

    @abstractmethod
    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        """`write`, durable when it returns. Says nothing about earlier writes."""

    @abstractmethod
    def allocate(self, size: int) -> None:
        """Reserve space up to `size` now, so that a full disk shows now."""

    @abstractmethod
    def truncate(self, size: int) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class Files(ABC):
    """A file system."""

    __slots__ = ()

    @abstractmethod
    def open(self, path: str) -> File:
        """An existing file, for reading and writing."""

    @abstractmethod
    def create(self, path: str) -> File:
        """A new empty file; an existing one of that name is an error."""

    @abstractmethod
    def exists(self, path: str) -> bool: ...

    @abstractmethod
    def list(self, directory: str) -> list[str]:
        """The names in a directory, sorted."""

    @abstractmethod
    def make_directory(self, path: str) -> None:
        """Fine if it exists."""

    @abstractmethod
    def rename(self, old: str, new: str) -> None:
        """Atomic; replaces `new`."""

    @abstractmethod
    def remove(self, path: str) -> None: ...

    @abstractmethod
    def sync_directory(self, directory: str) -> None:
        """Names made, changed and removed before are durable."""

    @abstractmethod
    def sync_method(self, directory: str) -> str:
        """How `write_synced` makes data durable in this directory, in words for the node's log."""

    @abstractmethod
    def claim(self, path: str) -> Callable[[], None]:
        """Have a file, made if absent, for this process alone, until the function given is called or the process ends.
        BlockingIOError, whose strerror names the process that has it."""


def make_directory(files: Files, path: str) -> None:
    """A directory that is durable in its parent, as are those above it that were missing; fine if it exists."""
    if not files.exists(path):
        parent = os.path.dirname(path)
        make_directory(files, parent)
        files.make_directory(path)
        files.sync_directory(parent)


def read_file(files: Files, path: str) -> bytes:
    """A whole small file."""
    with closing(files.open(path)) as file:
        return file.read(0, file.size())


def replace_file(files: Files, path: str, data: bytes) -> None:
    """Put a small file in place, durable as a whole or not at all."""
    partial = f"{path}.partial"
    if files.exists(partial):
        files.remove(partial)
    with closing(files.create(partial)) as file:
        file.write((data,), 0)
        file.sync()
    files.rename(partial, path)
    files.sync_directory(os.path.dirname(path))


def _file_system(fd: int) -> str:
    """The type of the file system that an open file is on, as Linux names it ("ext4"); empty if the system does not say."""
    try:
        with open(f"/proc/self/fdinfo/{fd}") as lines:
            mount = next(line.split()[1] for line in lines if line.startswith("mnt_id:"))
        with open("/proc/self/mountinfo", errors="surrogateescape") as lines:
            return next(line.partition(" - ")[2].split()[0] for line in lines if line.startswith(f"{mount} "))
    except (OSError, StopIteration):
        return ""


def _obeys_dsync(file_system: str) -> bool:
    return hasattr(os, "RWF_DSYNC") and file_system in DSYNC_FILE_SYSTEMS


class RealFile(File):
    """A file of the operating system."""

    __slots__ = ("_fd", "_one_call")

    def __init__(self, path: str, fd: int) -> None:
        self.path = path
        self._fd = fd
        self._one_call: bool | None = None
        """Whether one call can write and sync; None until it matters."""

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

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        self._write(pieces, offset, 0)

    def sync(self) -> None:
        os.fdatasync(self._fd)

    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        # With one call instead of two, this thread releases and retakes the interpreter lock once, not twice.
        if self._one_call is None:
            self._one_call = _obeys_dsync(_file_system(self._fd))
        if self._one_call:
            try:
                self._write(pieces, offset, os.RWF_DSYNC)
                return
            except OSError as problem:
                if problem.errno not in (EINVAL, ENOSYS, EOPNOTSUPP):
                    raise
                self._one_call = False  # a kernel without it: nothing was written
        self._write(pieces, offset, 0)
        os.fdatasync(self._fd)

    def allocate(self, size: int) -> None:
        os.posix_fallocate(self._fd, 0, size)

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
            # A short write is no error yet; a full disk says ENOSPC on the next one.
            written += os.pwritev(self._fd, (rest[written:],), offset + written, flags)


class RealFiles(Files):
    """The operating system's file system."""

    __slots__ = ()

    def open(self, path: str) -> RealFile:
        return RealFile(path, os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def create(self, path: str) -> RealFile:
        return RealFile(path, os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o640))

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def list(self, directory: str) -> list[str]:
        return sorted(os.listdir(directory))

    def make_directory(self, path: str) -> None:
        os.makedirs(path, mode=0o750, exist_ok=True)

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, directory: str) -> None:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def sync_method(self, directory: str) -> str:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            file_system = _file_system(fd)
        finally:
            os.close(fd)
        return f"{'RWF_DSYNC' if _obeys_dsync(file_system) else 'fdatasync'} on {file_system or 'an unknown file system'}"

    def claim(self, path: str) -> Callable[[], None]:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as taken:
            holder = os.pread(fd, 32, 0).decode(errors="replace").strip() or "unknown"
            os.close(fd)
            raise BlockingIOError(taken.errno, holder, path) from None
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        return lambda: os.close(fd)


class UnchangedFile(RealFile):
    """A file that is only read: what is written to it is dropped."""

    __slots__ = ()

    def write(self, pieces: Sequence[Buffer], offset: int) -> None:
        pass

    def write_synced(self, pieces: Sequence[Buffer], offset: int) -> None:
        pass

    def sync(self) -> None:
        pass

    def truncate(self, size: int) -> None:
        pass


class UnchangedFiles(RealFiles):
    """The files of a disk that must stay as it is: recovery reads them, and its repairs are dropped."""

    __slots__ = ()

    def open(self, path: str) -> UnchangedFile:
        return UnchangedFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def create(self, path: str) -> RealFile:
        raise OSError(EROFS, "nothing is made in a directory that is only read", path)

    def make_directory(self, path: str) -> None:
        pass

    def rename(self, old: str, new: str) -> None:
        pass

    def remove(self, path: str) -> None:
        pass

    def sync_directory(self, directory: str) -> None:
        pass
