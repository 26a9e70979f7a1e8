"""`quorate chaos report`: generates the HTML report of a chaos run from the run's JSON record.

The exit code is 0 if the report was written, regardless of the run's verdict. It is 64 for a usage error or if the report cannot be
written, and 65 if the record cannot be read.
"""

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, Misused
from quorate.cli.options import JsonOption
from quorate.cli.testkit.verification import VerifyCommand
lazy from quorate.testkit.chaos.record import BadRecord, read
lazy from quorate.testkit.chaos.report.page import write_report


def report(
    record: Annotated[
        Path, typer.Argument(metavar="RECORD.json", help="The JSON file in which `quorate chaos run` recorded the run.", show_default=False)
    ],
    to: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE.html",
            help="The report file. Default: the path of the record, with the suffix .html.",
            show_default=False,
        ),
    ] = None,
    json: JsonOption = False,
) -> None:
    """Write the report of a chaos run as a self-contained HTML file.

    The report shows the verdict, the command that replays the run, and a timeline of faults, leaders, operations and latencies. It also
    shows which nodes could reach each other at any moment, the key whose check failed, and the messages between the nodes around the time
    of the first violation.

    The exit code is 0 if the report was written, regardless of the verdict. It is 64 if the report cannot be written, and 65 if the input
    cannot be read or is not the record of a run.

    Examples:

    - `quorate chaos report run.json`
    - `quorate chaos report run.json --output report.html`
    """
    page = to or record.with_suffix(".html")
    if page == record:
        raise Misused(f"the report would overwrite its input file {page}; specify another file with --output")
    try:
        run = read(record)
    except (BadRecord, OSError) as error:
        message = error.message if isinstance(error, BadRecord) else f"cannot read {record}: {error.strerror or error}"
        output.error_line(f"error: {message}")
        raise ExitWith(Exit.UNREADABLE) from None
    try:
        write_report(run, page)
    except OSError as error:
        raise Misused(f"cannot write {page}: {error.strerror}") from None
    if json:
        output.document({"report": str(page), "verdict": run.verdict.value})
    else:
        output.line(f"{run.verdict.value.upper()}  {run.name}, {run.engine}, seed {run.seed}")
        output.line(f"wrote {page}")


def add_to(chaos: typer.Typer) -> None:
    """Adds `report` to the `quorate chaos` command group."""
    chaos.command("report", cls=VerifyCommand)(report)
