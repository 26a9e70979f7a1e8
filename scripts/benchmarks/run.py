"""Runs a benchmark: starts the requested systems, measures them alternately, verifies the writes, prints the report and cleans up."""

import atexit
import itertools
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TextIO

from benchmarks import machine, peers
from benchmarks.checkouts import ROOT
from benchmarks.cluster import Cluster, Row, System, cell, failover, fill
from benchmarks.endurance import measure_state, soak
from benchmarks.local import running as local
from benchmarks.options import LOCK_CLIENTS, LOCK_OPS, PEER_CLIENTS, Options
from benchmarks.processes import BenchError, Children, LoadGenerator
from benchmarks.quorate_cluster import BASELINE, CLIENT, Quorate, system_name
from benchmarks.report import Report
from quorate.cluster.node.capacity.open_files import raise_limit
from quorate.testkit.comparison.engines import REFERENCE, fails_over_automatically

WARM_UP_IN_FLIGHT = 64
VERIFY_TIMEOUT_S = 120.0
BETWEEN_CELLS_S = 0.5  # The estimated time for connecting, sorting latencies and reading counters.
AROUND_FAILOVER_S = 4.0  # The estimated time for restarting the killed member.


class Run:
    """The clusters, systems and result rows of one run."""

    def __init__(self, options: Options, data: Path, children: Children, json_lines: TextIO | None) -> None:
        self._options = options
        self._data = data
        self._children = children
        self._json_lines = json_lines
        self._clusters: list[Cluster] = []
        self._systems: list[System] = []
        self.rows: list[Row] = []
        self.broken: list[str] = []
        """The names of the systems on which a measurement failed."""

    def emit(self, row: Row) -> None:
        self.rows.append(row)
        if self._json_lines is not None:
            print(json.dumps(row), file=self._json_lines, flush=True)

    def start(self) -> list[str]:
        """Starts and warms up all clusters and clients. Returns notes about anything that is skipped."""
        options = self._options
        there, notes = peers.prepare(options.against, options.clients)
        if options.etcd_api:
            there.append(peers.etcd_api())
        for engine in options.engines:
            self._start_quorate(system_name(engine), engine)
        if options.baseline:
            self._start_quorate(BASELINE, root=options.baseline)
        for peer in there:
            cluster = self._begin(peer.make(self._children, self._data / peer.clients[0][0]))
            for name, command, fails_over in peer.clients:
                if set(options.ops) & set(LOCK_OPS) and name not in LOCK_CLIENTS:
                    continue
                self._attach(cluster, name, command, None, fails_over)
        for system in self._systems:
            progress(f"warming up {system.name}")
            fill(system)
            for op, seconds in (("write", options.warm_up_s), ("read", options.warm_up_s / 2)):
                cell(system, op, WARM_UP_IN_FLIGHT, replace(options.durations, warm=0.0, measured=seconds))
        return notes

    def _begin(self, cluster: Cluster) -> Cluster:
        progress(f"starting {cluster.name}")
        self._clusters.append(cluster)
        cluster.start()
        return cluster

    def _start_quorate(self, name: str = "quorate", engine: str = REFERENCE, root: Path = ROOT) -> System:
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
        """Runs all measurements, repeating them `options.rounds` times.

        Each measurement is taken on every system before the next measurement starts. A different system goes first in each repetition.
        """
        options = self._options
        cells = options.cells
        trials = options.trials if "failover" in options.ops else 0
        for round_ in range(max(options.rounds if cells else 0, trials)):
            turn = round_ % len(self._systems)
            systems = self._systems[turn:] + self._systems[:turn]
            for op, in_flight in cells if round_ < options.rounds else []:
                for system in systems:
                    if not supports(system, op):
                        continue
                    progress(f"round {round_ + 1}: {op} at {in_flight}, {system.name}")
                    self._take(system, self._facts(system, op, round_), partial(cell, system, op, in_flight, options.durations))
            for system in systems if round_ < trials else []:
                if system.fails_over:
                    progress(f"failover {round_ + 1}, {system.name}")
                    self._take(system, {"round": round_}, partial(failover, system, options.durations, round_))

    def _take(self, system: System, facts: Row, measure: Callable[[], Row]) -> None:
        """Takes one measurement. If it fails on Quorate with Raft, the run is aborted. Any other system that fails is skipped
        from then on.
        """
        if system.name in self.broken:
            return
        try:
            self.emit(measure() | facts)
        except (BenchError, OSError) as error:
            if system.name == "quorate":
                raise
            self.broken.append(system.name)
            progress(f"{system.name} failed and is skipped for the rest of the run: {error}")
            _show_logs(self._data, f"client-{system.name}.log", f"{system.cluster.data.name}/log")

    def _facts(self, system: System, op: str, round_: int) -> Row:
        """Returns the fields that record the conditions of a measurement, so that its result can be matched with comparable results."""
        ours = isinstance(system.cluster, Quorate)
        spread: Row = {"spread_reads": self._options.spread_reads} if ours and op == "read" else {}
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
                self.emit({"system": system.name, "op": "verify"} | json.loads(lines[-1]))
                intact = intact and self.rows[-1]["lost"] == 0
        return intact

    def estimate_s(self) -> float:
        """Returns the estimated duration of all measurements, in seconds."""
        options, durations = self._options, self._options.durations
        cells = options.rounds * sum(supports(system, op) for op, _ in options.cells for system in self._systems)
        failovers = options.trials * sum(system.fails_over for system in self._systems) * ("failover" in options.ops)
        each = durations.warm + durations.measured + BETWEEN_CELLS_S
        return cells * each + failovers * (durations.failover + AROUND_FAILOVER_S)

    def run_endurance(self) -> None:
        """Runs the --state and --soak benchmarks. Each benchmark gets a new cluster, and no other cluster runs at the same time."""
        options = self._options
        for wanted, name in ((options.state, "state"), (options.soak_s > 0, "soak")):
            if not wanted:
                continue
            self.end()
            self._data = self._data.parent / f"{self._data.name}-{name}"
            self._data.mkdir()
            system = self._start_quorate()
            assert isinstance(system.cluster, Quorate)
            if name == "state":
                self.emit(measure_state(system, system.cluster, options.state_keys, progress))
            else:
                self.emit(soak(system, system.cluster, options.soak_s, options.durations, progress))

    def end(self) -> None:
        self._children.end(*(system.client.child for system in self._systems))
        for cluster in self._clusters:
            cluster.end()
        self._systems.clear()
        self._clusters.clear()


def supports(system: System, op: str) -> bool:
    """Returns True if the system's load generator can measure the operation."""
    return isinstance(system.cluster, Quorate) or op not in PEER_CLIENTS or system.name in PEER_CLIENTS[op]


def progress(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {text}", file=sys.stderr, flush=True)


def _stop(number: int, _frame: FrameType | None) -> None:
    sys.exit(128 + number)


def main(options: Options) -> int:
    """Runs the benchmark and returns the exit code of scripts/bench."""
    if options.install_peers:
        peers.install()
        return 0
    raise_limit()  # The load generators inherit the limit, and open thousands of connections.
    children = Children()
    folder = Path(tempfile.mkdtemp(prefix="quorate-bench.", dir=options.data))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    atexit.register(children.end_all)  # Handlers run in reverse order, so this one runs first.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, _stop)
    data = folder / "run"
    data.mkdir()
    report = Report()
    json_lines = options.json.open("w") if options.json is not None else None
    run = Run(options, data, children, json_lines)
    intact = True
    try:
        where = machine.describe(folder)
        report.header(where)
        run.emit({"system": "machine", "op": "environment", **where})
        if options.transactions:
            from benchmarks import transactions  # Only this benchmark needs SQLAlchemy.

            intact = transactions.measure(options, data, children, run.emit, progress)
            transactions.report(run.rows)
            run.rows.clear()
        elif options.expensive:
            from benchmarks.expensive import latency  # Only this benchmark needs the `etcd` extra.

            try:
                intact = latency.measure(options, data, children, run.emit, progress)
            finally:
                run.rows.clear()
        elif options.production:
            from benchmarks import production  # Only this benchmark creates certificates.

            try:
                intact = production.measure(options, data, children, run.emit, progress)
            finally:
                run.rows.clear()
        elif options.local:
            local.measure(options.rounds, run.emit)
            local.report(run.rows[1:])
            run.rows.clear()
        elif options.ops:
            for note in run.start():
                report.note(note)
            progress(f"measuring for about {run.estimate_s() / 60:.0f} minutes")
            run.measure()
            intact = run.verify()
        run.run_endurance()
    except (BenchError, OSError) as error:
        print(f"scripts/bench: {error}", file=sys.stderr)
        if isinstance(error, BenchError):
            _show_logs(folder, "*/*/log", "*/client-*.log")
        return 1
    finally:
        if run.rows[1:]:
            report.print(run.rows)
        if json_lines is not None:
            json_lines.close()
        run.end()
    return 0 if intact and not run.broken else 1


def _show_logs(folder: Path, *patterns: str) -> None:
    """Prints the last lines of the matching logs, because their directory is about to be removed."""
    for log in sorted(itertools.chain.from_iterable(folder.glob(pattern) for pattern in patterns)):
        lines = log.read_text(errors="replace").splitlines()[-5:]
        if lines:
            print(f"--- {log.relative_to(folder)}", *lines, sep="\n", file=sys.stderr)
