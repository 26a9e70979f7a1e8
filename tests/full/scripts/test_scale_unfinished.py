"""The benchmark for many unfinished transactions runs at a tiny size, and verifies every transaction."""

import os
import subprocess
import sys
from pathlib import Path

SCRIPTS = Path(__file__).parents[3] / "scripts"


def test_the_benchmark_prints_every_figure_and_loses_no_transaction_in_the_failover() -> None:
    command = sys.executable, "-m", "benchmarks.scale.unfinished", "--count", "50"
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(SCRIPTS)}, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    *figures, verdict = [line for line in done.stdout.splitlines() if not line.startswith("a new transaction failed")]

    assert [
        "created 50 unfinished transactions",
        "memory per transaction",
        "first new commit after kill -9 of the leader",
        "all finished",
        "longest pause between new commits after the failover",
    ] == [line.partition(":")[0] for line in figures]
    assert verdict.startswith("verified 50 transactions")
