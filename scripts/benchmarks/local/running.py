"""Runs the comparisons in the environment that contains the libraries, and prints the results."""

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from statistics import median

from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.peers import LOCAL_LIBRARIES, python_with
from benchmarks.processes import BenchError
from benchmarks.report import WIDTH_MIN

SCRIPTS = Path(__file__).parents[2]
OURS = "quorate"
Row = dict[str, object]


def measure(rounds: int, emit: Callable[[Row], None]) -> None:
    command = [python_with(LOCAL_LIBRARIES), "-m", "benchmarks.local", str(rounds)]
    environment = os.environ | {"PYTHONPATH": f"{SCRIPTS}:{SCRIPTS.parent}"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        for line in running.stdout:
            emit(json.loads(line))
    if running.returncode:
        raise BenchError("a comparison failed; see its output above")


def report(rows: list[Row]) -> None:
    for op in dict.fromkeys(str(row["op"]) for row in rows):
        cells = {(str(row["system"]), row["round"]): float(str(row["per_cpu_s"])) for row in rows if row["op"] == op}
        table = Table(title=op, box=box.SIMPLE_HEAD, title_justify="left", title_style="bold", pad_edge=False)
        for column in ("", "calls per CPU second", "min", "max", "quorate / library"):
            table.add_column(column, justify="right" if column else "left", no_wrap=True)
        ratios = {}
        for system in dict.fromkeys(system for system, _ in cells):
            figures = [figure for (name, _), figure in cells.items() if name == system]
            ratios[system] = median(cells[OURS, round_] / figure for (name, round_), figure in cells.items() if name == system)
            table.add_row(system, *(f"{figure:,.0f}" for figure in (median(figures), min(figures), max(figures))), f"{ratios[system]:.1f}")
        Console(width=WIDTH_MIN).print(table)
        target = next(float(str(row["target"])) for row in rows if row["op"] == op)
        least = min((ratio for system, ratio in ratios.items() if not system.startswith(OURS)), default=0)
        if target and least:
            print(f"{'ok' if least >= target else 'SLOW'}: {least:.1f} times as fast as the best library (expected at least {target:g})\n")
