"""Runs the tests in stages and prints the duration of each stage. It is called by scripts/test."""

import argparse
import csv
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, NoReturn

ROOT = Path(__file__).resolve().parent.parent
RESULTS = Path(os.environ.pop("TEST_RESULTS", "build/test-results"))
CORE_COUNT = len(os.sched_getaffinity(0))
RERUN_COUNT_MAX = 5
"""The maximum number of timed-out tests to rerun in one stage. More timeouts than this suggest a bug rather than a slow machine, so the
stage fails.
"""
NO_TESTS = 5
"""The exit code of pytest when no tests were selected."""
BACKGROUND_OPTIONS = ("--timeout=3600", "--override-ini=faulthandler_timeout=3660")
"""A test in the background may get only a twentieth of a core, so its time limit is longer."""

EXAMPLES = """\
Other arguments are passed to pytest. The duration of each test is written to build/test-results/STAGE.csv.
Each failure is written to build/test-results/STAGE.failures as soon as it happens.
A test whose server is not installed is skipped with a reason. With REQUIRE_SERVERS=1, it fails instead.

examples:
  scripts/test                                   the default stages: deterministic, integration and smoke
  scripts/test --area transactions               the default stages for one area
  scripts/test --all --area cluster/storage      the full suite for one area
  scripts/test --compiled --area cluster         one area on the compiled build, which is cached in build/compiled
  scripts/test tests/deterministic -k vote       selected tests of one stage
  scripts/test tests/smoke/test_wheel.py --pdb   one file, in a debugger
"""


@dataclass(frozen=True)
class Stage:
    name: str
    folder: Path
    worker_count: int
    """The number of xdist workers. With 0, the tests run one at a time."""
    distribution: str = "loadfile"
    uses_real_time: bool = True
    """False if the speed of the machine cannot change a result, so the stage can run in the background and no test is rerun."""
    is_in_gate: bool = True


Plan = Sequence[tuple[Stage, Sequence[str]]]
"""The stages to run, each with the paths that pytest collects."""

STAGES = (
    Stage("deterministic", Path("tests/deterministic"), CORE_COUNT, "worksteal", uses_real_time=False),
    # These tests spend about half of their time waiting for a server or a timer.
    Stage("integration", Path("tests/integration"), CORE_COUNT + 1),
    Stage("smoke", Path("tests/smoke"), 0),
    # Most of these tests wait for elections, leases and faults.
    Stage("full", Path("tests/full"), CORE_COUNT + 2, is_in_gate=False),
)


@dataclass
class Report:
    """The result of one test stage, such as the integration tests."""

    name: str
    exit_code: int
    seconds: float
    outcomes: dict[str, str] = field(default_factory=dict)
    """The final outcome of each test."""
    rerun: list[str] = field(default_factory=list)
    """The tests that timed out and were run again."""

    @property
    def has_passed(self) -> bool:
        return self.exit_code in (0, NO_TESTS)


def run_pytest(arguments: Sequence[str], results: Path, log: IO[str] | None = None) -> tuple[int, dict[str, str]]:
    """Returns the exit code of pytest and the outcome of each test. With a `log` for its output, pytest runs at a low priority."""
    results.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", f"--results={results}"]
    if log:
        command = ["nice", *command, *BACKGROUND_OPTIONS]
    code = subprocess.call([*command, *arguments], stdout=log, stderr=log)
    if not results.exists():
        return code, {}
    with results.open(newline="", encoding="utf-8") as file:
        return code, {row["test"]: row["outcome"] for row in csv.DictReader(file)}


def stops_early(options: Sequence[str]) -> bool:
    """Returns True if the options make pytest stop early after a failure.

    In that case some tests have not run, so the stage must fail even if the timed-out tests pass when they are rerun.
    """
    return any(re.match(r"-[qsv]*x|--exitfirst|--maxfail", option) for option in options)


def run_stage(stage: Stage, targets: Sequence[str], options: Sequence[str], log: IO[str] | None = None) -> Report:
    """Runs the tests of one stage. If the only failures are a few timeouts, reruns those tests once, sequentially."""
    print(f"\n=== Stage: {stage.name}", file=log, flush=True)
    started = time.monotonic()
    is_parallel = stage.worker_count > 1 and "--pdb" not in options
    workers = [f"--numprocesses={stage.worker_count}", f"--dist={stage.distribution}"] if is_parallel else []
    code, outcomes = run_pytest([*workers, "--durations=5", "--durations-min=2", *options, *targets], RESULTS / f"{stage.name}.csv", log)
    timed_out = [test for test, outcome in outcomes.items() if outcome == "timed out"]
    rerun = []
    may_rerun = stage.uses_real_time and not stops_early(options) and code == 1 and "failed" not in outcomes.values()
    if may_rerun and 0 < len(timed_out) <= RERUN_COUNT_MAX:
        print(f"\n=== Stage: {stage.name}; running the tests that timed out again, one at a time", flush=True)
        rerun = timed_out
        code, again = run_pytest([*options, "--numprocesses=0", *rerun], RESULTS / f"{stage.name}-rerun.csv")
        outcomes |= again
        code = int(code != 0)
    return Report(stage.name, code, time.monotonic() - started, outcomes, rerun)


def run_in_turn(plan: Plan, options: Sequence[str]) -> list[Report]:
    reports = []
    for stage, targets in plan:
        reports.append(run_stage(stage, targets, options))
        if not reports[-1].has_passed and stops_early(options):
            break
    return reports


def run_stages(plan: Plan, options: Sequence[str]) -> list[Report]:
    """Runs the deterministic stage in the background, where it uses the processor while the other stages wait for servers and timers."""
    if len(plan) < 2 or plan[0][0].uses_real_time or stops_early(options) or "--pdb" in options:
        return run_in_turn(plan, options)
    (stage, targets), *others = plan
    path = RESULTS / f"{stage.name}.log"
    print(f"The {stage.name} stage runs in the background. Its output is in {path}, and is printed last.", flush=True)
    with path.open("a") as log, path.open("rb") as output, ThreadPoolExecutor(1) as pool:
        background = pool.submit(run_stage, stage, targets, options, log)
        reports = run_in_turn(others, options)
        while True:
            has_ended = wait([background], timeout=1).done
            sys.stdout.buffer.write(output.read())
            sys.stdout.flush()
            if has_ended:
                return [background.result(), *reports]


def minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def print_summary(reports: Sequence[Report], seconds: float) -> None:
    print(f"\n=== Summary\n{'STAGE':<16}{'TESTS':>6}{'TIME':>8}  RESULT")
    for report in reports:
        print(
            f"{report.name:<16}{len(report.outcomes) or '':>6}{minutes(report.seconds):>8}  {'passed' if report.has_passed else 'FAILED'}"
        )
    counts = Counter(outcome for report in reports for outcome in report.outcomes.values())
    print(f"{'total':<16}{counts.total():>6}{minutes(seconds):>8}")
    for report in reports:
        for test, outcome in report.outcomes.items():
            if test in report.rerun:
                print(f"TIMED OUT, then {outcome} when run alone: {test}")
            elif outcome in ("failed", "timed out"):
                print(f"{outcome.upper()}: {test}")
    print(f"The duration of each test is in {RESULTS}.")
    print(f"{counts['passed']} passed, {counts['failed'] + counts['timed out']} failed, {counts['skipped']} skipped")


def split_paths(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Splits the arguments into test paths, relative to the checkout, and other arguments."""
    paths, options = [], []
    for previous, word in zip(["", *arguments], arguments):
        path = word.removeprefix(f"{ROOT}/").removeprefix("./")
        if path.startswith("tests/") and previous not in ("--ignore", "--deselect"):
            paths.append(path)
        else:
            options.append(word)
    return paths, options


def targets_of(stage: Stage, paths: Sequence[str], areas: Sequence[str], *, with_full: bool) -> list[str]:
    """Returns the paths that pytest collects in this stage. A path inside tests/full is run even without --all."""
    targets = [path for path in paths if Path(path.partition("::")[0]).is_relative_to(stage.folder)]
    if stage.is_in_gate or with_full:
        if not paths and not areas:
            return [str(stage.folder)]
        targets += [str(stage.folder / area) for area in areas if (stage.folder / area).is_dir()]
    return targets


def restart_on_compiled_build(arguments: Sequence[str]) -> NoReturn:
    """Runs this script again with a Python that imports the compiled package, as do all processes that the tests start with it."""
    built = subprocess.run([sys.executable, "-m", "tests.support.builds"], stdout=subprocess.PIPE, text=True)
    if built.returncode:
        sys.exit("scripts/test: the compiled build failed")
    tree = built.stdout.strip()
    python = f"{tree}/environment/bin/python"
    os.execve(python, [python, __file__, *arguments], os.environ | {"TEST_COMPILED_TREE": tree, "TEST_RESULTS": str(RESULTS)})


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/test",
        usage="%(prog)s [--all [--exhaustive]] [--compiled] [--area AREA] [tests/STAGE/PATH ...] [pytest options]",
        description="Run the tests in stages and print the duration of each stage.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "--all",
        action="store_true",
        help="run the full suite, which adds tests/full, long randomized tests, and the other engines and database drivers",
    )
    parser.add_argument("--exhaustive", action="store_true", help="with --all: run every seed, engine and combination of parameters")
    parser.add_argument("--compiled", action="store_true", help="test the compiled build; TEST_OPTIMIZATION=0 compiles it faster")
    parser.add_argument("--area", action="append", default=[], help="run only this folder of each stage; may be repeated")
    chosen, others = parser.parse_known_args(arguments)
    paths, options = split_paths(others)
    options += ["--all"] * chosen.all + ["--exhaustive"] * chosen.exhaustive + ["--compiled"] * chosen.compiled

    for path in paths:
        if not any(targets_of(stage, [path], [], with_full=True) for stage in STAGES):
            parser.error(f"{path} is not in any of the stages {', '.join(str(stage.folder) for stage in STAGES)}; try --area")
    for area in chosen.area:
        if not any(targets_of(stage, [], [area], with_full=True) for stage in STAGES):
            known = {folder.name for stage in STAGES for folder in stage.folder.glob("[a-z]*") if folder.is_dir()}
            parser.error(f"there is no area {area!r}; the areas are {', '.join(sorted(known))} and their subfolders")

    # The tests start hundreds of processes. Without cached bytecode, each of them would recompile its modules.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.setdefault("PYTHONHASHSEED", "0")
    if chosen.compiled and "TEST_COMPILED_TREE" not in os.environ:
        restart_on_compiled_build(arguments)
    shutil.rmtree(RESULTS, ignore_errors=True)
    RESULTS.mkdir(parents=True)
    started = time.monotonic()
    plan = [(stage, targets) for stage in STAGES if (targets := targets_of(stage, paths, chosen.area, with_full=chosen.all))]
    reports = run_stages(plan, options)
    print_summary(reports, time.monotonic() - started)
    if not all(report.has_passed for report in reports):
        return 1
    return 0 if any(report.exit_code == 0 for report in reports) else NO_TESTS


if __name__ == "__main__":
    os.chdir(ROOT)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
