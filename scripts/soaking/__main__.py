"""Runs a load on one cluster for hours, under random faults.

Each round is a chaos run that checks its histories and compares the replicas. After an hour or more, memory, disk space, open files and
tasks must have levelled off.

presets:
  mixed   every feature under all faults, rolling restarts and membership changes; it needs PostgreSQL
  keys    reads and writes under faults that damage no data; it can use a running cluster, whose resource usage is not judged

examples:
  scripts/soak                               two hours on Raft
  scripts/soak --minutes 10 --engine zab     a short run, which reports resource usage but does not judge it
  scripts/soak --preset keys --compose       reads and writes on the running Docker Compose project

Exit code: 0 if everything passed, 1 after a violation or a leak, 2 if a round could not be checked.
"""

import argparse
import asyncio
import json
import shutil
import sys
import time
from collections import Counter
from importlib import import_module
from pathlib import Path

from quorate.protocols.engines import ENGINES
from quorate.testkit import demo
from quorate.testkit.chaos import record
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.execution import on_stop_signals
from quorate.testkit.chaos.record import RunRecord, RunVerdict
from quorate.testkit.chaos.report.page import write_report
from quorate.testkit.chaos.run import INTERRUPTED, RECORD, REPORT, ChaosRun, RunOptions
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.chaos.target_options import add_target_options
from soaking import resources
from soaking.keys import BUDGET, KeysPreset

ROUND_S_MIN = 15.0
"""The shortest fault phase in which a rolling restart fits."""


async def soak(preset: KeysPreset, options: argparse.Namespace) -> int:
    began_s, verdicts, samples = time.monotonic(), Counter[RunVerdict](), list[resources.Sample]()
    minutes, totals = 0.0, Counter[str]()
    while minutes < options.minutes:
        number = len(samples) + 1
        scenario = await preset.scenario(number, minutes / options.minutes)
        folder = options.out / f"round-{number}"
        folder.mkdir()
        run, operations = await run_round(preset, scenario, folder, options.seed * 10_000 + number, options.round_seconds)
        problems = await preset.audit(operations)
        verdict = RunVerdict.VIOLATED if problems else run.verdict
        verdicts[verdict] += 1
        minutes = (time.monotonic() - began_s) / 60
        totals += operations
        if verdict is not RunVerdict.VIOLATED:
            samples.append(resources.Sample(minutes, await preset.measure()))
        row: dict[str, object] = {"round": number, "minutes": round(minutes, 2), "verdict": verdict.value, "operations": operations}
        row |= {"faults": [fault.text for fault in run.faults], "usage": samples[-1].usage if len(samples) == number else {}}
        with (options.out / "rounds.jsonl").open("a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)
        print(
            f"{minutes:6.1f} min  round {number} ({scenario.name}): {len(run.faults)} faults, {operations.total():,} operations, "
            f"{verdict.value}",
            flush=True,
        )
        if verdict is RunVerdict.PASSED:
            shutil.rmtree(folder)
        else:
            record.write(run, folder / RECORD)
            write_report(run, folder / REPORT)
            print(*problems, *run.reasons, f"The histories and the report are in {folder}.", sep="\n", flush=True)
        if verdict is RunVerdict.VIOLATED:
            return 1
    has_leak = resources.report(samples, owns_cluster=preset.owns_cluster)
    print("Operations:", ", ".join(f"{count:,} {name}" for name, count in sorted(totals.items())))
    print("Rounds:", ", ".join(f"{count} {verdict.value}" for verdict, count in verdicts.items()))
    if missing := [name for name in preset.required if not totals[name]]:
        print(f"These operations never succeeded: {', '.join(missing)}.")
    return 1 if has_leak or missing else max(verdict.exit_code for verdict in verdicts)


async def run_round(preset: KeysPreset, scenario: Scenario, folder: Path, seed: int, duration_s: float) -> tuple[RunRecord, Counter[str]]:
    """Returns the record of one chaos run, and the number of acknowledged operations of each workload."""
    operations = Counter[str]()
    options = RunOptions(scenario, preset.cluster.engine, seed, duration_s, folder, scenario.name, BUDGET)
    cluster = ClusterUnderTest(preset.cluster, scenario, is_ours=False)
    run = await ChaosRun(options, cluster, lambda _: None, preset.workload(folder, operations)).run()
    if INTERRUPTED in run.reasons:
        raise KeyboardInterrupt
    return run, operations


async def start_and_soak(options: argparse.Namespace) -> int:
    task = asyncio.current_task()
    assert task is not None
    on_stop_signals(task.cancel)
    async with import_module(f"soaking.{options.preset}").prepared(options) as preset:
        return await soak(preset, options)


def main(*defaults: str) -> int:
    parser = demo.argument_parser(__doc__, minutes=120.0, seed=1)
    parser.prog = "scripts/soak"
    parser.add_argument("--preset", default="mixed", choices=("mixed", "keys"), help="default: mixed")
    parser.add_argument("--round-seconds", type=float, default=60.0, help="duration of the faults in each round; default: 60")
    parser.add_argument("--engine", choices=ENGINES, help="default: raft, or the engine of a running cluster")
    parser.add_argument("--out", type=Path, default=Path(f"build/soak-{time.strftime('%Y%m%d-%H%M%S')}"), help="a new folder for results")
    add_target_options(parser)
    options = parser.parse_args([*defaults, *sys.argv[1:]])
    if options.preset == "mixed" and (options.engine == "logship" or options.data or options.compose or options.endpoints or options.proxy):
        parser.error("the preset mixed starts its own cluster with a consensus engine; add --preset keys")
    if options.minutes <= 0 or options.round_seconds < ROUND_S_MIN:
        parser.error(f"--minutes must be positive, and --round-seconds must be at least {ROUND_S_MIN:g}")
    if options.out.exists():
        parser.error(f"{options.out} already exists; name a new folder with --out")
    options.out.mkdir(parents=True)
    print(f"The logs, and the figures of each round as JSON, are in {options.out}.", flush=True)
    return demo.run(start_and_soak(options), error_exit_code=2)


if __name__ == "__main__":
    sys.exit(main())
