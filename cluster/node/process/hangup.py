"""Handles SIGHUP, which logrotate and `systemctl reload` send. On SIGHUP, a server keeps running and reopens its log file.

Log messages, audit records and tracebacks all go to standard error, so standard error is the file descriptor that is reopened. Only
Quorate's own processes use this module. An embedded node leaves signal handling to the host program.
"""

import os
import signal
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
lazy import fcntl

STANDARD_OUTPUT, STANDARD_ERROR = 1, 2
MACOS_PATH_BYTES_MAX = 1024
"""The size of the buffer that F_GETPATH fills (MAXPATHLEN)."""
LOG_MODE = 0o640
"""The permissions of a new log file. Audit records contain user names and keys, so the file is not world-readable."""

_log_path: str | None = None
"""The path of the file that receives standard error. The path is determined once, so it does not change when log rotation renames the file.

The value is an empty string if standard error is not a file, and None if the path has not been determined yet.
"""


def block_signal() -> None:
    """Blocks SIGHUP, so that the signal stays pending until a thread waits for it.

    New threads and child processes inherit the signal mask, so SIGHUP cannot kill them either.
    """
    if hasattr(signal, "pthread_sigmask"):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
        _remember_log_path()


def log_to(path: os.PathLike[str]) -> None:
    """Redirects standard error to the file at `path`. Later calls to `reopen_log` reopen this file.

    Raises `OSError` if the file cannot be opened.
    """
    global _log_path
    _redirect(os.path.abspath(path), [STANDARD_ERROR])
    _log_path = os.path.abspath(path)


def reopen_log() -> str:
    """Reopens the log file by its path, and returns a description of the outcome. On failure, the old file stays in use."""
    if not _log_path:
        return "not a file"
    descriptors = [STANDARD_ERROR]
    with suppress(OSError):
        if os.path.sameopenfile(STANDARD_OUTPUT, STANDARD_ERROR):
            descriptors.append(STANDARD_OUTPUT)
    with suppress(OSError):
        # A supervisor may have opened a file that this process has no permission to open.
        if os.path.samestat(os.stat(_log_path), os.fstat(STANDARD_ERROR)):
            return f"still {_log_path}"
    try:
        _redirect(_log_path, descriptors)
    except OSError as error:
        return f"cannot reopen {_log_path} ({error.strerror}); the old file stays in use"
    return f"reopened {_log_path}"


@contextmanager
def surviving_hangup() -> Iterator[None]:
    """Installs a SIGHUP handler that reopens the log file, for the duration of the `with` block.

    This is meant for servers other than nodes. No handler is installed if the server logs to a terminal, so such a server still exits when
    the terminal closes. Windows has no SIGHUP.
    """
    if not hasattr(signal, "SIGHUP") or os.isatty(STANDARD_ERROR) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def reopen(number: int, frame: object) -> None:
        line = f"SIGHUP received; log: {reopen_log()}\n"
        with suppress(OSError):
            os.write(STANDARD_ERROR, os.fsencode(line))

    _remember_log_path()
    before = signal.signal(signal.SIGHUP, reopen)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


def _remember_log_path() -> None:
    global _log_path
    if _log_path is None:
        _log_path = ""
        with suppress(OSError):
            found = os.fstat(STANDARD_ERROR)
            if stat.S_ISREG(found.st_mode) and found.st_nlink:
                _log_path = _path_of(STANDARD_ERROR)


def _path_of(descriptor: int) -> str:
    if sys.platform == "darwin":
        return os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(MACOS_PATH_BYTES_MAX)).partition(b"\0")[0])
    else:
        return os.readlink(f"/proc/self/fd/{descriptor}")


def _redirect(path: str, descriptors: list[int]) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, LOG_MODE), "ab") as file:
        for descriptor in descriptors:
            os.dup2(file.fileno(), descriptor)
