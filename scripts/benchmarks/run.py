"""Runs one workload. It owns the workload's data directory, processes and result rows, and cleans up on every exit path."""

import json
import signal
import sys
import tempfile
from argparse import Namespace
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path

from benchmarks import machine, peers
from benchmarks.checkouts import ROOT, compiled_checkout
from benchmarks.cluster import Row
from benchmarks.processes import BenchError, Children
from benchmarks.quorate_cluster import BASELINE
from benchmarks.report import Report
from benchmarks.results import Results
from quorate.cluster.local import LocalCluster
from quorate.cluster.node.capacity.open_files import raise_limit

READY_TIMEOUT_S = 300


class Run:
    """The argument of a workload's function `measure`. That function raises BenchError if a measurement or a verification fails."""

    def __init__(self, options: Namespace, stack: ExitStack) -> None:
        self.options, self.stack, self.report, self.children = options, stack, Report(), Children()
        self.data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-bench.", dir=options.data))).resolve()
        self.data.chmod(0o755)  # PostgreSQL runs as another user, who must be able to reach its directory inside this one.
        stack.callback(self.children.end_all)
        self.root = compiled_checkout() if options.compiled else ROOT
        self.checkouts = {"quorate": self.root} | ({BASELINE: options.baseline} if options.baseline else {})
        self.rows: list[Row] = []
        if options.json:
            options.json.parent.mkdir(parents=True, exist_ok=True)
        self._json_lines = options.json and stack.enter_context(options.json.open("w"))

    def emit(self, row: Row) -> None:
        self.rows.append(row)
        if self._json_lines:
            print(json.dumps(row), file=self._json_lines, flush=True)

    def record(self, round_: int, load: str, system: str, value: float) -> None:
        """Adds the result of a turn to the table that is printed at the end, unless the round only warms up."""
        if round_ >= 0:
            self.emit({"system": system, "op": load, "round": round_, "value": value})

    def cluster(self, name: str = "quorate", *, is_secured: bool = False, **arguments: object) -> LocalCluster:
        """Starts a cluster that ends with the run, and waits until it is ready."""
        cluster = self.stack.enter_context(LocalCluster.create(self.data / name, **arguments))
        if is_secured:
            cluster.secure()
        cluster.start()
        cluster.wait_ready(timeout_s=READY_TIMEOUT_S)
        return cluster

    def show_logs(self, *patterns: str) -> None:
        """Prints the last lines of the matching logs, because their directory is about to be removed."""
        for log in sorted(log for pattern in patterns for log in self.data.glob(pattern)):
            if lines := log.read_text(errors="replace").splitlines()[-5:]:
                print(f"--- {log.relative_to(self.data)}", *lines, sep="\n", file=sys.stderr)


def main(options: Namespace) -> None:
    if options.install_peers:
        peers.install()
        return
    raise_limit()  # The load generators inherit the limit, and open thousands of connections.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with ExitStack() as stack:
        run = Run(options, stack)
        run.report.header(where := machine.describe(run.data))
        run.emit({"system": "machine", "op": "environment", **where})
        try:
            import_module(f"benchmarks.workloads.{options.workload}").measure(run)  # Each workload has its own dependencies.
        except BenchError:
            run.show_logs("*/log", "client-*.log")
            raise
        finally:
            run.report.comparison(Results([row for row in run.rows if "value" in row]))
