"""Every workload of scripts/bench runs at a tiny size, prints all its figures, verifies its data and cleans up."""

import os
import re
import shlex
from tempfile import TemporaryDirectory

import pytest

from tests.support.bench import bench
from tests.support.etcd.servers import require
from tests.support.paths import ROOT

RATE = r" +[1-9]"
OUTPUTS = {
    "page --sections checkouts,embedded": ["## Embedded node", "uvloop" + RATE, "took", "## Comparing two", "skipped"],
    "requests --state --state-keys 1000 --sustained 1 --baseline .": ["per key", r"State \(baseline", "per key", "Sustained", "lost +0"],
    "idle --counts 1,3 --rounds 1 --secs 1 --against etcd --baseline .": ["groups: 1", "baseline +", "etcd" + RATE, "groups: 3"],
    "keys --count 2500 --secs 0.2": [
        *("generated and restored 2,500 keys", "restart of a follower", "memory per key", "without a snapshot", "snapshot on the leader"),
        *("catch-up of a new member", "elections under load", r"verified (?!2,500)(2,[5-9]\d\d|[34],\d+|5,000) keys on the new member"),
    ],
    "clients --count 20 --secs 0.3 --ttl 6": [
        *("write latency without", "time to connect 20 clients", "leader:", "follower1:", "follower2:", "all clients together"),
        *("write latency with 20 idle clients", "time from kill -9", "leases lost: 0"),
    ],
    "groups --counts 5 --secs 0.3 --large-mib 2": ["5 groups", "idle", "all groups", "of load:" + RATE, "one group", "of load:" + RATE],
    "sagas --count 50 --secs 0.2": ["without runs", "started 50", "with waiting runs", "memory per", "first result", "verified 50 runs"],
    "unfinished --count 50": ["created 50", "memory per", "first new commit", "all finished", "longest pause", "verified 50 transactions"],
    "messages --in-flight 4 --rounds 1": [name + RATE for name in ("writes", "sent", "decided", "alone", "half", "consumed")],
    "outbox --count 60": ["backlog", "sent and published", "p50", "another process", "p99"],
    "threads --rounds 1 --secs 0.1": ["latency", "uvloop" + RATE, "writes", "per thread", "for all", "kazoo" + RATE],
    "local --rounds 1": ["limits", "circuitbreaker", "uhashring"],
    "embedded --rounds 1 --secs 0.5": ["time to open", "idle CPU", "wake-ups", "64 in flight", "asyncio" + RATE, "uvloop" + RATE],
    "backups --keys 1000 --rounds 1": ["a backup costs", "restored 1,000 keys"],
    "security --rounds 1 --count 3": ["256 in flight", "unsecured" + RATE, "connect 3 clients", "longest gap"],
    "starts --rounds 1": ["import asyncio", "quorate get", "GET /ready"],
}
"""The patterns that each command prints, in order. test_bench.py and test_bench_expensive.py check the rows of the other workloads."""


@pytest.mark.exhaustive(keep=1)
@pytest.mark.timeout(360)
@pytest.mark.parametrize("command", OUTPUTS, ids=lambda command: command.split()[0])
def test_a_workload_prints_its_figures(command, monkeypatch):
    if "etcd" in command:
        require("etcd")
    monkeypatch.chdir(ROOT)
    with TemporaryDirectory() as data:
        os.chmod(data, 0o755)  # PostgreSQL runs as another user.
        done = bench(*shlex.split(command), "--data", data, timeout_s=300)
        if "is not installed" in done.stderr:
            pytest.skip(done.stderr)

        assert (0, []) == (done.returncode, os.listdir(data)), done.stdout + done.stderr
    assert re.search(".*".join(OUTPUTS[command]), done.stdout, re.DOTALL), done.stdout
    if command.startswith("clients"):
        assert 20 == sum(map(int, re.findall(r"(\d+) watches", done.stdout)))
