"""Measures Quorate on this machine, alone or against etcd, ZooKeeper and Redis.

Each cluster has three members with default settings, and all data is on one file system. In every round, the systems take turns
on each operation and concurrency level, so that a slowdown of the machine affects all of them. Compare ratios within one
run, never absolute figures from different runs.

The load consists of closed loops with N requests in flight, over 10,000 random keys with 100-byte values. One process drives
Quorate with ordinary `await client.put(...)` calls. The other systems use their native Go and Java clients ("etcd", "zookeeper")
and Python clients from PyPI ("etcd-python", ...). At the end, every write that Quorate acknowledged is read back. The system
"quorate" uses Raft, and --engines adds clusters with other engines. --etcd-api adds the system "etcd-api", which is a Quorate
cluster that etcd's Go client drives through the etcd port. As with etcd, the connections are spread evenly over the three members.

In "write" and "read", the loops share one Quorate client, or up to eight clients of another system. In "separate-write", every
loop has a client of its own, with its own connection and session, so no client can combine requests. "watch" writes one key
that N watches follow, 20 for each client, and measures the time from the start of the write until the last watch has the event.
"leader-read" uses Consistency.LEADER. ZooKeeper's read is the same as in "read", because its sync also trusts the leader.
"""

import itertools
import json
import shutil
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks import peers
from benchmarks.cluster import Cluster, Row, System, cell, failover, fill
from benchmarks.endurance import measure_state, sustain
from benchmarks.options import LOCK_OPS
from benchmarks.processes import BenchError, LoadGenerator
from benchmarks.quorate_cluster import BASELINE, CLIENT, ETCD_API, Quorate, system_name
from benchmarks.rounds import progress, turns
from benchmarks.run import Run
from quorate.testkit.comparison.engines import REFERENCE, fails_over_automatically

LOCK_CLIENTS = ("etcd", ETCD_API, "zookeeper-python", "redis-python")
"""The clients of other systems that are included in the lock benchmarks."""
PEER_CLIENTS = {
    "separate-write": ("etcd", ETCD_API, "zookeeper"),
    "watch": ("etcd", ETCD_API),
    "leader-read": ("zookeeper",),
    **dict.fromkeys(("held-handover", "task-handover"), ()),
}
"""The clients of other systems that support an operation, for each operation that not all of them support."""
WARM_UP_IN_FLIGHT = 64
VERIFY_TIMEOUT_S = 120.0
BETWEEN_CELLS_S = 0.5  # The estimated time for connecting, sorting latencies and reading counters.
AROUND_FAILOVER_S = 4.0  # The estimated time for restarting the killed member.


class Contest:
    """The clusters and the systems that take turns."""

    def __init__(self, run: Run) -> None:
        self._run, self._options, self._data, self._children = run, run.options, run.data, run.children
        self._clusters: list[Cluster] = []
        self._systems: list[System] = []
        self.broken: list[str] = []
        """The names of the systems on which a measurement failed."""

    def start(self) -> list[str]:
        """Starts and warms up all clusters and clients. Returns notes about anything that is skipped."""
        options = self._options
        there, notes = peers.prepare(options.against, options.clients)
        if options.etcd_api:
            there.append(peers.etcd_api(self._run.root))
        for engine in options.engines:
            self._start_quorate(system_name(engine), self._run.root, engine)
        if options.baseline:
            self._start_quorate(BASELINE, options.baseline)
        for peer in there:
            cluster = self._begin(peer.make(self._children, self._data / peer.clients[0][0]))
            for name, command, fails_over in peer.clients:
                if set(options.ops) & set(LOCK_OPS) and name not in LOCK_CLIENTS:
                    continue
                self._attach(cluster, name, command, None, fails_over)
        for system in self._systems:
            progress(f"warming up {system.name}")
            fill(system)
            for op, seconds in (("write", 4 * options.durations.warm), ("read", 2 * options.durations.warm)):
                cell(system, op, WARM_UP_IN_FLIGHT, replace(options.durations, warm=0.0, measured=seconds))
        return notes

    def _begin(self, cluster: Cluster) -> Cluster:
        progress(f"starting {cluster.name}")
        self._clusters.append(cluster)
        cluster.start()
        return cluster

    def _start_quorate(self, name: str, root: Path, engine: str = REFERENCE) -> System:
        cluster = Quorate(self._children, self._data / name, engine, root=root)
        return self._attach(self._begin(cluster), name, list(CLIENT), cluster.checkout.environment, fails_over_automatically(engine))

    def _attach(self, cluster: Cluster, name: str, command: peers.Command, env: dict[str, str] | None, fails_over: bool) -> System:
        log = self._data / f"client-{name}.log"
        extra = ["spread"] if isinstance(cluster, Quorate) and self._options.spread_reads else []
        child = self._children.spawn([*command, ",".join(cluster.endpoints), *extra], log, piped=True, env=env)
        system = System(name, cluster, LoadGenerator(child, name, log), fails_over)
        self._systems.append(system)
        return system

    def measure(self) -> None:
        options = self._options
        for round_, (op, in_flight), system in turns(options.rounds, cells_of(options), self._systems):
            if supports(system, op):
                self._take(system, self._facts(system, op, round_), partial(cell, system, op, in_flight, options.durations))
        for round_, _, system in turns(options.trials, {"failover"} & set(options.ops), self._systems):
            if system.fails_over:
                self._take(system, {"round": round_}, partial(failover, system, options.durations, round_))

    def _take(self, system: System, facts: Row, measure: Callable[[], Row]) -> None:
        """Takes one measurement. If it fails on Quorate with Raft, the run is aborted. Any other system that fails is skipped
        from then on.
        """
        if system.name in self.broken:
            return
        try:
            self._run.emit(measure() | facts)
        except (BenchError, OSError) as error:
            if system.name == "quorate":
                raise
            self.broken.append(system.name)
            progress(f"{system.name} failed and is skipped for the rest of the run: {error}")
            self._run.show_logs(f"client-{system.name}.log", f"{system.cluster.data.name}/log")

    def _facts(self, system: System, op: str, round_: int) -> Row:
        """Returns the fields that record the conditions of a measurement, so that its result can be matched with comparable results."""
        ours = isinstance(system.cluster, Quorate)
        spread: Row = {"spread_reads": bool(self._options.spread_reads)} if ours and op == "read" else {}
        return {"round": round_} | spread

    def verify(self) -> bool:
        """Reads back every key that has an acknowledged write, and returns True if no write was lost.

        Only Quorate clusters are checked, and clusters on which a measurement failed are skipped.
        """
        intact = True
        for system in self._systems:
            if isinstance(system.cluster, Quorate) and system.name not in self.broken:
                progress(f"reading back every acknowledged write, {system.name}")
                lines = list(system.client.request("verify", timeout_s=VERIFY_TIMEOUT_S))
                self._run.emit({"system": system.name, "op": "verify", "build": system.cluster.build()} | json.loads(lines[-1]))
                intact = intact and self._run.rows[-1]["lost"] == 0
        return intact

    def estimate_s(self) -> float:
        """Returns the estimated duration of all measurements, in seconds."""
        options, durations = self._options, self._options.durations
        cells = options.rounds * sum(supports(system, op) for op, _ in cells_of(options) for system in self._systems)
        failovers = options.trials * sum(system.fails_over for system in self._systems) * ("failover" in options.ops)
        each = durations.warm + durations.measured + BETWEEN_CELLS_S
        return cells * each + failovers * (durations.failover + AROUND_FAILOVER_S)

    def run_endurance(self) -> None:
        """Runs --state and --sustained. Each measurement gets a new cluster, and no other cluster runs at the same time."""
        options = self._options
        parts = [partial(measure_state, keys=options.state_keys)] if options.state else []
        parts += [partial(sustain, seconds=options.sustained, durations=options.durations)] if options.sustained else []
        for part, (name, root) in itertools.product(parts, self._run.checkouts.items()):
            self.end()
            system = self._start_quorate(name, root)
            self._run.emit(part(system, system.cluster))

    def end(self) -> None:
        self._children.end(*(system.client.child for system in self._systems))
        for cluster in self._clusters:
            cluster.end()
            shutil.rmtree(cluster.data)
        self._systems.clear()
        self._clusters.clear()


def supports(system: System, op: str) -> bool:
    """Returns True if the system's load generator can measure the operation."""
    return isinstance(system.cluster, Quorate) or op not in PEER_CLIENTS or system.name in PEER_CLIENTS[op]


def cells_of(options: Namespace) -> list[tuple[str, int]]:
    """Returns the closed-loop measurements of one round. Each is an operation with its number of requests in flight or of watches."""
    return [(op, count) for op in options.ops if op != "failover" for count in (options.watches if op == "watch" else options.in_flight)]


def measure(run: Run) -> None:
    contest = Contest(run)
    try:
        if run.options.ops:
            for note in contest.start():
                run.report.note(note)
            progress(f"measuring for about {contest.estimate_s() / 60:.0f} minutes")
            contest.measure()
            if not contest.verify():
                raise BenchError("an acknowledged write was lost")
        contest.run_endurance()
    finally:
        if run.rows[1:]:
            run.report.print(run.rows)
    if contest.broken:
        raise BenchError(f"a measurement failed on {', '.join(contest.broken)}")
