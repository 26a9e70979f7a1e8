"""`quorate verify`: checks whether a consistent service could have produced a recorded history.

The exit code is 0 if the history is valid, 1 if it is invalid, and 2 if the verdict is unknown. A usage error results in code 64, and a
file that cannot be read or checked results in code 65.

With several files, the worst result determines the exit code. An invalid history is the worst result, because it proves a violation
regardless of the other files. Next is a file that could not be checked, followed by an unknown verdict.
"""

import re
import shlex
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from typer.core import TyperCommand

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, Misused
from quorate.cli.options import JsonOption
from quorate.errors import BadRequest, QuorateError
from quorate.units import parse_size
lazy from quorate.cli.testkit import verdict_output
lazy from quorate.testkit.checkers.checks import CHECKS, check, find_checker
lazy from quorate.testkit.checkers.histories.files import read, read_stream
lazy from quorate.testkit.checkers.verdict import Budget
lazy from quorate.testkit.reports.page import CheckedHistory, render
lazy from quorate.testkit.reports.serialization import report_to_json

STDIN = "-"
TIME_LIMIT_S = 60.0
MEMORY_LIMIT = "2G"
STATE_BYTES = 200
"""The estimated memory used by each state that the linearizability search stores. A register's state was measured at 127 bytes, and more
complex states need more.
"""
WORST_FIRST = (1, Exit.UNREADABLE, 2, 0)
"""The per-file exit codes from worst to best: invalid, not checked, unknown, valid."""


class VerifyCommand(TyperCommand):
    """A command that exits with code 64 on a usage error. It cannot use the usual code, 2, because that code reports the
    verdict UNKNOWN.
    """

    def make_context(self, *words: object, **options: object) -> typer.Context:
        try:
            return super().make_context(*words, **options)  # type: ignore[arg-type, return-value]
        except Exception as error:
            # Typer does not export its usage error class, so identify such errors by their exit code.
            if getattr(error, "exit_code", None) == Exit.USAGE:
                error.exit_code = Exit.MISUSED  # type: ignore[attr-defined]
            raise


def verify(
    files: Annotated[list[str], typer.Argument(metavar="FILE...", help="The history files. `-` reads standard input.")],
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            "-m",
            case_sensitive=False,
            metavar="MODEL",
            help="The model to check the history against. Default: the model named in the file.",
            show_default=False,
        ),
    ] = None,
    level: Annotated[
        str | None,
        typer.Option(
            "--level",
            "-l",
            case_sensitive=False,
            metavar="LEVEL",
            help="The isolation level to check. Applies only to the `list-append` model.",
            show_default=False,
        ),
    ] = None,
    html: Annotated[
        Path | None,
        typer.Option("--html", metavar="OUT", help="Write a self-contained HTML report to this file.", show_default=False),
    ] = None,
    time_limit: Annotated[
        float, typer.Option("--time-limit", min=0.001, metavar="SECONDS", help="The time limit for each file.")
    ] = TIME_LIMIT_S,
    memory_limit: Annotated[
        str,
        typer.Option(
            "--memory-limit", metavar="SIZE", help="The memory limit of the checker, such as 512M or 2GB. Units are powers of 1,024."
        ),
    ] = MEMORY_LIMIT,
    json: JsonOption = False,
) -> None:
    """Check a recorded history for linearizability, serializability or completeness.

    FILE contains either JSON lines as Quorate records them, or a Jepsen history (EDN operations or the older log format).

    The exit code is 0 if the history is valid, 1 if it is invalid (the operations that prove this are shown), and 2 if a limit was reached
    before a verdict. It is 64 for a usage error, and 65 if a file cannot be read or is not a history for the model. With several files, the
    worst result determines the exit code. From worst to best, the order is 1, 65, 2, 0.

    Examples:

    - `quorate verify run.jsonl`
    - `quorate verify store/history.edn --model cas --html report.html`
    - `quorate verify runs/*.jsonl --json | jq -r '.verdict + " " + .file'`
    """
    _check_names(model, level)
    options = _options(level, time_limit, memory_limit)
    budget = Budget(time_limit, max(_bytes_of(memory_limit) // STATE_BYTES, 1))
    judged: list[CheckedHistory] = []
    codes: set[int] = set()
    for file in files:
        try:
            with output.spinner(f"checking {_name(file)}"):
                checked = _check_file(file, model, level, budget, options)
        except (QuorateError, OSError) as error:
            output.error_line(f"error: {_message(file, error)}")
            codes.add(int(Exit.UNREADABLE))
            continue
        if codes and not json:
            _print(output.line)
        _print(partial(_show, checked, json=json))
        codes.add(checked.verdict.answer.exit_code)
        if html:
            judged.append(checked)
    if html:
        _write(html, judged)
    raise ExitWith(next(code for code in WORST_FIRST if code in codes))


def _check_names(model: str | None, level: str | None) -> None:
    """Validates the model and level names before any file is read. For an unknown name, raises a `Misused` error that lists the valid
    names.
    """
    if model is not None:
        try:
            find_checker(model, level)
        except BadRequest as error:
            raise Misused(error.message) from None
    levels = {each for check in CHECKS.values() for each in check.levels}
    if level is not None and level not in levels:
        raise Misused(f"--level must be one of {', '.join(sorted(levels))}, got {level!r}")


def _bytes_of(size: str) -> int:
    try:
        return parse_size(re.sub(r"(?i)(?<=[kmg])b\s*$", "", size))  # In this option, 2GB is 2 GiB.
    except ValueError as error:
        raise Misused(f"--memory-limit: {error}") from None


def _options(level: str | None, time_limit: float, memory_limit: str) -> list[str]:
    """Returns the options to include in the command that reproduces this check. Options with default values are omitted."""
    words = ["--level", level] if level else []
    words += ["--time-limit", f"{time_limit:g}"] if time_limit != TIME_LIMIT_S else []
    return words + (["--memory-limit", memory_limit] if memory_limit != MEMORY_LIMIT else [])


def _name(file: str) -> str:
    return "standard input" if file == STDIN else file


def _check_file(file: str, model: str | None, level: str | None, budget: Budget, options: list[str]) -> CheckedHistory:
    """Checks one file and returns the verdict. Raises BadHistory, BadRequest or OSError."""
    history = read_stream(sys.stdin.buffer, _name(file)) if file == STDIN else read(file)
    chosen = model or history.facts.get("model")
    if not isinstance(chosen, str):
        raise BadRequest(f"{_name(file)} does not specify a model to check against; use --model with one of {', '.join(CHECKS)}")
    verdict = check(history, chosen, budget, level=level)
    return CheckedHistory(history, verdict, shlex.join(["quorate", "verify", file, "--model", chosen, *options]))


def _message(file: str, error: QuorateError | OSError) -> str:
    """Returns the message of an error, making sure that it names the file."""
    if isinstance(error, QuorateError):
        return error.message if _name(file) in error.message else f"{_name(file)}: {error.message}"
    return f"cannot read {_name(file)}: {error.strerror or error}"


def _show(checked: CheckedHistory, *, json: bool) -> None:
    if json:
        output.document(report_to_json(checked.history, checked.verdict))
    else:
        verdict_output.show(checked.history, checked.verdict)


def _print(act: Callable[[], None]) -> None:
    """Calls a function that prints output, and catches any write error.

    The exit code must reflect the verdict even if standard output is closed or the disk is full.
    """
    try:
        act()
        sys.stdout.flush()
    except OSError as error:
        if not isinstance(error, BrokenPipeError):
            output.error_line(f"error: cannot write to standard output: {error.strerror}")
        output.discard_output()


def _write(path: Path, judged: list[CheckedHistory]) -> None:
    if not judged:
        output.error_line(f"{path} was not written, because no history was checked")
        return
    try:
        path.write_text(render(judged), "utf-8")
    except OSError as error:
        raise Misused(f"cannot write {path}: {error.strerror}") from None
    output.error_line(f"wrote {path}")


def add_to(app: typer.Typer) -> None:
    app.command("verify", rich_help_panel="Testing", cls=VerifyCommand)(verify)
