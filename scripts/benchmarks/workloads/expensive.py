"""Measures the latency of a light client beside each expensive load.

Every measurement has a new cluster, so that no load inherits the data, the backlog or the longest step of another.
"""

import json
import shutil
import sys
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from benchmarks import peers
from benchmarks.checkouts import ROOT
from benchmarks.cluster import MEMBERS, Row, samples
from benchmarks.expensive.loads import LOADS
from benchmarks.expensive.ports import DONE, TIMEOUT_S
from benchmarks.peers.etcd import Etcd
from benchmarks.processes import BenchError, LoadGenerator, peak_resident_bytes
from benchmarks.quorate_cluster import BASELINE, ETCD_API, Quorate, QuorateAsEtcd
from benchmarks.rounds import progress
from benchmarks.run import Run
from quorate.quantiles import quantile

ETCD_FLAGS = ("--max-txn-ops", "1024", "--quota-backend-bytes", str(8 << 30))
"""The limits that etcd needs to accept the same requests."""
IDLE_S, IDLE_S_MIN = 8.0, 0.5
"""How long a system is measured without a load: on all of its clusters together, and at least on each."""
QUICK_SCALE = 0.05
KINDS = ("read", "write")
COLUMNS = "Load", "System", "Read p99", "Write p99", "Slowest", "Longest step", "Elections", "Memory", "Load's time", "Failed (light, load)"

Measured = Quorate | QuorateAsEtcd | Etcd


def measure(run: Run) -> None:
    options, data, children, emit = run.options, run.data, run.children, run.emit
    loads = options.loads or list(LOADS)
    if unknown := set(loads) - set(LOADS):
        raise BenchError(f"--loads must be among {', '.join(LOADS)}, got {min(unknown)!r}")
    systems: dict[str, tuple[str, Callable[[Path], Measured]]] = {
        "quorate": ("native", lambda folder: Quorate(children, folder)),
        ETCD_API: ("grpc", lambda folder: QuorateAsEtcd(children, folder)),
    }
    if options.baseline:
        systems[BASELINE] = "native", lambda folder: Quorate(children, folder, root=options.baseline)
    if options.against:
        peers.check_server("etcd")
        systems["etcd"] = "grpc", lambda folder: Etcd(children, folder, ETCD_FLAGS)
    idle_s = min(options.durations.measured, max(IDLE_S_MIN, IDLE_S / len(loads)))
    idle_ms: dict[str, dict[str, list[float]]] = {system: {kind: [] for kind in KINDS} for system in systems}
    rows: list[Row] = []
    for load in loads:
        for system, (port, make) in systems.items():
            if port not in LOADS[load].ports:
                continue
            progress(f"{load} on {system}")
            cluster, row = make(data / system), {"system": system, "op": load}
            try:
                row |= _measure(cluster, port, load, options, idle_s, idle_ms[system])
            except (BenchError, OSError) as error:
                row["error"] = str(error)
                progress("\n".join([str(error), *cluster.log.read_text(errors="replace").splitlines()[-5:]]))
            finally:
                children.end_all()
                shutil.rmtree(cluster.data)
            rows.append(row)
            emit(row)
    idle = {system: {"system": system, "op": "idle", **_summary(each)} for system, each in idle_ms.items() if each["read"]}
    for row in idle.values():
        emit(row)
    for cells in (COLUMNS, ["---"] * 2 + ["---:"] * (len(COLUMNS) - 2), *(_cells(row, idle) for row in [*idle.values(), *rows])):
        print("|", " | ".join([*cells, *[""] * (len(COLUMNS) - len(cells))]), "|")
    if any("error" in row for row in rows):
        raise BenchError("some measurements could not be completed; see the table")


def _measure(cluster: Measured, port: str, load: str, options: Namespace, idle_s: float, idle_ms: dict[str, list[float]]) -> Row:
    def ask(client: LoadGenerator, *words: object) -> dict:
        return json.loads(next(client.request(*words, timeout_s=options.durations.measured + 2 * TIMEOUT_S)))

    command, environment = (sys.executable, "-m", "benchmarks.expensive.clients"), {"PYTHONPATH": f"{ROOT / 'scripts'}:{ROOT}"}
    light, heavy = (
        LoadGenerator(cluster.children.spawn(command, cluster.log, piped=True, env=environment), name, cluster.log)
        for name in ("the light client", "the load")
    )
    cluster.start()
    for client in (light, heavy):
        ask(client, "connect", port, cluster.endpoints[cluster.wait_leader()])
    ask(light, "start")
    idle = ask(light, "stop", idle_s)
    for kind in KINDS:
        idle_ms[kind] += idle[kind]
    term = _term(cluster)
    ask(heavy, "prepare", load, QUICK_SCALE if options.quick else 1)
    ask(light, "start")
    sent = ask(heavy, "send", options.durations.measured)
    loaded = ask(light, "stop", 0)
    cluster.wait_ready()
    step_s = max(samples(cluster.metrics(number), ["quorate_loop_longest_step_seconds"]) for number in range(MEMBERS))
    return _summary(loaded) | {
        "longest_step_ms": step_s * 1000 or None,
        "elections": _term(cluster) - term,
        "peak_mib": max(peak_resident_bytes(member.pid) for member in cluster.members) >> 20,
        "burst_s": sent["burst_s"],
        "light_outcomes": loaded["outcomes"],
        "load_outcomes": sent["outcomes"],
    }


def _term(cluster: Measured) -> int:
    if isinstance(cluster, Etcd):
        return cluster.term()
    return int(max(samples(cluster.metrics(number), ["quorate_term"], 'group="default"') for number in range(MEMBERS)))


def _summary(latencies_ms: dict[str, list[float]]) -> Row:
    slowest_ms = max(max(latencies_ms[kind]) for kind in KINDS)
    return {f"{kind}_p99_ms": quantile(latencies_ms[kind], 0.99) for kind in KINDS} | {"max_ms": slowest_ms}


def _cells(row: Row, idle: dict[str, Row]) -> list[str]:
    cells = [row["op"], row["system"]]
    if "error" in row:
        return [*cells, "failed"]
    cells += [f"{row[key]:,.1f} ms ({row[key] / idle[row['system']][key]:,.1f}×)" for key in ("read_p99_ms", "write_p99_ms")]
    cells.append(f"{row['max_ms']:,.0f} ms")
    if row["op"] == "idle":
        return cells
    step = f"{row['longest_step_ms']:,.0f} ms" if row["longest_step_ms"] else ""
    failed = ", ".join(str(sum(row[key].values()) - row[key].get(DONE, 0)) for key in ("light_outcomes", "load_outcomes"))
    return [*cells, step, str(row["elections"]), f"{row['peak_mib']:,} MiB", f"{row['burst_s']:.2f} s", failed]
