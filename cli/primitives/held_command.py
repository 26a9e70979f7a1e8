"""Runs a command only while a lock is held.

Invariant: all of the command's processes have exited before another client can acquire the lock, except those that it leaves in the
background when it ends by itself. The command gets SIGTERM shortly before the lock's lease would expire, and SIGKILL when the lease
expires. A separate guard process (command_guard.py) sends the signals, because this process might be killed or paused.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from quorate.clock import BootClock
from quorate.cluster.local.process import is_paused
from quorate.primitives.backends.interface import LockHandle

FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
GRACE_SHARE = 1 / 4
"""The command gets SIGTERM when only this fraction of the lease's TTL remains. By that time, two attempts to renew the lease
have failed.
"""
CHECK_SHARE = 1 / 20
"""The interval between two checks of the lease's remaining time, as a fraction of the TTL."""
POLL_S = 0.02
"""The interval at which an interrupted command's remaining processes are polled. Only their parent could wait for them."""
NEVER_MS = 1 << 62
"""A deadline that is never reached, in milliseconds since boot."""
PR_SET_PDEATHSIG = 1
_prctl = None
with suppress(ImportError, AttributeError):  # Python can be built without ctypes, and only Linux has prctl.
    import ctypes

    _prctl = ctypes.CDLL(None).prctl


class CommandResult(NamedTuple):
    code: int
    """The exit code as a shell reports it. A code of 128 or more indicates a signal."""
    is_lost: bool
    """True if the guard process sent a signal to the command, or if the lock may have been lost before the command exited."""


class SignalForwarder:
    """A context manager that forwards signals to the running command's process group.

    While no command is running, a signal cancels the asyncio task that entered the context.
    """

    def __init__(self) -> None:
        self.group = 0
        self.is_stopping = False
        """True once a signal that asks the command to exit has been forwarded."""
        self.received = 0
        """The number of the signal that cancelled the task, or 0."""

    def __enter__(self) -> SignalForwarder:
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        # Do not install handlers for ignored signals (as under nohup), so that the command ignores them too.
        self._handled = [number for number in FORWARDED_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]
        for number in self._handled:
            self._loop.add_signal_handler(number, self._on_signal, number)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        for number in self._handled:
            self._loop.remove_signal_handler(number)

    def _on_signal(self, number: int) -> None:
        if self.group:
            self.is_stopping |= number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)
            _signal(self.group, number)
        elif self._task is not None:
            self.received = number
            self._task.cancel()


class Deadlines:
    """Computes the times at which a command must get SIGTERM and SIGKILL, in milliseconds since boot."""

    def __init__(self, hold: LockHandle, ttl: float) -> None:
        self._hold = hold
        self._grace_ms = round(ttl * 1000 * GRACE_SHARE)
        self._clock = BootClock()
        self._kill_at = 0

    def now(self) -> tuple[int, int]:
        # The clock is read before `_left_ms`, so that a pause between the two makes the deadline early rather than late.
        now = self._clock.now_ms()
        if left_ms := self._hold._left_ms:
            self._kill_at = now + left_ms
            term_at = self._kill_at - self._grace_ms
        else:  # The lock was force-released or has expired.
            term_at, self._kill_at = now, min(self._kill_at, now + self._grace_ms)
        return term_at, self._kill_at


async def run_held(
    words: Sequence[str], hold: LockHandle, *, ttl: float, environment: Mapping[str, str], signals: SignalForwarder
) -> CommandResult:
    """Runs a command until it exits or the lock is lost. Raises OSError if the command cannot be started."""
    deadlines = Deadlines(hold, ttl)
    has_terminal = _has_terminal()
    with _guard() as guard:
        assert guard.stdin is not None
        command = _start(words, environment, guard.stdin.fileno(), deadlines.now(), takes_terminal=has_terminal)
        signals.group = command.pid
        ending = asyncio.ensure_future(_wait_for_group(command, hold, ttl, signals))
        try:
            while not ending.done():
                await asyncio.wait([ending], timeout=ttl * CHECK_SHARE)
                if has_terminal:
                    _resume_if_stopped(command.pid)
                with suppress(BrokenPipeError):  # The guard has killed the command and exited.
                    guard.stdin.write(b"%d %d %d\n" % (command.pid, *deadlines.now()))
        finally:
            signals.group = 0
            if has_terminal:
                _take_terminal()
        is_valid = hold.is_valid
        with suppress(BrokenPipeError):
            guard.stdin.write(b"0 0 0\n")
        sent_signals, _ = guard.communicate()
    if sent_signals:
        _signal(command.pid, signal.SIGKILL)  # Kill any child processes that the command has left behind.
    code = ending.result()
    return CommandResult(code if code >= 0 else 128 - code, is_lost=bool(sent_signals) or not is_valid)


async def _wait_for_group(command: subprocess.Popen[bytes], hold: LockHandle, ttl: float, signals: SignalForwarder) -> int:
    """Returns the command's exit status. An interrupted shell exits before its children, which get one TTL to exit and are then killed."""
    code = await asyncio.to_thread(command.wait)
    if signals.is_stopping or code < 0 or code - 128 in (signal.SIGINT, signal.SIGTERM):
        with suppress(ProcessLookupError, PermissionError, TimeoutError):
            async with asyncio.timeout(ttl):
                while hold.is_valid:
                    os.killpg(command.pid, 0)
                    await asyncio.sleep(POLL_S)
        _signal(command.pid, signal.SIGKILL)
    return code


async def run_bound(words: Sequence[str], *, environment: Mapping[str, str], signals: SignalForwarder) -> int:
    """Runs a command without a lock, and ensures that the command is killed if this process dies.

    Returns the command's exit code. Raises `OSError` if the command cannot be started.
    """
    has_terminal = _has_terminal()
    with _guard() as guard:
        assert guard.stdin is not None
        command = _start(words, environment, guard.stdin.fileno(), (NEVER_MS, NEVER_MS), takes_terminal=has_terminal)
        signals.group = command.pid
        try:
            code = await asyncio.to_thread(command.wait)
        finally:
            signals.group = 0
            if has_terminal:
                _take_terminal()
        with suppress(BrokenPipeError):  # The guard has been killed.
            guard.stdin.write(b"0 0 0\n")
    return code if code >= 0 else 128 - code


def _signal(group: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def _resume_if_stopped(command: int) -> None:
    """Resumes a command that was suspended with Ctrl-Z.

    The shell is not notified of the suspension, so it does not regain control of the terminal. If the command stayed suspended, the
    terminal would hang.
    """
    if is_paused(command):
        _signal(command, signal.SIGCONT)


@contextmanager
def _guard() -> Iterator[subprocess.Popen[bytes]]:
    program = [sys.executable, "-I", "-S", str(Path(__file__).with_name("command_guard.py"))]
    # The guard runs in its own session, so that it survives signals to this process and the loss of the terminal.
    with subprocess.Popen(
        program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0, start_new_session=True
    ) as guard:
        yield guard


def _start(
    words: Sequence[str], environment: Mapping[str, str], guard: int, deadlines: tuple[int, int], *, takes_terminal: bool
) -> subprocess.Popen[bytes]:
    parent = os.getpid()

    def prepare() -> None:
        # The guard is notified before the exec, because the parent may be killed at any moment.
        os.write(guard, b"%d %d %d\n" % (os.getpid(), *deadlines))
        if _prctl is not None:  # Otherwise, only the guard kills the command when this process dies.
            _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(128 + signal.SIGKILL)  # The parent died before the death signal was set up.
        if takes_terminal:
            _take_terminal()

    return subprocess.Popen(words, env=environment, process_group=0, preexec_fn=prepare)


def _has_terminal() -> bool:
    """Returns True if this process is in the foreground process group of its terminal."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def _take_terminal() -> None:
    """Moves this process group to the foreground, so that it can read from the terminal and receive Ctrl-C."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    with suppress(OSError):
        os.tcsetpgrp(0, os.getpgrp())
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
