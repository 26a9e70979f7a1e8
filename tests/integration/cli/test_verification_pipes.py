"""`quorate verify` reports its verdict in the exit code even if its output is closed."""

import os
import shlex
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

HISTORIES = ROOT / "docs/testing/histories"
VALID, INVALID = str(HISTORIES / "register-valid.jsonl"), str(HISTORIES / "register-invalid.jsonl")


def test_the_verdict_reaches_the_exit_code_though_the_disk_is_full() -> None:
    with open("/dev/full", "w") as full:
        ran = subprocess.run([sys.executable, "-m", "quorate.cli.main", "verify", INVALID, "--model", "cas"], stdout=full, stderr=-1)

    assert (1, b"error: cannot write to standard output: No space left on device\n") == (ran.returncode, ran.stderr)


@pytest.mark.full
def test_a_closed_standard_output_is_not_an_error() -> None:
    command = shlex.join([sys.executable, "-m", "quorate.cli.main", "verify", VALID])

    assert 0 == subprocess.run(f"{command} >&-", shell=True).returncode


@pytest.mark.parametrize(("file", "code"), [(VALID, 0), (INVALID, 1)])
def test_a_closed_pipe_does_not_change_the_verdict(file: str, code: int) -> None:
    """The pipe is closed before anything is written to it."""
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as closed:
        command = [sys.executable, "-m", "quorate.cli.main", "verify", file, file]
        done = subprocess.run(command, stdout=closed, stderr=subprocess.PIPE, check=False)

    assert (code, b"") == (done.returncode, done.stderr)
