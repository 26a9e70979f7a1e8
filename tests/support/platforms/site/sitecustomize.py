"""Makes this interpreter look like that of macOS or Windows to Quorate's own modules. `tests.support.platforms.imitation` activates it.

The standard library and other packages still see Linux, because they choose their own implementation for each system and need the real
one to run here. /proc and /sys are hidden from all code. Calls that exist only on the imitated system are appended to a file.
"""

import builtins
import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import time
from types import ModuleType, SimpleNamespace

SYSTEM, CALLS = os.environ["IMITATED_SYSTEM"], os.environ["IMITATED_CALLS"]

LINUX_ONLY = {
    "os": "fdatasync posix_fallocate posix_fadvise RWF_DSYNC sched_getaffinity memfd_create eventfd pidfd_open pipe2 waitid O_DIRECT",
    "select": "epoll POLLRDHUP",
    "signal": "pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "TCP_USER_TIMEOUT SO_PEERCRED",
    "time": "CLOCK_BOOTTIME",
}
UNIX_ONLY = {
    "os": "fork register_at_fork getuid geteuid getsid getpgrp killpg nice fchmod pread pwrite pwritev statvfs sysconf getloadavg uname "
    "O_CLOEXEC O_DIRECTORY O_NONBLOCK WNOHANG",
    "select": "poll",
    "signal": "SIGHUP SIGKILL SIGQUIT SIGPIPE SIGSTOP SIGCONT SIGUSR1 SIGUSR2 SIGALRM SIGCHLD SIGTTOU pthread_sigmask pthread_kill sigwait",
    "socket": "AF_UNIX SO_REUSEPORT MSG_DONTWAIT MSG_NOSIGNAL",
    "time": "CLOCK_MONOTONIC clock_gettime clock_gettime_ns",
}
UNIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios", "uvloop")
F_GETPATH, F_FULLFSYNC = 50, 51
MACOS_OPEN_FILES, MACOS_OPEN_FILES_MAX = 256, 10_240

readlink = os.readlink


def record(*words: object) -> None:
    with open(CALLS, "a") as calls:
        calls.write(" ".join(map(str, words)) + "\n")


def is_called_by_quorate() -> bool:
    """Returns True if the caller's caller is code of Quorate."""
    spec = sys._getframe(2).f_globals.get("__spec__")
    return spec is not None and spec.name.partition(".")[0] == "quorate"


def disguise(module: ModuleType, missing: str = "", **replaced: object) -> None:
    """Removes and replaces attributes of a module, as far as Quorate can tell."""
    hidden = {*LINUX_ONLY.get(module.__name__, "").split(), *missing.split()}

    class Disguised(ModuleType):
        def __getattribute__(self, name: str) -> object:
            if (name in hidden or name in replaced) and is_called_by_quorate():
                if name in hidden:
                    raise AttributeError(f"{module.__name__}.{name} does not exist on {SYSTEM}")
                return replaced[name]
            return super().__getattribute__(name)

    module.__class__ = Disguised


def refuse_linux_path(path: object) -> None:
    if isinstance(path, (str, os.PathLike)) and f"{os.fspath(path)}/".startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def hide_linux_paths() -> None:
    def refusing(function):
        return lambda path, *more, **options: refuse_linux_path(path) or function(path, *more, **options)

    os.stat, os.readlink = refusing(os.stat), refusing(os.readlink)
    sys.addaudithook(lambda event, details: refuse_linux_path(details[0]) if event in ("open", "os.listdir", "os.scandir") else None)


def imitate_macos() -> None:
    import ctypes

    def control(fd: int, command: int, argument: bytes = b"") -> object:
        path = readlink(f"/proc/self/fd/{fd}")
        if command == F_GETPATH:
            return os.fsencode(path).ljust(len(argument), b"\0")
        assert command == F_FULLFSYNC, command
        record("F_FULLFSYNC", path)
        return os.fsync(fd)

    def weak_sync(fd: int) -> None:
        record("fsync", readlink(f"/proc/self/fd/{fd}"))

    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]

    def get_limit(kind: int) -> tuple[int, int]:
        limits = resource.getrlimit(kind)
        return (limits[0], resource.RLIM_INFINITY) if kind == resource.RLIMIT_NOFILE else limits

    def set_limit(kind: int, limits: tuple[int, int]) -> None:
        if not 0 <= limits[0] <= MACOS_OPEN_FILES_MAX:
            raise ValueError("current limit exceeds maximum limit")
        record("setrlimit", limits[0])
        resource.setrlimit(kind, (min(limits[0], hard), hard))

    resource.setrlimit(resource.RLIMIT_NOFILE, (MACOS_OPEN_FILES, hard))
    disguise(resource, getrlimit=get_limit, setrlimit=set_limit)
    disguise(fcntl, F_GETPATH=F_GETPATH, F_FULLFSYNC=F_FULLFSYNC, fcntl=control)
    disguise(os, fsync=weak_sync)
    disguise(ctypes, CDLL=lambda name: SimpleNamespace())  # Its C library has neither prctl nor mallopt.
    disguise(socket, "TCP_KEEPIDLE", TCP_KEEPALIVE=socket.TCP_KEEPIDLE)
    disguise(time, CLOCK_MONOTONIC=time.CLOCK_BOOTTIME)  # The monotonic clock of macOS counts the time asleep.
    disguise(select)
    disguise(signal)


def imitate_windows() -> None:
    import ctypes

    real_import = builtins.__import__

    def importing(name, *more, **options):
        if name in UNIX_MODULES and is_called_by_quorate():
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return real_import(name, *more, **options)

    def control(handle, code, value, *more) -> int:
        record("WSAIoctl", hex(code.value), value._obj.value)
        return 0

    def with_windows_mode(function):
        def status(*arguments, **options):
            found = function(*arguments, **options)
            kind, (fields, times) = found.__reduce__()
            return kind((found.st_mode | 0o666, *fields[1:]), times)

        return status

    builtins.__import__ = importing
    os.stat, os.fstat = with_windows_mode(os.stat), with_windows_mode(os.fstat)
    disguise(ctypes, "CDLL", WinDLL=lambda name: SimpleNamespace(WSAIoctl=control))
    for module in os, select, signal, socket, time:
        disguise(module, UNIX_ONLY[module.__name__])
    imitate_proactor_loop()


def imitate_proactor_loop() -> None:
    """Gives asyncio's event loop the restrictions and the coarse clock of the default loop on Windows."""
    from asyncio import SelectorEventLoop

    tick_s = 1 / 64
    connected: dict[int, int] = {}
    """The descriptor with which the loop connected each socket, by the socket's inode. Windows cannot register a second one."""
    start, connect, make_connection = SelectorEventLoop.__init__, SelectorEventLoop.sock_connect, SelectorEventLoop.create_connection

    def refusing(method):
        def call(loop, *arguments, **options):
            # An explicit subclass is a selector loop on Windows too, and can watch sockets.
            is_supported = type(loop) is not SelectorEventLoop and method.__name__ == "add_reader" and hasattr(arguments[0], "recv")
            if is_called_by_quorate() and not is_supported:
                raise NotImplementedError
            return method(loop, *arguments, **options)

        return call

    def initialize(loop, *arguments):
        start(loop, *arguments)
        loop._clock_resolution = tick_s

    def sock_connect(loop, sock, address):
        connected[os.fstat(sock.fileno()).st_ino] = sock.fileno()
        return connect(loop, sock, address)

    def create_connection(loop, *arguments, sock=None, **options):
        if sock is not None and connected.get(os.fstat(sock.fileno()).st_ino, sock.fileno()) != sock.fileno():
            raise OSError(errno.EINVAL, "The parameter is incorrect")
        return make_connection(loop, *arguments, sock=sock, **options)

    for name in "add_reader", "add_writer", "add_signal_handler", "create_unix_connection", "create_unix_server":
        setattr(SelectorEventLoop, name, refusing(getattr(SelectorEventLoop, name)))
    SelectorEventLoop.__init__, SelectorEventLoop.sock_connect = initialize, sock_connect
    SelectorEventLoop.create_connection = create_connection
    SelectorEventLoop.time = lambda loop: time.monotonic() // tick_s * tick_s


hide_linux_paths()
{"darwin": imitate_macos, "win32": imitate_windows}[SYSTEM]()
disguise(sys, platform=SYSTEM)
