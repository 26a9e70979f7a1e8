"""The differences between Linux, macOS and Windows that concern clients and commands. docs/start/platforms.md lists what works where.

Every module that an application can reach imports on all three systems. A feature that a system lacks is refused when it is used, with
`UnsupportedPlatform`. The other differences are in `quorate.clock`, `quorate.forks`, `quorate.cluster.storage.system_calls` and
`quorate.cluster.local.process`.

Every command imports this module first, so slow imports are deferred.
"""

import os
import signal
import stat
import sys
lazy import asyncio
lazy import ctypes
lazy import fcntl
lazy from ctypes import byref, c_size_t, c_uint32, sizeof

lazy import uvloop

from quorate.errors import UnsupportedPlatform

USE_DOCKER = (
    "start a cluster in Docker by running `docker compose up --build --detach` in a checkout of Quorate, and connect to "
    "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 (for commands, with --endpoints or QUORATE_ENDPOINTS)"
)
USE_WSL = "run it in the Windows Subsystem for Linux (WSL)"
SIO_UDP_CONNRESET, SIO_UDP_NETRESET = 0x9800000C, 0x9800000F
"""The Winsock control codes that determine whether a UDP socket reports the ICMP errors "port unreachable" and "time exceeded"."""


def require_unix(feature: str, remedy: str = USE_WSL) -> None:
    """Raises UnsupportedPlatform on a system without Unix processes, signals and file locks."""
    if not hasattr(os, "fork"):
        raise UnsupportedPlatform(f"{feature} needs Linux or macOS; on Windows, {remedy}")


def require_node_support() -> None:
    """Raises UnsupportedPlatform on a system that cannot run a node."""
    require_unix("a node", USE_DOCKER)


def existing_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Returns those of the named signals that this system has. Windows has no SIGHUP, for example."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


def lock_file(fd: int, *, wait: bool, shared: bool = False) -> None:
    """Locks an open file until it is closed. Raises BlockingIOError if the file is already locked and `wait` is false."""
    require_node_support()  # Only nodes and local clusters lock files.
    if sys.platform != "win32":
        fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))


def unlock_file(fd: int) -> None:
    """Releases a file's lock, also for the forked children that have not closed their copy of the descriptor."""
    if sys.platform != "win32":
        fcntl.flock(fd, fcntl.LOCK_UN)


def usable_core_count() -> int:
    """Returns the number of cores that this process may run on. Only Linux reports a restriction to some of the machine's cores."""
    return os.process_cpu_count() or 1


def permissions_of_others(mode: int) -> int:
    """Returns the permission bits of a file mode that apply to all users.

    The result is 0 on Windows, which protects files with access control lists and reports nearly every file as having mode 0666.
    """
    return 0 if sys.platform == "win32" else mode & stat.S_IRWXO


def new_fast_loop() -> asyncio.AbstractEventLoop:
    """Returns a new uvloop event loop. On Windows, for which uvloop does not exist, it returns asyncio's default event loop."""
    if sys.platform == "win32":
        return asyncio.new_event_loop()
    else:
        return uvloop.new_event_loop()


def ignore_undeliverable_datagrams(transport: asyncio.BaseTransport) -> None:
    """Keeps a UDP transport receiving after it has sent a datagram to a closed port.

    Windows reports such a datagram as an error of the next receive call, and asyncio's default event loop then stops reading from the
    socket for good (CPython issue 127057). `socket.ioctl` does not accept the control codes that switch these reports off.
    """
    if sys.platform == "win32":
        control = ctypes.WinDLL("ws2_32").WSAIoctl
        handle, is_reported, returned_bytes = c_size_t(transport.get_extra_info("socket").fileno()), c_uint32(False), c_uint32()
        for code in SIO_UDP_CONNRESET, SIO_UDP_NETRESET:
            control(handle, c_uint32(code), byref(is_reported), sizeof(is_reported), None, 0, byref(returned_bytes), None, None)


def is_own_file(path: os.PathLike[str]) -> bool:
    """Returns True if the file belongs to the user of this process. Windows has no user ids, so there every file does."""
    return sys.platform == "win32" or os.stat(path).st_uid == os.geteuid()
