"""The benchmarks for many keys and many groups run at a tiny size, and verify their data."""

import os
import re
import subprocess
import sys
from pathlib import Path

SCRIPTS = Path(__file__).parents[3] / "scripts"


def output_of(module: str, *arguments: str) -> list[str]:
    command = sys.executable, "-m", f"benchmarks.scale.{module}", *arguments
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(SCRIPTS)}, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    return done.stdout.splitlines()


def test_the_keys_benchmark_prints_every_figure_and_finds_every_key_on_the_new_member() -> None:
    *figures, verdict = output_of("keys", "--count", "2500", "--secs", "0.2")
    verified = re.fullmatch(r"verified ([\d,]+) keys on the new member, including [\d,]+ acknowledged writes", verdict)

    assert [
        "generated and restored 2,500 keys",
        "restart of a follower",
        "memory per key",
        "without a snapshot",
        "snapshot on the leader",
        "catch-up of a new member",
        "elections under load",
    ] == [line.partition(":")[0] for line in figures]
    assert verified is not None
    assert 2500 < int(verified[1].replace(",", "")) <= 5000


def test_the_groups_benchmark_prints_every_phase() -> None:
    lines = output_of("groups", "--counts", "5", "--secs", "0.3", "--large-mib", "2")

    assert ["5 groups", "idle", "all groups", "one group"] == [line.partition(":")[0].strip() for line in lines]
    assert all(float(ratio) >= 1 for ratio in re.findall(r"([\d.]+) to the log", "\n".join(lines)))
