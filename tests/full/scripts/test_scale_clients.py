"""The benchmark for many connected clients runs at a tiny size, and loses no lease."""

import os
import subprocess
import sys

from tests.support.paths import ROOT


def test_the_clients_benchmark_prints_every_figure_and_loses_no_lease() -> None:
    command = sys.executable, "-m", "benchmarks.scale.clients", "--count", "20", "--secs", "0.3", "--ttl", "6"
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT / "scripts")}, capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stdout + done.stderr
    figures = dict(line.split(": ") for line in done.stdout.splitlines())

    assert [
        "write latency without other clients",
        "time to connect 20 clients",
        "leader",
        "follower1",
        "follower2",
        "all clients together",
        "write latency with 20 idle clients",
        "time from kill -9 of the leader until all clients have written again",
        "leases lost",
    ] == list(figures)
    assert 20 == sum(int(figures[role].split()[-2]) for role in ("leader", "follower1", "follower2"))
    assert "0" == figures["leases lost"]
