"""`quorate runs`: shows and resets the records of jobs that run once per period."""

from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column
from quorate.cli.primitives.backend_selection import Use, with_backend
lazy from quorate.primitives.coordination.once import read_runs, run_to_json


@common_options(backend=True)
def runs(
    invocation: Invocation,
    name: Annotated[str | None, typer.Argument(metavar="NAME", show_default=False, help="Show the recent runs of this job.")] = None,
    reset: Annotated[bool, typer.Option("--reset", help="Delete the job's record, so that it can run again in this period.")] = False,
) -> None:
    """Show the last run of each job that uses `quorate lock --once-per` or `OncePerPeriod`.

    A run in the state "started" is in progress if `quorate locks` lists its lock, and was interrupted otherwise. Exits with code 1 if the
    named job has no record.

    Examples:

    - `quorate runs`
    - `quorate runs nightly-report --reset`
    """
    if reset:
        if name is None:
            raise UsageError("--reset needs the name of a job")
        is_found = with_backend(invocation, lambda backend: backend._job_records().delete(name), Use.CHANGE)
        if invocation.json:
            output.document({"reset": is_found})
        elif is_found:
            output.line(f"reset {name}")
    else:
        jobs = with_backend(invocation, lambda backend: read_runs(backend._job_records(), name), Use.READ)
        shown = [(job, run) for job, recorded in jobs.items() for run in (recorded if name else recorded[:1])]
        is_found = bool(shown)
        if invocation.json:
            output.document({"runs": [{"name": job, **run_to_json(run)} for job, run in shown]})
        elif is_found:
            rows = [[job, f"{run.called_at:%Y-%m-%d %H:%M:%S}", run.state, run.who] for job, run in shown]
            output.table([Column("NAME"), Column("CALLED (UTC)"), Column("STATE"), Column("PROCESS")], rows)
    if not is_found:
        if not invocation.json:
            output.line("no runs are recorded" if name is None else f"no runs of {name!r} are recorded")
        raise ExitWith(Exit.NO if name else Exit.OK)


def add_to(app: typer.Typer) -> None:
    app.command("runs", rich_help_panel="Locks")(runs)
