"""A command that runs only while something is held.

The rule: no process of it runs on when somebody else may be in. It is told to end before the lease can end (SIGTERM), and killed when that
does. A guard process sees to it (command_guard), because this one may be killed or stand still.
"""

import asyncio
import ctypes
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
from quorate.primitives.backends.keys.recipe import KeyHold

PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
TO_END_SHARE = 1 / 4
"""Of the ttl is left when the command is told to end. By then two renewals have failed."""
LOOK_SHARE = 1 / 20
"""Of the ttl passes between two looks at how long the lease lives."""
NEVER_MS = 1 << 38
"""By the boot clock: years. What is much longer is too long for select()."""
PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)


class Ended(NamedTuple):
    code: int
    """As a shell has it: 128 and more is a signal."""
    is_lost: bool
    """It was told to end, or ended when somebody else may have been in."""


class Signals:
    """In its block signals to this process go to the command that runs, with all of its processes. Without one they cancel the task."""

    def __init__(self) -> None:
        self.group = 0
        self.received = 0
        """The one that has cancelled the task."""

    def __enter__(self) -> "Signals":
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        self._handled = [number for number in PASSED_ON if signal.getsignal(number) != signal.SIG_IGN]  # nohup's are ignored below it too
        for number in self._handled:
            self._loop.add_signal_handler(number, self._on_signal, number)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        for number in self._handled:
            self._loop.remove_signal_handler(number)

    def _on_signal(self, number: int) -> None:
        if self.group:
            _signal(self.group, number)
        elif self._task is not None:
            self.received = number
            self._task.cancel()


class Deadlines:
    """When a command has to be told to end, and when it has to be killed, by the boot clock."""

    def __init__(self, hold: KeyHold, ttl: float) -> None:
        self._hold = hold
        self._to_end_ms = round(ttl * 1000 * TO_END_SHARE)
        self._clock = BootClock()
        self._kill_at = 0

    def now(self) -> tuple[int, int]:
        now = self._clock.now_ms()  # before `left_ms`: should this process stand still in between, it is too early and not too late
        if left_ms := self._hold.left_ms:
            self._kill_at = now + left_ms
            term_at = self._kill_at - self._to_end_ms
        else:  # taken away, or over
            term_at, self._kill_at = now, min(self._kill_at, now + self._to_end_ms)
        return term_at, self._kill_at


async def run_held(words: Sequence[str], hold: KeyHold, *, ttl: float, environment: Mapping[str, str], signals: Signals) -> Ended:
    """Run a command until it ends. An OSError if it cannot be started."""
    deadlines = Deadlines(hold, ttl)
    has_terminal = _has_terminal()
    with _guard() as guard:
        assert guard.stdin is not None
        command = _start(words, environment, guard.stdin.fileno(), deadlines.now(), takes_terminal=has_terminal)
        signals.group = command.pid
        ending = asyncio.ensure_future(asyncio.to_thread(command.wait))
        try:
            while not ending.done():
                await asyncio.wait([ending], timeout=ttl * LOOK_SHARE)
                if has_terminal:
                    _wake(command.pid)
                with suppress(BrokenPipeError):  # it has killed the command
                    guard.stdin.write(b"%d %d %d\n" % (command.pid, *deadlines.now()))
        finally:
            signals.group = 0
            if has_terminal:
                _take_terminal()
        is_certain = hold.is_certain
        with suppress(BrokenPipeError):
            guard.stdin.write(b"0 0 0\n")
        said, _ = guard.communicate()
    if said:
        _signal(command.pid, signal.SIGKILL)  # what it has left behind
    code = ending.result()
    return Ended(code if code >= 0 else 128 - code, is_lost=bool(said) or not is_certain)


async def run_bound(words: Sequence[str], *, environment: Mapping[str, str], signals: Signals) -> int:
    """Run a command that ends with this process, and needs no lease; its exit code. An OSError if it cannot be started."""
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
        with suppress(BrokenPipeError):  # somebody has killed it
            guard.stdin.write(b"0 0 0\n")
    return code if code >= 0 else 128 - code


def _signal(group: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def _wake(command: int) -> None:
    """Ctrl-Z has stopped it, and the shell does not know: the terminal would hang."""
    with suppress(ChildProcessError):  # it has ended
        if os.waitid(os.P_PID, command, os.WSTOPPED | os.WNOHANG) is not None:
            _signal(command, signal.SIGCONT)


@contextmanager
def _guard() -> Iterator["subprocess.Popen[bytes]"]:
    program = [sys.executable, "-I", "-S", str(Path(__file__).with_name("command_guard.py"))]
    # In a session of its own, so that what ends this process or its terminal does not end the guard.
    with subprocess.Popen(
        program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0, start_new_session=True
    ) as guard:
        yield guard


def _start(
    words: Sequence[str], environment: Mapping[str, str], guard: int, deadlines: tuple[int, int], *, takes_terminal: bool
) -> "subprocess.Popen[bytes]":
    parent = os.getpid()

    def prepare() -> None:
        os.write(guard, b"%d %d %d\n" % (os.getpid(), *deadlines))  # before it is the command: this process may be killed at any moment
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(128 + signal.SIGKILL)  # it was too late for the signal
        if takes_terminal:
            _take_terminal()

    return subprocess.Popen(words, env=environment, process_group=0, preexec_fn=prepare)


def _has_terminal() -> bool:
    """Whether this process is the one that its terminal talks to."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def _take_terminal() -> None:
    """Only the group in front may read from the terminal, and gets Ctrl-C."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    with suppress(OSError):
        os.tcsetpgrp(0, os.getpgrp())
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
