"""`quorate compare`: the engines under the same load and faults, in the simulator and on live nodes."""

import json as jsons
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.output import progress
from quorate.inputs.values import split_list

if TYPE_CHECKING:
    from quorate.testkit.comparison.live import Plan
    from quorate.testkit.comparison.results import Results
    from quorate.testkit.comparison.simulated import Effort, Step

SEEDS = 100
SEEDS_QUICK = 15
SEEDS_MAX = 100_000
SECONDS = 0.7
ROUNDS = 6
"""The fewest that give a confidence interval (testkit/comparison/measurements.py)."""
TRIALS = 6
WORKERS_MAX = 256
LAGS_QUICK = (0, 1_000)
WIDTH_MIN, WIDTH_MAX = 100, 170

Engines = Annotated[
    str | None,
    typer.Option(
        "--engines", case_sensitive=False, metavar="LIST", help="Which, as raft,zab. Default: all that there are.", show_default=False
    ),
]
Seeds = Annotated[
    int | None,
    typer.Option(
        "--seeds",
        "-n",
        min=1,
        max=SEEDS_MAX,
        help=f"Crashes simulated for each kind of election; what costs more gets fewer. Default: {SEEDS}.",
        show_default=False,
    ),
]
SimulatedOnly = Annotated[bool, typer.Option("--simulated-only", help="No live nodes.")]
LiveOnly = Annotated[bool, typer.Option("--live-only", help="No simulator.")]
Quick = Annotated[bool, typer.Option("--quick", help="A first look: simulated only, few seeds, no lag of 100,000 writes.")]
Elections = Annotated[
    bool,
    typer.Option(
        "--elections", help="Only how leaders are elected: the engines beside bully, Chang-Roberts and Hirschberg-Sinclair. Simulated."
    ),
]
Transactions = Annotated[
    bool,
    typer.Option(
        "--transactions",
        help="Only transactions: the same transfer between two databases by every kind, on a PostgreSQL server that is started for it.",
    ),
]
Seconds = Annotated[float, typer.Option("--seconds", "-s", metavar="SECONDS", min=0.1, max=600, help="Of each cell on live nodes.")]
Rounds = Annotated[int, typer.Option("--rounds", min=1, max=1_000, help="Rounds on live nodes; each takes every cell on every engine.")]
Trials = Annotated[int, typer.Option("--trials", min=0, max=1_000, help="How often the leader of each engine is killed on live nodes.")]
Workload = Annotated[
    str | None,
    typer.Option(
        "--workload",
        case_sensitive=False,
        metavar="NAME",
        help="What clients do on live nodes: that of an installed service. Default: writes.",
        show_default=False,
    ),
]
Workers = Annotated[
    int | None, typer.Option("--workers", "-w", min=1, max=WORKERS_MAX, help="Processes that simulate. Default: one per core.")
]
Json = Annotated[Path | None, typer.Option("--json", metavar="FILE", help="Write all figures there.", show_default=False)]
Html = Annotated[
    Path | None, typer.Option("--html", metavar="FILE", help="Write the page there: one file that needs no network.", show_default=False)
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
    """Run the engines through the same load and faults; print one table, and the claims that it confirms or refutes.

    The simulator counts: messages, bytes, delays and fsyncs of a write, elections after crashes, followers that lag, partitions. The same
    seeds give the same table, anywhere. Live nodes give times: throughput, latency, failover; they want a quiet machine.

    Exit codes: 0 done, 1 done but something could not be measured (the table says what and why), 2 usage, 130 interrupted.

    Examples:

    - `quorate compare --quick`
    - `quorate compare --html compare.html --json compare.json`
    - `quorate compare --engines raft,zab --simulated-only --seeds 1000`
    - `quorate compare --elections --html elections.html`
    - `quorate compare --transactions --html transactions.html`
    - `quorate compare --live-only --seconds 5 --rounds 10`
    - `quorate compare --live-only --workload orders`
    """
    from quorate.protocols.engines import ENGINES
    from quorate.testkit.chaos.workloads import named
    from quorate.testkit.comparison import engines as known_engines
    from quorate.testkit.comparison.live import Plan
    from quorate.testkit.comparison.results import LAGS, Results
    from quorate.testkit.comparison.simulated import Effort, steps
    from quorate.testkit.machine import facts

    if live_only and (simulated_only or quick):
        raise UsageError("--live-only leaves the simulator out, --simulated-only and --quick the live nodes: give one of them")
    if workload is not None and (simulated_only or quick):
        raise UsageError("--workload is for live nodes, which --simulated-only and --quick leave out: give one of them")
    if elections and (live_only or workload is not None):
        raise UsageError("--elections is simulated, --live-only and --workload are for live nodes: give one of them")
    if transactions and (elections or simulated_only or quick or engines or workload is not None):
        raise UsageError("--transactions compares no engines and has nothing simulated: give it --seconds, --rounds and --trials alone")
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
        raise UsageError(f"--engines names no engine; there are {', '.join(ENGINES)}")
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
        results.facts["simulated"] = f"seeds 0 to {effort.seeds - 1} for elections, fewer where a seed costs more"
        _simulate(steps(names, effort), workers, results)
    _live(plan, results)
    _finish(results, _left_out(effort, plan, results, live_only=live_only), json, html)


def _check(file: Path | None) -> None:
    """Report a file that cannot be written before minutes of measuring, not after."""
    if file is not None and (file.is_dir() or not file.absolute().parent.is_dir()):
        raise UsageError(f"{file} cannot be written: give a file in an existing folder")


def _elections(engines: tuple[str, ...], seeds: int, workers: int | None) -> "Results":
    """The algorithms that elect without a log beside those engines that elect."""
    from quorate.testkit.comparison.engines import elects, timing
    from quorate.testkit.comparison.results import ELECTIONS, Results
    from quorate.testkit.comparison.simulated import Effort, election_steps
    from quorate.testkit.engine_simulator.measuring.agreement import ALGORITHMS
    from quorate.testkit.machine import facts

    results = Results((*ALGORITHMS, *filter(elects, engines)), facts=facts() | {"timing": timing()}, about=ELECTIONS)
    results.facts["simulated"] = f"seeds 0 to {seeds - 1}, fewer where a seed costs more"
    _simulate(election_steps(results.engines, Effort(seeds, ())), workers, results)
    return results


def _transactions(plan: "Plan") -> "Results":
    """Measured by a package that stands above this one."""
    from importlib.metadata import entry_points

    [measure] = [point.load() for point in entry_points(group="quorate.comparisons", name="transactions")]
    with progress(1, silent=False) as show:
        results: Results = measure(plan, show)
    return results


def _simulate(work: "list[Step]", workers: int | None, results: "Results") -> None:
    from quorate.testkit.comparison.simulated import simulate

    with progress(sum(step.weight for step in work), silent=False) as show:
        simulate(work, results, show, workers)


def _live(plan: "Plan | None", results: "Results") -> None:
    if plan is None:
        return
    from quorate.testkit.comparison.live import measure

    results.facts["live"] = f"{plan.rounds} rounds of {plan.seconds:g} s a cell, {plan.trials} failovers an engine"
    with progress(plan.takes_s(len(results.engines)), silent=False) as show:
        measure(results.engines, plan, results, show)


def _left_out(effort: "Effort", plan: "Plan | None", results: "Results", *, live_only: bool) -> list[tuple[str, str]]:
    """What the options leave out, in words."""
    from quorate.testkit.comparison.results import LAGS, TEXTBOOK, TEXTBOOK_LAG_MAX

    missing = []
    if live_only:
        missing.append(("everything that the simulator counts", "--live-only"))
    else:
        missing += [(f"a follower {lag:,} writes behind", "--quick") for lag in LAGS if lag not in effort.lags]
        if TEXTBOOK in results.columns():
            slow = [lag for lag in effort.lags if lag > TEXTBOOK_LAG_MAX]
            missing += [(f"{TEXTBOOK} with a follower {lag:,} writes behind", "it goes back by one entry a round trip") for lag in slow]
    if plan is None:
        missing.append(("throughput, latency and failover on live nodes", "--simulated-only or --quick"))
    elif plan.workload is not None:
        missing.append(("throughput, latency and failover of plain writes", "--workload"))
    return missing


def _finish(results: "Results", left_out: list[tuple[str, str]], json: Path | None, html: Path | None) -> None:
    failed = bool(results.missing)
    results.missing += left_out
    _tell(results, json, html)
    if failed:
        raise ExitWith(Exit.NO)


def _tell(results: "Results", json: Path | None, html: Path | None) -> None:
    from quorate.testkit.comparison import table

    width = min(max(shutil.get_terminal_size((WIDTH_MAX, 0)).columns, WIDTH_MIN), WIDTH_MAX)
    for text in table.text(results, width):
        output.line(text)
    if json is not None:
        from quorate.testkit.comparison.serialization import results_to_json

        _write(json, jsons.dumps(results_to_json(results), indent=1) + "\n")
    if html is not None:
        from quorate.testkit.comparison.page import render

        _write(html, render(results))


def _write(file: Path, text: str) -> None:
    try:
        file.write_text(text, "utf-8")
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}") from None
    output.error_line(f"wrote {file}")


def add_to(app: typer.Typer) -> None:
    app.command("compare", rich_help_panel="Testing")(compare)
