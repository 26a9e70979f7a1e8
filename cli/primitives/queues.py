"""`quorate queue`: inspects a work queue and manages its dead letters."""

from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.clock import unix_ms
from quorate.text import counted, visible
from quorate.units import format_duration
lazy from quorate.primitives.coordination.queue import DeadLetter, Queue

SHOWN_LENGTH = 60
"""The maximum number of characters that a table shows of a job's value or error message."""

HELP = """Inspect a work queue, and list, requeue or discard its dead letters.

Examples:

- `quorate queue stats mail`
- `quorate queue dead mail`
"""
queue_app = typer.Typer(help=HELP, no_args_is_help=True, rich_markup_mode="markdown")

NameArgument = Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The name of the queue.")]
NumbersArgument = Annotated[
    list[int] | None,
    typer.Argument(
        metavar="[NUMBER]...",
        min=0,
        show_default=False,
        help="The dead letters to select, by the numbers that `quorate queue dead` shows. Default: all.",
    ),
]


@queue_app.command("stats")
@common_options()
def stats(invocation: Invocation, name: NameArgument) -> None:
    """Count the waiting, running and delayed jobs of a queue, and its dead letters.

    Example:

    - `quorate queue stats mail --json`
    """
    counts = asdict(_with_queue(invocation, name, lambda queue: queue.stats()))
    if invocation.json:
        output.document(counts)
    else:
        output.table([Column(state.upper(), number=True) for state in counts], [[f"{count:,}" for count in counts.values()]])


@queue_app.command("dead")
@common_options()
def dead(
    invocation: Invocation,
    name: NameArgument,
    after: Annotated[
        int, typer.Option("--after", min=0, metavar="NUMBER", help="List only dead letters whose number is greater than this.")
    ] = 0,
    limit: Annotated[int, typer.Option("--limit", min=1, metavar="N", help="The maximum number of dead letters to list.")] = 100,
) -> None:
    """List the dead letters of a queue: the jobs that have used up their attempts.

    Example:

    - `quorate queue dead mail --after 1042`
    """
    found = _with_queue(invocation, name, lambda queue: queue.dead_letters(after=after, limit=limit + 1))
    letters = found[:limit]
    if invocation.json:
        output.document([_letter_json(letter) for letter in letters])
    elif letters:
        columns = [*(Column(title, number=True) for title in ("NUMBER", "ATTEMPTS", "AGE")), Column("ERROR"), Column("VALUE")]
        output.table(columns, [_letter_row(letter) for letter in letters])
    else:
        output.line("no dead letters")
    if len(found) > limit:
        output.error_line(f"there are more dead letters; continue with --after {letters[-1].number}")


@queue_app.command("retry")
@common_options()
def retry(invocation: Invocation, name: NameArgument, numbers: NumbersArgument = None) -> None:
    """Requeue dead letters as new jobs at the back of the queue. Exits with code 1 if any of the given dead letters does not exist.

    Example:

    - `quorate queue retry mail`
    """
    count = _with_queue(invocation, name, lambda queue: queue.revive(numbers or None))
    _report(count, numbers, "requeued", json=invocation.json)


@queue_app.command("drop")
@common_options()
def drop(invocation: Invocation, name: NameArgument, numbers: NumbersArgument = None) -> None:
    """Discard dead letters permanently. Exits with code 1 if any of the given dead letters does not exist.

    Example:

    - `quorate queue drop mail 1042`
    """
    count = _with_queue(invocation, name, lambda queue: queue.drop(numbers or None))
    _report(count, numbers, "dropped", json=invocation.json)


def _with_queue[T](invocation: Invocation, name: str, work: Callable[[Queue], Awaitable[T]]) -> T:
    return invocation.with_client(lambda client: work(Queue(name, on=client)))


def _report(count: int, numbers: list[int] | None, verb: str, *, json: bool) -> None:
    if json:
        output.document({"count": count})
    else:
        output.line(f"{counted(count, 'dead letter')} {verb}")
    if count < len(set(numbers or ())):
        raise ExitWith(Exit.NO)


def _letter_row(letter: DeadLetter) -> list[str]:
    texts = [visible(letter.error.encode()), visible(letter.value)]
    shown = [text if len(text) <= SHOWN_LENGTH else f"{text[:SHOWN_LENGTH]}..." for text in texts]
    return [str(letter.number), str(letter.attempts), format_duration(max(0, unix_ms() - letter.died_ms)), *shown]


def _letter_json(letter: DeadLetter) -> dict[str, Json]:
    details: dict[str, Json] = {"attempts": letter.attempts, "died_ms": letter.died_ms, "error": letter.error}
    return {"number": letter.number, **output.json_bytes("value", letter.value), **details}


def add_to(app: typer.Typer) -> None:
    app.add_typer(queue_app, name="queue", rich_help_panel="Queues")
