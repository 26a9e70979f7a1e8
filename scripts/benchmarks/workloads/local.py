"""Compares the in-process primitives with libraries from PyPI, in an environment of their own. Figures are calls per CPU second."""

import json
import os
import subprocess
from pathlib import Path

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
    Report().comparison(Results(rows), "per_cpu_s")
