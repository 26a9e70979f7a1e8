"""The script that demonstrates the election algorithms runs."""

import subprocess
import sys

import pytest

from quorate.testkit.engine_simulator.measuring.agreement import (
    ALGORITHMS,
)
from tests.support.paths import ROOT

SCRIPT = ROOT / "scripts" / "primitives" / "elections.py"


@pytest.mark.full
def test_the_script_shows_elections_with_and_without_a_log() -> None:
    done = subprocess.run([sys.executable, str(SCRIPT)], capture_output=True, text=True, timeout=60, check=False)

    assert 0 == done.returncode, done.stderr
    rows = {line.split()[0]: line for line in done.stdout.splitlines() if line}
    assert all(" and " in rows[name] and rows[name].endswith("accepted") for name in ALGORITHMS)
    assert all(" and " not in rows[name] and "rejected" in rows[name] for name in ("raft", "zab"))
