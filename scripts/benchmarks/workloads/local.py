"""Compares the in-process primitives with libraries from PyPI, in an environment of their own. Figures are calls per CPU second."""

import json
import os
import subprocess
from pathlib import Path
from statistics import median

from benchmarks.peers import LOCAL_LIBRARIES, python_with
from benchmarks.processes import BenchError
from benchmarks.report import Report
from benchmarks.results import Results
from benchmarks.run import Run

SCRIPTS = Path(__file__).parents[2]
OURS = "quorate"
Row = dict[str, object]


def measure(run: Run) -> None:
    command = [python_with(LOCAL_LIBRARIES), "-m", "benchmarks.local", str(run.options.rounds)]
    environment = os.environ | {"PYTHONPATH": f"{SCRIPTS}:{SCRIPTS.parent}"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        for line in running.stdout:
            run.emit(json.loads(line))
    if running.returncode:
        raise BenchError("a comparison failed; see its output above")
    report(run.rows[1:])


def report(rows: list[Row]) -> None:
    for op in dict.fromkeys(str(row["op"]) for row in rows):
        results = Results([row for row in rows if row["op"] == op])
        Report().comparison(results, "per_cpu_s")
        ratios = {system: median(results.quotients("per_cpu_s", op, (OURS, system))) for system in results.systems(op)}
        target = next(float(str(row["target"])) for row in rows if row["op"] == op)
        least = min((ratio for system, ratio in ratios.items() if not system.startswith(OURS)), default=0)
        if target and least:
            print(f"{'ok' if least >= target else 'SLOW'}: {least:.1f} times as fast as the best library (expected at least {target:g})\n")
