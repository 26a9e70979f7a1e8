"""scripts/primitives/fencing.py: only a fencing token protects a resource from a holder that was paused (SIGSTOP) past its TTL."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.full
def test_the_write_of_a_paused_holder_is_refused_only_by_the_fenced_cell() -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "scripts" / "primitives" / "fencing.py")], capture_output=True, text=True, timeout=120
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    rows = [re.split(r" {2,}", line.strip()) for line in done.stdout.splitlines()[1:4]]
    # Tokens are revisions, and the end of the first one's lease takes one too: before the second has joined, or after.
    second, first = map(int, re.findall(r"writes, token (\d+)", done.stdout))
    assert first < second
    expected = [["accepted", "accepted"], [f"rejected: saw token {second}", "accepted"], ["the second's", "the first's"]]
    assert expected == [row[1:] for row in rows]
    assert "The first process: LockLost: " in done.stdout
