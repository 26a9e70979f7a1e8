"""`quorate compare`: compares the engines under the same load and faults, in the simulator and on live nodes."""

import json as jsons
import shutil
from pathlib import Path
from typing import Annotated
lazy from importlib.metadata import entry_points

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.output import progress
from quorate.inputs.values import split_list
lazy from quorate.protocols.engines import ENGINES
lazy from quorate.testkit.chaos.workloads import named
lazy from quorate.testkit.comparison import engines as known_engines, table
lazy from quorate.testkit.comparison.engines import fails_over_automatically, timing
lazy from quorate.testkit.comparison.live import Plan, measure
lazy from quorate.testkit.comparison.page import render
lazy from quorate.testkit.comparison.results import ELECTIONS, LAGS, TEXTBOOK, TEXTBOOK_LAG_MAX, Results
lazy from quorate.testkit.comparison.serialization import results_to_json
lazy from quorate.testkit.comparison.simulated import Effort, Trial, election_steps, simulate, steps
lazy from quorate.testkit.engine_simulator.measuring.agreement import ALGORITHMS
lazy from quorate.testkit.machine import facts

SEEDS = 100
SEEDS_QUICK = 15
SEEDS_MAX = 100_000
SECONDS = 0.7
ROUNDS = 6
"""The default number of times that each live measurement is repeated. Fewer repetitions would not yield a confidence interval (see
testkit/comparison/measurements.py).
"""
TRIALS = 6
WORKERS_MAX = 256
LAGS_QUICK = (0, 1_000)
WIDTH_MIN, WIDTH_MAX = 100, 170

Engines = Annotated[
    str | None,
    typer.Option(
        "--engines",
        case_sensitive=False,
        metavar="LIST",
        help="The engines to compare, such as raft,zab. Default: all engines.",
        show_default=False,
    ),
]
Seeds = Annotated[
    int | None,
    typer.Option(
        "--seeds",
        "-n",
        min=1,
        max=SEEDS_MAX,
        help="The number of seeds, and thus of simulated crashes, for each kind of election. More expensive measurements use fewer "
        f"seeds. Default: {SEEDS}.",
        show_default=False,
    ),
]
SimulatedOnly = Annotated[bool, typer.Option("--simulated-only", help="Skip the measurements on live nodes.")]
LiveOnly = Annotated[bool, typer.Option("--live-only", help="Skip the simulator.")]
Quick = Annotated[
    bool,
    typer.Option("--quick", help="Run only the simulator, use few seeds, and skip the test of a follower that is 100,000 writes behind."),
]
Elections = Annotated[
    bool,
    typer.Option(
        "--elections",
        help="Compare only leader election, in the simulator. Includes the engines and the bully, Chang-Roberts and "
        "Hirschberg-Sinclair algorithms.",
    ),
]
Transactions = Annotated[
    bool,
    typer.Option(
        "--transactions",
        help="Compare only the transaction modes. Each mode runs the same transfer between two databases on a temporary PostgreSQL server.",
    ),
]
Seconds = Annotated[
    float, typer.Option("--seconds", "-s", metavar="SECONDS", min=0.1, max=600, help="The duration of each measurement on live nodes.")
]
Rounds = Annotated[
    int,
    typer.Option("--rounds", min=1, max=1_000, help="How many times to repeat each measurement of each engine on live nodes."),
]
Trials = Annotated[
    int, typer.Option("--trials", min=0, max=1_000, help="The number of times that each engine's leader is killed on live nodes.")
]
Workload = Annotated[
    str | None,
    typer.Option(
        "--workload",
        case_sensitive=False,
        metavar="NAME",
        help="The client workload to run on live nodes, for example one from an installed service. Default: plain writes.",
        show_default=False,
    ),
]
Workers = Annotated[
    int | None, typer.Option("--workers", "-w", min=1, max=WORKERS_MAX, help="The number of simulator processes. Default: one per core.")
]
Json = Annotated[Path | None, typer.Option("--json", metavar="FILE", help="Write all results to this file as JSON.", show_default=False)]
Html = Annotated[
    Path | None, typer.Option("--html", metavar="FILE", help="Write a self-contained HTML report to this file.", show_default=False)
]


def compare(
    engines: Engines = None,
    seeds: Seeds = None,
    simulated_only: SimulatedOnly = False,
    live_only: LiveOnly = False,
    quick: Quick = False,
    elections: Elections = False,
    transactions: Transactions = False,
    seconds: Seconds = SECONDS,
    rounds: Rounds = ROUNDS,
    trials: Trials = TRIALS,
    workload: Workload = None,
    workers: Workers = None,
    json: Json = None,
    html: Html = None,
) -> None:
    """Run the engines under the same load and faults, and show which common claims about them the results confirm or refute. The
    evidence and the tables of results follow.

    The simulator counts the messages, bytes, message delays and fsyncs of a write. It also measures elections after crashes, and the
    effects of lagging followers and partitions. The same seeds produce the same table on any machine. Throughput, latency and failover time
    are measured on live nodes, which requires an otherwise idle machine.

    The exit code is 0 for success, 1 if some measurements failed (the table says which and why), 2 for a usage error, and 130 if the
    command was interrupted.

    Examples:

    - `quorate compare --quick`
    - `quorate compare --html compare.html --json compare.json`
    - `quorate compare --engines raft,zab --simulated-only --seeds 1000`
    - `quorate compare --elections --html elections.html`
    - `quorate compare --transactions --html transactions.html`
    - `quorate compare --live-only --seconds 5 --rounds 10`
    - `quorate compare --live-only --workload orders`
    """
    if live_only and (simulated_only or quick):
        raise UsageError("--live-only cannot be combined with --simulated-only or --quick, which skip the live nodes")
    if workload is not None and (simulated_only or quick):
        raise UsageError("--workload applies to live nodes and cannot be combined with --simulated-only or --quick")
    if elections and (live_only or workload is not None):
        raise UsageError("--elections runs in the simulator and cannot be combined with --live-only or --workload")
    if transactions and (elections or simulated_only or quick or engines or workload is not None):
        raise UsageError(
            "--transactions cannot be combined with --elections, --simulated-only, --quick, --engines or --workload; configure "
            "it with --seconds, --rounds and --trials"
        )
    for file in (json, html):
        _check(file)
    if transactions:
        _finish(_transactions(Plan(seconds, rounds, trials)), [], json, html)
        return
    try:
        names = known_engines.check(split_list(engines) if engines else list(ENGINES))
    except known_engines.UnknownEngine as error:
        raise UsageError(error.message) from None
    if not names:
        raise UsageError(f"--engines must list at least one of {', '.join(ENGINES)}")
    if elections:
        results = _elections(names, seeds or (SEEDS_QUICK if quick else SEEDS), workers)
        _finish(results, [(name, "an operator promotes its next leader") for name in names if name not in results.engines], json, html)
        return
    effort = Effort(seeds or SEEDS, LAGS)
    if quick:
        effort = Effort(seeds or SEEDS_QUICK, LAGS_QUICK, shape_seeds_max=1, heavy_seeds_max=1)
    plan = None if simulated_only or quick else Plan(seconds, rounds, trials, None if workload is None else named(workload))
    results = Results(names, facts=facts() | {"timing": known_engines.timing()})
    if workload is not None:
        results.facts["workload"] = workload
    if not live_only:
        results.facts["simulated"] = f"seeds 0 to {effort.seeds - 1} for elections, fewer for more expensive measurements"
        _simulate(steps(names, effort), workers, results)
    _live(plan, results)
    _finish(results, _skipped_measurements(effort, plan, results, live_only=live_only), json, html)


def _check(file: Path | None) -> None:
    """Checks that an output file can be created, so that a bad path is reported before minutes are spent on measurements."""
    if file is not None and (file.is_dir() or not file.absolute().parent.is_dir()):
        raise UsageError(f"cannot write {file}: specify a file in an existing directory")


def _elections(engines: tuple[str, ...], seeds: int, workers: int | None) -> Results:
    """Compares standalone leader election algorithms, which use no log, with the leader election of the consensus engines."""
    results = Results((*ALGORITHMS, *filter(fails_over_automatically, engines)), facts=facts() | {"timing": timing()}, about=ELECTIONS)
    results.facts["simulated"] = f"seeds 0 to {seeds - 1}, fewer for more expensive measurements"
    _simulate(election_steps(results.engines, Effort(seeds, ())), workers, results)
    return results


def _transactions(plan: Plan) -> Results:
    """Compares the transaction modes. The measurement code is loaded through an entry point, because this layer must not import it
    directly.
    """
    [measure] = [point.load() for point in entry_points(group="quorate.comparisons", name="transactions")]
    with progress(1, silent=False) as show:
        results: Results = measure(plan, show)
    return results


def _simulate(work: list[Trial], workers: int | None, results: Results) -> None:
    with progress(sum(step.weight for step in work), silent=False) as show:
        simulate(work, results, show, workers)


def _live(plan: Plan | None, results: Results) -> None:
    if plan is None:
        return
    results.facts["live"] = f"{plan.rounds} rounds of {plan.seconds:g} s per measurement, {plan.trials} failovers per engine"
    with progress(plan.takes_s(len(results.engines)), silent=False) as show:
        measure(results.engines, plan, results, show)


def _skipped_measurements(effort: Effort, plan: Plan | None, results: Results, *, live_only: bool) -> list[tuple[str, str]]:
    """Returns a (description, reason) pair for each measurement that the options exclude."""
    missing = []
    if live_only:
        missing.append(("all simulator measurements", "--live-only"))
    else:
        missing += [(f"a follower {lag:,} writes behind", "--quick") for lag in LAGS if lag not in effort.lags]
        if TEXTBOOK in results.columns():
            slow = [lag for lag in effort.lags if lag > TEXTBOOK_LAG_MAX]
            missing += [(f"{TEXTBOOK} with a follower {lag:,} writes behind", "it backtracks by one entry per round trip") for lag in slow]
    if plan is None:
        missing.append(("throughput, latency and failover on live nodes", "--simulated-only or --quick"))
    elif plan.workload is not None:
        missing.append(("throughput, latency and failover of plain writes", "--workload"))
    return missing


def _finish(results: Results, left_out: list[tuple[str, str]], json: Path | None, html: Path | None) -> None:
    failed = bool(results.missing)
    results.missing += left_out
    _write_results(results, json, html)
    if failed:
        raise ExitWith(Exit.NO)


def _write_results(results: Results, json: Path | None, html: Path | None) -> None:
    width = min(max(shutil.get_terminal_size((WIDTH_MAX, 0)).columns, WIDTH_MIN), WIDTH_MAX)
    for text in table.text(results, width):
        output.line(text)
    if json is not None:
        _write(json, jsons.dumps(results_to_json(results), indent=1) + "\n")
    if html is not None:
        _write(html, render(results))


def _write(file: Path, text: str) -> None:
    try:
        file.write_text(text, "utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}") from None
    output.error_line(f"wrote {file}")


def add_to(app: typer.Typer) -> None:
    app.command("compare", rich_help_panel="Testing")(compare)
