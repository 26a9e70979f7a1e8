"""`quorate chaos run` runs a scenario and reports a verdict. `quorate chaos scenarios` lists the built-in scenarios.

The exit code is 0 if the run passed, 1 if it found a violation, and 2 if the verdict is unknown or inconclusive. An invalid command or
scenario results in code 64. An unavailable cluster results in the same exit codes as for other commands.
"""

import asyncio
import os
import secrets
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, Misused
from quorate.cli.invocation import Invocation
from quorate.cli.options import JsonOption, common_options
from quorate.cli.output import Column
from quorate.cli.testkit.verification import VerifyCommand
from quorate.errors import BadRequest
from quorate.inputs.files import exists
from quorate.testkit.chaos.faults.kinds import NotAFault
from quorate.text import counted
lazy from quorate.cluster.security.tls.credentials import VARIABLES
lazy from quorate.cluster.targets import Target
lazy from quorate.protocols.engines import ENGINES
lazy from quorate.testkit.chaos import scenario_files
lazy from quorate.testkit.chaos.checks.resource_growth import format_growth, growth_summary, growths
lazy from quorate.testkit.chaos.execution import execute
lazy from quorate.testkit.chaos.faults.units import long_duration_ms
lazy from quorate.testkit.chaos.overrides import overrides_of
lazy from quorate.testkit.chaos.record import FaultBand, RunRecord
lazy from quorate.testkit.chaos.run import HISTORY, STATES_MAX, RunOptions
lazy from quorate.testkit.chaos.scenario import Scenario
lazy from quorate.testkit.chaos.schedule import Unplannable, schedule
lazy from quorate.testkit.chaos.workloads import KEYS, named
lazy from quorate.testkit.chaos.workloads.workload import Workload
lazy from quorate.testkit.chaos.yaml_tree import BadScenario
lazy from quorate.testkit.checkers.verdict import Budget

ENGINE_DEFAULT = "raft"
SEED_BITS = 31
CHECK_TIMEOUT_S = 120.0


@common_options(proxy=True, timeout=None)
def run(
    invocation: Invocation,
    scenario: Annotated[
        str | None,
        typer.Argument(
            metavar="[SCENARIO]",
            show_default=False,
            help="A name from `quorate chaos scenarios`, or a .yaml file. Some workloads have a default scenario.",
        ),
    ] = None,
    engine: Annotated[
        str | None,
        typer.Option("--engine", case_sensitive=False, metavar="NAME", help="The consensus engine of the cluster to start. Default: raft."),
    ] = None,
    seed: Annotated[
        int | None, typer.Option("--seed", metavar="N", min=0, help="The random seed for the faults and clients. Default: a new seed.")
    ] = None,
    workload: Annotated[
        str | None,
        typer.Option(
            "--workload",
            case_sensitive=False,
            metavar="NAME",
            help="The name of the client workload. Installed services can provide additional workloads. Default: `keys`.",
        ),
    ] = None,
    duration: Annotated[
        str | None, typer.Option("--duration", metavar="TIME", help="How long to inject faults, such as 30s or 10m.")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", metavar="DIR", help="The directory for the history, record and report. Default: a new temporary directory."),
    ] = None,
    check_limit: Annotated[
        float, typer.Option("--check-limit", metavar="SECONDS", min=1, help="The time limit of each checker.")
    ] = CHECK_TIMEOUT_S,
) -> None:
    """Inject faults into a cluster under load, heal them, and check the responses that its clients received.

    The command starts its own cluster behind a fault proxy, unless --compose, --data, --endpoints or --proxy selects a running one.
    Environment variables alone never select one. On a running cluster, it touches only its own keys and removes them.

    It applies load and injects faults according to the scenario and the seed. It then heals its own faults, waits for the nodes to
    converge, reads every key from every node, and runs the checkers. All observations are written to the --out directory.

    The exit code is 0 if the run passed, 1 if it found a violation, and 2 if the verdict is unknown or inconclusive (which is not a pass).
    If the command or scenario is invalid, nothing is started and the exit code is 64. It is 5 if the cluster does not suit the scenario.
    On Ctrl-C, SIGTERM or a closed terminal, the run heals its own faults before the command exits.

    Examples:

    - `quorate chaos run leader-kill-loop`
    - `quorate --compose chaos run jitter-and-reorder --out run`
    - `quorate chaos run everything --engine zab --seed 7 --duration 10m`
    - `quorate chaos run mine.yaml --data ./cluster --json | jq -r .verdict`
    - `quorate chaos run --workload transactions`
    """
    kind = _workload(workload)
    if scenario is None and not kind.scenario:
        raise Misused("SCENARIO is required: specify a name from `quorate chaos scenarios`, or a .yaml file")
    try:
        found = scenario_files.find(scenario or kind.scenario)
        duration_s = _seconds(duration) if duration else found.duration_s
    except BadScenario as error:
        raise Misused(error.message) from None
    chosen = _engine(found, engine) or ("" if invocation.selection else ENGINE_DEFAULT)
    if invocation.data or not invocation.selection:
        invocation.refuse_credentials(Misused)
    try:
        target = invocation.target() if invocation.selection else None
        options = _run_options(found, scenario or "", chosen, seed, duration_s, out, check_limit, workload)
        record = _run(options, target, quiet=invocation.json)
    except BadRequest as error:  # Its usual exit code would read as a verdict.
        raise Misused(error.message) from None
    if invocation.json:
        output.line(record.to_json())
    else:
        _show(record, options.directory)
    raise ExitWith(record.verdict.exit_code)


def _workload(name: str | None) -> type[Workload]:
    try:
        return named(name or KEYS)
    except BadRequest as error:
        raise Misused(f"--workload: {error.message}") from None


def _seconds(text: str) -> float:
    try:
        return long_duration_ms("--duration", text) / 1_000
    except NotAFault as error:
        raise Misused(error.message) from None


def _engine(scenario: Scenario, engine: str | None) -> str:
    if engine is not None and engine not in ENGINES:
        raise Misused(f"--engine must be one of {', '.join(ENGINES)}, got {engine!r}")
    if engine and scenario.engine and engine != scenario.engine:
        raise Misused(f"scenario {scenario.name} requires the {scenario.engine} engine; omit --engine {engine}")
    return engine or scenario.engine


def _run_options(
    scenario: Scenario,
    word: str,
    engine: str,
    seed: int | None,
    duration_s: float,
    out: Path | None,
    check_limit: float,
    workload: str | None,
) -> RunOptions:
    chosen = secrets.randbits(SEED_BITS) if seed is None else seed
    try:
        schedule(scenario, chosen, duration_s)
    except Unplannable as error:
        raise Misused(f"--duration: {error.message}") from None
    directory = out if out is not None else Path(tempfile.mkdtemp(prefix=f"quorate-{scenario.name}-"))
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise Misused(f"cannot create {directory}: {error.strerror}") from None
    if exists(directory / HISTORY):
        raise Misused(f"{directory} already contains the history of another run; specify a new directory with --out")
    budget = Budget(check_limit, STATES_MAX)
    return RunOptions(scenario, engine, chosen, duration_s, directory.absolute(), word, budget, workload or KEYS)


def _run(options: RunOptions, target: Target | None, *, quiet: bool) -> RunRecord:
    # Workloads create their own clients, some in other processes. Those clients read the environment, which must therefore hold the
    # target's credentials and no others.
    credentials = target.credentials.as_environment() if target is not None else {}
    for variable in VARIABLES.values():
        os.environ.pop(variable, None)
    os.environ.update(credentials)

    def report_progress(words: str) -> None:
        # Closing the terminal ends the run, but a failed write must not interrupt the healing.
        if not quiet:
            output.error_line(words)

    try:
        return execute(options, report_progress, target=target)
    except asyncio.CancelledError:
        output.error_line("interrupted before any fault was injected")
        raise ExitWith(Exit.INTERRUPTED) from None


def _show(record: RunRecord, directory: Path) -> None:
    output.line(f"{record.verdict.value.upper()}  {record.name} ({record.engine}, seed {record.seed})")
    for reason in record.reasons:
        output.line(f"  {reason}")
    counts = record.counts
    output.line()
    output.line(
        f"{counts.operations:,} operations: {counts.acknowledged:,} acknowledged, {counts.failed:,} failed, {counts.unknown:,} unknown; "
        f"{counted(len(record.faults), 'fault')}"
    )
    output.line(" ".join(filter(None, (growth_summary(record.held), format_growth(growths(record.held))))))
    bands = {band.id: band for band in record.faults}
    rows = []
    for gap in record.gaps:
        band = bands[gap.fault]
        touched = ", ".join(f"{what}: {count:,}" for what, count in band.touched.items() if count)
        times = [_ms(time) for time in (gap.first_error_ms, gap.election_ms, gap.unavailable_ms, gap.heal_to_first_success_ms)]
        rows.append([*_interval(band, record), band.text, touched or ("nothing" if band.touched else "not counted"), *times])
    rows += [[*_interval(band, record), f"foreign: {band.text}", *"-----"] for band in record.foreign_faults]
    titles = ("AT", "FOR", "FAULT", "AFFECTED", "FIRST ERROR", "ELECTION", "UNAVAILABLE", "RECOVERY AFTER HEAL")
    output.table([Column(title) for title in titles], rows)
    output.line()
    output.line(f"Target: {record.target}")
    output.line(f"Replay: {record.command}")
    output.line(f"Report, record, history and available logs: {directory}")


def _interval(band: FaultBand, record: RunRecord) -> tuple[str, str]:
    """Returns when a fault began, and for how long it was in force."""
    lasted_ms = (record.duration_ms if band.end_ms is None else band.end_ms) - band.start_ms
    early = " (ended early)" if band.planned_end_ms else " (in part)" if band.ended_early else ""
    if band in record.faults and overrides_of(band, record.faults, record.duration_ms):
        early += " (partly overridden)"
    return f"{band.start_ms / 1_000:.1f} s", f"{lasted_ms / 1_000:.1f} s{early}"


def _ms(time: float | None) -> str:
    return "-" if time is None else f"{time:,.0f} ms"


def scenarios(json: JsonOption = False) -> None:
    """List the built-in scenarios of `quorate chaos run`.

    Scenarios marked as controls are expected to end with the verdict VIOLATED. They demonstrate that the checkers can detect violations.

    Examples:

    - `quorate chaos scenarios`
    - `quorate chaos scenarios --json | jq -r '.[] | select(.control | not) | .name'`
    """
    found = [scenario_files.named(name) for name in scenario_files.names()]
    if json:
        output.document(
            [
                {"name": each.name, "doc": each.doc, "nodes": each.nodes, "engine": each.engine, "control": each.expect.control}
                for each in found
            ]
        )
        return
    rows = [[each.name, str(each.nodes), each.doc] for each in sorted(found, key=lambda each: (each.expect.control, each.name))]
    output.table([Column("NAME"), Column("NODES"), Column("WHAT")], rows)


def add_to(app: typer.Typer) -> None:
    """Adds `run` and `scenarios` to the `quorate chaos` command group."""
    app.command("run", cls=VerifyCommand)(run)
    app.command("scenarios")(scenarios)
