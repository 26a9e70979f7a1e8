"""A short run of the endurance script, which normally observes real processes for minutes."""

import subprocess
import sys

from tests.support.paths import ROOT


def test_only_the_killed_process_is_declared_dead() -> None:
    script = ROOT / "scripts" / "primitives" / "gossip_endurance.py"
    command = [sys.executable, str(script), "--processes", "4", "--minutes", "0.01"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=150)

    assert 0 == done.returncode, done.stdout + done.stderr
    assert "wrongly declared dead: none" in done.stdout
    assert "m03 was killed: 3 of 3 other processes detected it" in done.stdout
