"""The worker processes of `quorate sim` end with the command."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import wait_until

ENDS_S = 60.0
"""Far longer than a shutdown takes."""


def children(pid: int) -> list[int]:
    text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(word) for word in text.split()]


def alive(pid: int) -> bool:
    try:
        return "(zombie)" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


def start_many() -> subprocess.Popen[str]:
    words = [sys.executable, "-m", "quorate.cli.main", "sim", "--seeds", "1000000", "--workers", "2", "--steps", "200"]
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def workers_of(command: subprocess.Popen[str]) -> list[int]:
    """Waits for and returns the child processes: the workers, and a helper process of multiprocessing."""
    wait_until(lambda: len(children(command.pid)) > 1, "workers run")
    return children(command.pid)


def test_ctrl_c_ends_with_what_was_found_so_far_and_leaves_no_process() -> None:
    """The signal may come at any moment, even while workers are starting."""
    with start_many() as command:
        workers = workers_of(command)
        # Like a terminal, send the signal to every process.
        for pid in (*workers, command.pid):
            os.kill(pid, signal.SIGINT)
        out, err = command.communicate(timeout=ENDS_S)

    assert (130, "") == (command.returncode, err)
    assert re.search(r"^raft: [\d,]+ seeds? from 0, then interrupted: all passed; ", out, re.MULTILINE), out
    wait_until(lambda: not any(map(alive, workers)), "no process is left")


def test_workers_exit_when_their_parent_is_killed() -> None:
    with start_many() as command:
        workers = workers_of(command)
        command.kill()

    wait_until(lambda: not any(map(alive, workers)), "no process is left")
