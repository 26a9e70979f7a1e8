"""Starts, identifies and stops node processes.

A process is identified by its pid *and* its start time, so a reused pid is never signalled. An attached node exits when its parent process
exits. The node's standard input is a pipe, and only the parent holds the write end. When the parent exits, the node reads EOF and stops.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from quorate.clock import monotonic, sleep_blocking

THREADS, STARTED = 17, 19
"""The positions of num_threads and starttime in /proc/PID/stat, counted from 0 after the command name. See proc(5)."""
ENVIRONMENT_PREFIX = "QUORATE_"
POLL_S = 0.01
"""The interval for polling a process that is exiting. It is much shorter than the time that a node takes to shut down, but much longer than
the time that one check takes.
"""
LOG_BYTES_MAX = 64 << 20
"""The size above which a node's log file is rotated when the node starts. One old file is kept."""


class Identity(NamedTuple):
    """Identifies a process uniquely, even across reboots."""

    pid: int
    started: str
    """An opaque start time. It changes whenever the pid is reused, including after a reboot."""


def identity_of(pid: int) -> Identity | None:
    """Returns the identity of the process with this pid, or None if there is no such process or it is a zombie."""
    if pid <= 0:
        return None
    try:
        text = Path(f"/proc/{pid}/stat").read_text("utf-8", "replace")
    except OSError:
        return None if _has_proc() else _identity_by_ps(pid)
    # The command name is in parentheses and can itself contain spaces and parentheses, so split at the last closing parenthesis.
    fields = text.rpartition(")")[2].split()
    # The main thread may have exited while other threads, which still hold sockets and locks, are shutting down.
    if fields[0] in "ZX" and int(fields[THREADS]) <= 1:
        return None
    return Identity(pid, f"{_boot_id()}/{fields[STARTED]}")


def process_of(config: Path) -> Identity | None:
    """Finds the running process that was started with this configuration file."""
    for pid in _pids_with_argument(str(config)):
        with suppress(OSError):  # The process has exited.
            if os.getsid(pid) == pid:  # A node is a session leader, unlike a process that merely reads or edits the file.
                return identity_of(pid)
    return None


def _pids_with_argument(argument: str) -> Iterator[int]:
    if _has_proc():
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has exited.
                if os.fsencode(argument) in (path / "cmdline").read_bytes().split(b"\0"):
                    yield int(path.name)
    else:
        for line in _ps("-A", "-ww", "-o", "pid=", "-o", "args=").splitlines():
            if f" {argument} " in f"{line} ":
                yield int(line.split()[0])


def _has_proc() -> bool:
    return Path("/proc/self/stat").exists()


def _boot_id() -> str:
    # Start times are relative to boot, so without the boot ID a stale record could match a new process after a reboot.
    return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()


def _ps(*options: str) -> str:
    """Runs `ps`, which is the source of facts about processes on macOS.

    The start time is part of a process's identity, so its text must not depend on the caller's language or time zone. psutil is no
    alternative, because it adjusts start times when the clock is set.
    """
    environment = {"PATH": os.defpath, "TZ": "UTC0", "LC_CTYPE": "UTF-8" if sys.platform == "darwin" else "C.UTF-8"}
    # In its own session, `ps` is not interrupted by Ctrl-C. Its empty output would make a running node look stopped.
    return os.fsdecode(subprocess.run(["ps", *options], env=environment, capture_output=True, check=False, start_new_session=True).stdout)


def _identity_by_ps(pid: int) -> Identity | None:
    shown = _ps("-o", "stat=", "-o", "lstart=", "-p", str(pid)).split()
    if not shown or shown[0].startswith("Z"):
        return None
    return Identity(pid, " ".join(shown[1:]))


def is_running(identity: Identity | None) -> bool:
    return identity is not None and identity_of(identity.pid) == identity


def is_paused(pid: int) -> bool:
    """Returns whether the process is paused by a signal, such as SIGSTOP."""
    if not _has_proc():
        return _ps("-o", "stat=", "-p", str(pid)).strip().startswith("T")
    try:
        return Path(f"/proc/{pid}/stat").read_text("utf-8", "replace").rpartition(")")[2].split()[0] == "T"
    except OSError:
        return False


def send(identity: Identity | None, number: signal.Signals) -> bool:
    """Sends a signal to the identified process, and never to another process that has reused its pid. Returns False if the process has
    exited.
    """
    if identity is None or not is_running(identity):
        return False
    try:
        os.kill(identity.pid, number)
    except ProcessLookupError:
        return False
    return True


def wait_for_exit(identity: Identity, child: subprocess.Popen[bytes] | None, deadline: float) -> bool:
    """Waits for a process to exit, and reaps it if it is a child. Returns False if the `monotonic()` deadline passes first."""
    ours = child if child is not None and child.pid == identity.pid else None
    while True:
        if (ours.poll() is not None) if ours is not None else not is_running(identity):
            return True
        if monotonic() >= deadline:
            return False
        sleep_blocking(POLL_S)


def reap(child: subprocess.Popen[bytes] | None) -> None:
    """Reaps a child process that has exited, if there is one, and closes its standard input."""
    if child is not None:
        child.wait()
        if child.stdin is not None:
            child.stdin.close()


def leave_to_parent(child: subprocess.Popen[bytes]) -> None:
    """Closes a forked child's copy of the node's stdin pipe. An attached node exits only when no process holds that pipe open."""
    if child.stdin is not None:
        child.stdin.close()
    child.returncode = 0  # Only the parent can wait for the process, and Popen warns about processes that were never waited for.


def node_command(config: Path, *, attached: bool) -> list[str]:
    """Returns the command that runs one node with the current Python interpreter."""
    command = [sys.executable, "-m", "quorate.cli.main", "node", "--config", str(config)]
    return [*command, "--until-stdin-closes"] if attached else command


def spawn(command: list[str], *, log: Path, directory: Path, attached: bool, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Starts a node in its own session, so that Ctrl-C in a terminal interrupts the parent process but not the node."""
    if log.exists() and log.stat().st_size > LOG_BYTES_MAX:
        log.replace(log.with_name(log.name + ".1"))
    # QUORATE_* variables are meant for the caller. The nodes must not all inherit the same name or data directory.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
    with log.open("ab") as output:
        return subprocess.Popen(
            command,
            stdin=subprocess.PIPE if attached else subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=directory,
            env={**inherited, **environment},
            start_new_session=True,
        )
