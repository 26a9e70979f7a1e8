"""The `python -m` targets of earlier releases, which service units and scripts name, run the current programs."""

import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE_S


@pytest.mark.parametrize(
    ("target", "argument", "exit_code", "words"),
    [
        ("quorate.cluster.cli.main", "--version", 0, "quorate "),
        ("quorate.cluster.cli.main", "--no-such-option", 2, "--no-such-option"),
        ("quorate.cluster.simulation", "--help", 0, "--seeds"),
    ],
)
def test_an_old_target_gets_its_arguments_and_returns_its_exit_code(target: str, argument: str, exit_code: int, words: str) -> None:
    done = subprocess.run([sys.executable, "-W", "error", "-m", target, argument], capture_output=True, text=True, timeout=PATIENCE_S)

    assert exit_code == done.returncode, done.stderr
    assert words in done.stdout + done.stderr
