"""Starting, recognising and ending node processes.

A process is identified by its pid *and* its start time, so a pid that the system has reused is never signalled. An attached node ends with
the process that started it: its standard input is a pipe whose other end only that process holds, and the node stops when it reads the end
of the pipe."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from quorate.clock import monotonic, sleep_blocking

THREADS, STARTED = 17, 19
"""Fields of /proc/PID/stat, counted from 0 behind the command's name (man 5 proc: num_threads, starttime)."""
ENVIRONMENT_PREFIX = "QUORATE_"
POLL_S = 0.01
"""Between two checks of a process that is ending: short compared with a stop, long compared with a check."""
LOG_BYTES_MAX = 64 << 20
"""A log file that is larger than this when its node starts is rotated (one old file is kept)."""


class Identity(NamedTuple):
    """Identifies one process, also across reboots."""

    pid: int
    started: str
    """Opaque: changes whenever the pid is given to another process, also over a reboot."""


def identity_of(pid: int) -> Identity | None:
    """The process that has this pid now; None if there is none, or only a zombie."""
    if pid <= 0:
        return None
    try:
        text = Path(f"/proc/{pid}/stat").read_text("utf-8", "replace")
    except OSError:
        return None if Path("/proc/self/stat").exists() else _identity_by_ps(pid)
    # The command's name stands in parentheses and may itself hold spaces and parentheses: count from the last one.
    fields = text.rpartition(")")[2].split()
    # The main thread may have ended while others, which hold sockets and locks, are still ending.
    if fields[0] in "ZX" and int(fields[THREADS]) <= 1:
        return None
    return Identity(pid, f"{_boot_id()}/{fields[STARTED]}")


def process_of(config: Path) -> Identity | None:
    """The running process that was started with this configuration file; on Linux only."""
    wanted = str(config).encode()
    for place in Path("/proc").glob("[0-9]*"):
        try:
            # A node leads its session; a process that reads or edits the file does not.
            if wanted in (place / "cmdline").read_bytes().split(b"\0") and os.getsid(pid := int(place.name)) == pid:
                return identity_of(pid)
        except OSError:
            continue  # it ended
    return None


def _boot_id() -> str:
    # Start times count from the boot: without this a reboot could make a stale record look alive.
    return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()


def _identity_by_ps(pid: int) -> Identity | None:
    """Where there is no /proc (macOS, BSD)."""
    shown = subprocess.run(["ps", "-o", "stat=,lstart=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout.split()
    if not shown or shown[0].startswith("Z"):
        return None
    return Identity(pid, " ".join(shown[1:]))


def is_running(identity: Identity | None) -> bool:
    return identity is not None and identity_of(identity.pid) == identity


def is_paused(identity: Identity) -> bool:
    """Stopped by SIGSTOP."""
    try:
        return Path(f"/proc/{identity.pid}/stat").read_text("utf-8", "replace").rpartition(")")[2].split()[0] == "T"
    except OSError:
        return False


def send(identity: Identity | None, number: signal.Signals) -> bool:
    """Signal exactly that process; False if it is gone."""
    if identity is None or not is_running(identity):
        return False
    try:
        os.kill(identity.pid, number)
    except ProcessLookupError:
        return False
    return True


def wait_gone(identity: Identity, child: "subprocess.Popen[bytes] | None", deadline: float) -> bool:
    """True once the process has ended (and is reaped, if it is our child); False at the deadline of monotonic()."""
    ours = child if child is not None and child.pid == identity.pid else None
    while True:
        if (ours.poll() is not None) if ours is not None else not is_running(identity):
            return True
        if monotonic() >= deadline:
            return False
        sleep_blocking(POLL_S)


def reap(child: "subprocess.Popen[bytes] | None") -> None:
    """Waits for a child that has ended, if there is one, and closes the pipe to it."""
    if child is not None:
        child.wait()
        if child.stdin is not None:
            child.stdin.close()


def leave_to_parent(child: "subprocess.Popen[bytes]") -> None:
    """In a forked child: an attached node ends when no process holds the other end of its standard input, so this one must not."""
    if child.stdin is not None:
        child.stdin.close()
    child.returncode = 0  # only the parent can wait for it, and Popen warns of processes that were not waited for


def node_command(config: Path, *, attached: bool) -> list[str]:
    """The command that runs one node, with this Python interpreter."""
    # Every release has this module, so the node's environment may select another release than that of this process.
    command = [sys.executable, "-m", "quorate.cluster.cli.main", "node", "--config", str(config)]
    return [*command, "--until-stdin-closes"] if attached else command


def spawn(command: list[str], *, log: Path, directory: Path, attached: bool, environment: Mapping[str, str]) -> "subprocess.Popen[bytes]":
    """Start a node in its own session, so that Ctrl-C in a terminal reaches only the process that started it."""
    if log.exists() and log.stat().st_size > LOG_BYTES_MAX:
        log.replace(log.with_name(log.name + ".1"))
    # QUORATE_* variables are meant for the caller: nodes of one cluster must not inherit a name or a data directory.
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
