"""scripts/primitives/fencing.py: only a fencing token protects a resource from a holder that was paused (SIGSTOP) past its TTL."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.full
def test_the_write_of_a_paused_holder_is_refused_only_if_the_next_holder_has_claimed_its_token() -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "scripts" / "primitives" / "fencing.py")], capture_output=True, text=True, timeout=120
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    rows = [re.split(r" {2,}", line.strip()) for line in done.stdout.partition("UNFENCED")[2].splitlines()[3:6]]
    # Tokens are revisions, and the end of the first one's lease takes one too: before the second has joined, or after.
    first, second = map(int, re.findall(r"writes, token (\d+)", done.stdout))
    assert first < second
    expected = [["accepted", "accepted", f"rejected: saw token {second}"], ["accepted"] * 3, ["1", "1", "0"]]
    assert expected == [row[1:] for row in rows]
    assert "The first process: LockLost: " in done.stdout
