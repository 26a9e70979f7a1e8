"""Runs `quorate lock` and `quorate elect` with a shell script as the holder."""

from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

import pytest

from tests.support.terminal import RUN_S, Terminal

FOREVER = "echo in $QUORATE_FENCE; sleep 600 & echo $!; wait"
"""What runs is a child of the command: it has to end too."""


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path_factory.mktemp("locks") / "cluster")
    try:
        up = terminal.up()
        assert 0 == up.code, up
        yield terminal
    finally:
        terminal.clean_up()


class Holder:
    """A command that runs in the background until the test is over."""

    def __init__(self, shell: Terminal, *words: str, script: str = FOREVER) -> None:
        self.process = shell.begin(*words, "--", "sh", "-c", script)

    @cached_property
    def fence(self) -> int:
        """Once it is in."""
        assert self.process.stdout is not None
        return int(self.process.stdout.readline().split()[1])

    @cached_property
    def child(self) -> int:
        assert self.fence and self.process.stdout is not None
        return int(self.process.stdout.readline())

    def end(self) -> tuple[int, str]:
        """Its exit code, and what it said of errors."""
        _, said = self.process.communicate(timeout=RUN_S)
        return self.process.returncode, said


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
