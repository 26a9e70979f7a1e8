"""The file system calls that differ between Linux and macOS.

Invariant: when a sync function returns, the data is on permanent storage. On macOS, fsync(2) only hands the data to the drive, which can
lose or reorder it in a power failure, so F_FULLFSYNC is used instead. Sources: fsync(2) and fcntl(2) of both systems.

Windows runs no node, but `quorate backup` writes its file there with `sync_file` and `sync_directory`.
"""

import os
import sys
from contextlib import suppress
from errno import EINVAL, ENOSYS, ENOTSUP, ENOTTY, EOPNOTSUPP

if sys.platform == "darwin":
    import fcntl

NO_FULL_SYNC = (ENOTSUP, EINVAL, ENOTTY)
"""The errors with which the file systems of macOS that lack F_FULLFSYNC, such as SMB and WebDAV, reject it."""
NO_FALLOCATE = (EOPNOTSUPP, EINVAL, ENOSYS)
"""The errors of posix_fallocate(3) on a file system without the call, such as NFS 3, if the C library does not emulate it."""


def sync_file(fd: int) -> None:
    """Makes the data and the metadata of an open file durable."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in NO_FULL_SYNC:
                raise  # A second attempt could succeed although the first one lost data.
            os.fsync(fd)
    else:
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Makes the data of an open file durable, with only the metadata that is needed to read it."""
    if sys.platform == "linux" and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync_file(fd)


def sync_data_call() -> str:
    """Returns the name of the call that `sync_data` makes, for log messages."""
    return "F_FULLFSYNC" if sys.platform == "darwin" else "fdatasync"


def sync_directory(directory: str) -> None:
    """Makes all earlier creations, renames and removals in a directory durable. Windows has no call for this purpose."""
    if sys.platform != "win32":
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_file(fd)
        finally:
            close_directory(fd)


def close_directory(fd: int) -> None:
    """Avoids `os.close`. gevent defers it for a directory, and refuses it if another thread has just closed the same number."""
    os.closerange(fd, fd + 1)


def drop_cached(fd: int, offset: int, size: int) -> None:
    """Advises the system to drop a part of a file from the page cache. macOS has no call for this purpose."""
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)


def allocate(fd: int, size: int) -> None:
    """Extends a file to at least `size` bytes, and reserves the space if the system can.

    macOS and some file systems cannot, so a full disk makes a later write or sync fail there, which is still before any acknowledgement.
    """
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(fd, 0, size)
            return
        except OSError as error:
            if error.errno not in NO_FALLOCATE:
                raise
    if os.fstat(fd).st_size < size:
        os.ftruncate(fd, size)
