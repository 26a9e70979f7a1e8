"""Benchmarks that need a large data set or a long run.

They measure memory per key, restart time, latency during snapshots, and the number of elections under load.
"""

import json
import signal
import subprocess
import time
from dataclasses import replace
from statistics import median

from benchmarks.cluster import MEMBERS, Durations, Row, System, cell, fill
from benchmarks.processes import BenchError, resident_bytes
from benchmarks.quorate_cluster import Quorate
from benchmarks.rounds import progress

LOAD_TIMEOUT_S = 900.0
STOP_TIMEOUT_S = 60.0
RESTART_TIMEOUT_S = 300.0
SNAPSHOT_TIMEOUT_S = 400.0
IN_FLIGHT_DURING_SNAPSHOT = 16
SUSTAINED_IN_FLIGHT = 256
SUSTAINED_CELL_S = 20.0  # Short enough for the client's per-request records to fit in memory.


def measure_state(system: System, cluster: Quorate, keys: int) -> Row:
    """Measures the memory per small key, the maximum latency during a snapshot, and the time to restart a member."""
    fill(system)
    before = [resident_bytes(member.pid) for member in cluster.members]
    progress(f"writing {keys:,} small keys")
    begun = time.monotonic()
    response = json.loads(list(system.client.request("grow", keys, timeout_s=LOAD_TIMEOUT_S))[-1])
    row: Row = {"system": system.name, "op": "state", "keys": keys, "load_s": round(time.monotonic() - begun, 1)}
    raw: float = response["raw_bytes"] / keys
    grown = [(resident_bytes(member.pid) - was) / keys for member, was in zip(cluster.members, before, strict=True)]
    row |= {"raw_bytes_per_key": raw, "memory_bytes_per_key": {role: round(grown[n]) for role, n in cluster.roles().items()}}
    row["memory_over_raw"] = round(median(grown) / raw, 2)
    progress("taking snapshots under load")
    measured = json.loads(list(system.client.request("snapshot", IN_FLIGHT_DURING_SNAPSHOT, timeout_s=SNAPSHOT_TIMEOUT_S))[-1])
    row |= measured | {"snapshot_stall_ms": max(measured["longest_during_snapshot_ms"].values())}
    follower = cluster.roles()["follower1"]
    for name, end in (("restart_after_stop_s", signal.SIGTERM), ("restart_after_kill_s", signal.SIGKILL)):
        progress(f"restarting a member after {end.name}")
        row[name] = _restart(cluster, follower, end)
    return row


def _restart(cluster: Quorate, number: int, end: signal.Signals) -> float:
    """Restarts a member and returns the seconds from the start of its process until it reports that it is ready."""
    member = cluster.members[number]
    member.send_signal(end)
    try:
        member.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise BenchError(f"member {number} did not exit within {STOP_TIMEOUT_S:.0f} s after it was sent {end.name}") from None
    cluster.children.end(member)
    begun = time.monotonic()
    cluster.members[number] = cluster.start_member(number, restart=True)
    while not cluster.ready(number):
        if cluster.members[number].poll() is not None or time.monotonic() - begun > RESTART_TIMEOUT_S:
            raise BenchError(f"member {number} had not become ready {time.monotonic() - begun:.0f} s after it was restarted")
        time.sleep(0.02)
    return round(time.monotonic() - begun, 2)


def sustain(system: System, cluster: Quorate, seconds: float, durations: Durations) -> Row:
    """Applies full write load for the given number of seconds, and counts elections. No faults are injected, so every new term indicates a
    spurious election.
    """
    fill(system)
    before = cluster.terms()
    deadline = time.monotonic() + seconds
    cells: list[Row] = []
    while time.monotonic() < deadline:
        length = max(1.0, min(SUSTAINED_CELL_S, deadline - time.monotonic()))
        cells.append(cell(system, "write", SUSTAINED_IN_FLIGHT, replace(durations, warm=0.0, measured=length)))
        elections = max(cluster.terms()) - max(before)
        progress(f"{deadline - time.monotonic():.0f} s left, {cells[-1]['ops_per_s']} writes/s, elections {elections:.0f}")
    verified = json.loads(list(system.client.request("verify", timeout_s=LOAD_TIMEOUT_S))[-1])
    return {
        "system": system.name,
        "op": "soak",
        "seconds": seconds,
        "elections": max(cluster.terms()) - max(before),
        "ops_per_s": median(float(str(each["ops_per_s"])) for each in cells),
        "p99_ms": median(float(str(each["p99_ms"])) for each in cells),
        "max_ms": max(float(str(each["max_ms"])) for each in cells),
        "errors": sum(int(str(each["errors"])) for each in cells),
        "lost": verified["lost"],
        "resident_mib": [resident_bytes(cluster.members[n].pid) >> 20 for n in range(MEMBERS)],
    }
