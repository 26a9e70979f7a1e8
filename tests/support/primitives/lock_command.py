"""Runs `quorate lock` and `quorate elect` with a shell script as the holder."""

from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

import pytest

from tests.support.cluster.processes import STEADY, running_cluster
from tests.support.terminal import RUN_S, Terminal
from tests.support.waiting import TimedOut

FOREVER = "echo in $QUORATE_FENCE; sleep 600 & echo $!; wait"
"""The work runs in a child of the command, which must be terminated too."""
NOT_HELD = 125
"""The exit code of `quorate lock` when it cannot acquire or keep the lock."""


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Terminal]:
    with running_cluster(tmp_path / "cluster", settings=STEADY) as cluster:
        yield Terminal(cluster.directory.path)


class Holder:
    """A command that runs in the background until the test ends."""

    def __init__(self, shell: Terminal, *words: str, script: str = FOREVER) -> None:
        self.process = shell.begin(*words, "--", "sh", "-c", script)

    @cached_property
    def fence(self) -> int:
        """Waits until the command holds the lock, and returns its fencing token."""
        return int(self._read_line().split()[1])

    @cached_property
    def child(self) -> int:
        assert self.fence
        return int(self._read_line())

    def _read_line(self) -> str:
        assert self.process.stdout is not None
        if line := self.process.stdout.readline():
            return line
        code, output = self.end()
        assert NOT_HELD == code, output
        raise TimedOut(f"the lock was lost, or the cluster did not answer, before the command had started: {output}")

    def end(self) -> tuple[int, str]:
        """Returns the command's exit code and error output."""
        _, output = self.process.communicate(timeout=RUN_S)
        return self.process.returncode, output


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
