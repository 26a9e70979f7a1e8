"""`quorate sim`: runs many simulator seeds, traces a single seed, or shrinks a failing seed."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.options import JsonOption
lazy from quorate.cli.testkit import simulation_runs
lazy from quorate.cli.testkit.ablation_table import run_table
lazy from quorate.cli.testkit.seeds import SeedJob
lazy from quorate.testkit.engine_simulator.ablations import rows_of
lazy from quorate.testkit.engine_simulator.case import Case, parse_numbers
lazy from quorate.testkit.engine_simulator.engines import UnknownEngine, check
lazy from quorate.testkit.seed_runner.command import fresh_seed

SEEDS = 100
STEPS = 10_000
"""The default number of simulated events during which faults are injected. A test checks that this equals the simulator's own default."""
STEPS_MAX = 10_000_000
SEED_MAX = 1 << 62
NODES_MAX = 9
CLIENTS_MAX = 1_000
WORKERS_MAX = 256

MANY, ONE, WORLD = "Many seeds", "One seed", "Simulated system"

Engine = Annotated[
    str, typer.Option("--engine", case_sensitive=False, metavar="NAME", help="The consensus engine to test.", rich_help_panel=WORLD)
]
Nodes = Annotated[
    int | None,
    typer.Option("--nodes", min=1, max=NODES_MAX, help="The initial number of nodes. Default: chosen by the seed.", rich_help_panel=WORLD),
]
Clients = Annotated[
    int | None,
    typer.Option("--clients", min=1, max=CLIENTS_MAX, help="The number of clients. Default: chosen by the seed.", rich_help_panel=WORLD),
]
Steps = Annotated[
    int,
    typer.Option(
        "--steps",
        min=0,
        max=STEPS_MAX,
        help="The number of events during which faults may occur. Afterwards, the cluster must make progress.",
        rich_help_panel=WORLD,
    ),
]
Ablation = Annotated[
    str | None,
    typer.Option("--ablation", metavar="NAME", help="Remove this safeguard, for example to see a failing run.", rich_help_panel=WORLD),
]
Ablations = Annotated[
    bool,
    typer.Option(
        "--ablations",
        help="Remove the safeguards one at a time, and print the seed and the invariant that detect each removal.",
        rich_help_panel=MANY,
    ),
]
Seeds = Annotated[
    int | None,
    typer.Option(
        "--seeds",
        "-n",
        min=1,
        max=SEED_MAX,
        help=f"The number of seeds to run. Default: {SEEDS}, or as many as --for allows.",
        rich_help_panel=MANY,
    ),
]
FirstSeed = Annotated[
    int | None, typer.Option("--first-seed", min=0, max=SEED_MAX, help="The first seed. Default: 0.", rich_help_panel=MANY)
]
Fresh = Annotated[
    bool, typer.Option("--fresh", help="Derive the first seed from the current time, so that the seeds are new.", rich_help_panel=MANY)
]
For = Annotated[
    float | None,
    typer.Option("--for", metavar="SECONDS", min=0.1, max=1e7, help="Start no new seeds after this long.", rich_help_panel=MANY),
]
Workers = Annotated[
    int | None,
    typer.Option(
        "--workers", "-w", min=1, max=WORKERS_MAX, help="The number of worker processes. Default: one per core.", rich_help_panel=MANY
    ),
]
Seed = Annotated[int | None, typer.Option("--seed", "-s", min=0, max=SEED_MAX, help="Run only this seed.", rich_help_panel=ONE)]
Only = Annotated[
    str | None,
    typer.Option(
        "--only",
        metavar="3,5-9|none",
        help="Inject only these faults, identified by their sequence numbers in the run.",
        rich_help_panel=ONE,
    ),
]
Trace = Annotated[bool, typer.Option("--trace", help="Print the last lines of the trace.", rich_help_panel=ONE)]
WholeTrace = Annotated[bool, typer.Option("--whole-trace", help="Print the whole trace.", rich_help_panel=ONE)]
TraceFile = Annotated[
    Path | None, typer.Option("--trace-file", metavar="FILE", help="Write the whole trace to this file.", rich_help_panel=ONE)
]
Shrink = Annotated[
    bool,
    typer.Option(
        "--shrink",
        help="Reduce a failing run to a minimal one that still fails. With many seeds, reduce the first seed that fails.",
        rich_help_panel=ONE,
    ),
]


def sim(
    engine: Engine = "raft",
    nodes: Nodes = None,
    clients: Clients = None,
    steps: Steps = STEPS,
    ablation: Ablation = None,
    seeds: Seeds = None,
    first_seed: FirstSeed = None,
    fresh: Fresh = False,
    seconds: For = None,
    workers: Workers = None,
    ablations: Ablations = False,
    seed: Seed = None,
    only: Only = None,
    trace: Trace = False,
    whole_trace: WholeTrace = False,
    trace_file: TraceFile = None,
    shrink: Shrink = False,
    json: JsonOption = False,
) -> None:
    """Search for bugs in a consensus engine by simulating it under random faults and checking all invariants.

    A seed determines everything: the nodes, links, disks, clocks, clients, and the schedule of faults. The same seed produces the same run
    on any machine.

    The exit code is 0 if all invariants held, 1 if an invariant was violated, 2 for a usage error, 4 if a worker process died, and 130 if
    the command was interrupted.

    Examples:

    - `quorate sim --engine raft --seeds 1000`
    - `quorate sim --fresh --for 60`
    - `quorate sim --seed 7 --trace`
    - `quorate sim --seed 7 --shrink`
    - `quorate sim --ablations`
    - `quorate sim --ablation VotesTwice --seeds 20 --shrink`
    """
    job = SeedJob(
        checked_engine(engine),
        Case(seed or 0, steps, nodes, clients, None if only is None else numbers(only)),
        checked_ablation(engine, ablation),
    )
    many = {"--first-seed": first_seed, "--fresh": fresh or None, "--for": seconds, "--workers": workers}
    single = {"--only": only, "--trace": trace or None, "--whole-trace": whole_trace or None, "--trace-file": trace_file}
    if ablations:
        world = {"--nodes": nodes, "--clients": clients, "--ablation": ablation, "--seed": seed, "--shrink": shrink or None}
        reject_options(
            {**many, **single, **world}, "cannot be combined with --ablations; use --seeds to set how many seeds to try for each ablation"
        )
        run_table(engine, seeds, json=json)
    elif seed is not None:
        reject_options({"--seeds": seeds, **many}, "applies to many seeds and cannot be combined with --seed")
        simulation_runs.run_one(job, simulation_runs.ReportOptions(trace or whole_trace, whole_trace, trace_file, shrink, json))
    else:
        reject_options(single, "applies to a single seed and requires --seed")
        if fresh and first_seed is not None:
            raise UsageError("--fresh and --first-seed are mutually exclusive, because --fresh chooses the first seed")
        first = fresh_seed() if fresh else first_seed or 0
        if fresh:
            output.error_line(f"first seed: {first}")  # Print this immediately, so that an interrupted run can be repeated.
        simulation_runs.run_many(job, first, seeds or (None if seconds else SEEDS), workers, seconds, small=shrink, json=json)


def reject_options(given: Mapping[str, object], reason: str) -> None:
    """Raises UsageError if any of these options was given."""
    for option, value in given.items():
        if value is not None:
            raise UsageError(f"{option} {reason}")


def checked_engine(engine: str) -> str:
    try:
        return check(engine)
    except UnknownEngine as error:
        raise UsageError(str(error)) from None


def checked_ablation(engine: str, name: str | None) -> str | None:
    """Returns `name` after checking that it identifies one of the engine's removable safeguards."""
    if name is None:
        return None
    names = [row.name for row in rows_of(engine)]
    if name not in names:
        raise UsageError(f"{engine} has no ablation {name!r}; available ablations: {', '.join(sorted(names)) or 'none yet'}")
    return name


def numbers(text: str) -> frozenset[int]:
    try:
        return parse_numbers(text)
    except ValueError as error:
        raise UsageError(f"--only: {error}") from None


def add_to(app: typer.Typer) -> None:
    app.command("sim", rich_help_panel="Testing")(sim)
