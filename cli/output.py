"""Prints the output of commands as human-readable text, JSON or raw bytes.

Invariant: text is never interpreted, either by Rich as markup and emoji codes or by the terminal as control characters. Only `raw` writes
data unchanged. No other module imports Rich. A command needs `visible` only for bytes, or to keep a name on one line outside a table.

Keys and values are bytes. In text output, invalid UTF-8 is shown with backslash escapes. In JSON, such a value is encoded as base64 under a
different field name, so that a consumer cannot mistake it for text.
"""

import base64
import errno
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import NamedTuple

lazy from rich import box
lazy from rich.console import Console, Group
lazy from rich.live import Live
lazy from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
lazy from rich.table import Table
lazy from rich.text import Text

from quorate.text import escape_controls, visible
lazy from quorate.cluster.kv_api.results import KeyValue

type Json = str | int | float | bool | Sequence[Json] | Mapping[str, Json] | None
type LiveView = Iterable[Text | Table]


class Column(NamedTuple):
    """A table column. Numeric columns are right-aligned."""

    title: str
    number: bool = False


def write(text: str) -> None:
    """Writes text to standard output without adding a newline.

    Raises `BrokenPipeError` if the reader has closed the pipe. Other failures, such as a full disk, raise an `OSError` whose file name is
    "standard output".
    """
    with _naming_output():
        sys.stdout.write(escape_controls(text))
        sys.stdout.flush()


def line(text: str = "") -> None:
    write(text + "\n")


def without_passwords(text: str) -> str:
    """Masks the passwords of URLs in text that quotes the command line. A password may contain any character, so more may be masked."""
    return re.sub(r"(?is)(://[^:/]*:)(?!.*password=).*(?=@)|(://[^:/]*:(?=.*@)|password=).*", r"\1\2***", text)


def error_line(text: str) -> None:
    """Writes a line to standard error, ignoring failures."""
    with suppress(OSError):
        sys.stderr.write(escape_controls(text) + "\n")
        sys.stderr.flush()


def raw(data: bytes, *, newline: bool = True) -> None:
    """Writes bytes to standard output without decoding them."""
    with _naming_output():
        sys.stdout.flush()
        sys.stdout.buffer.write(data + b"\n" if newline else data)
        sys.stdout.buffer.flush()


@contextmanager
def _naming_output() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(errno.EPIPE if is_closed_pipe(error) else error.errno, error.strerror, "standard output") from None


def is_closed_pipe(error: OSError) -> bool:
    """Returns True if a write failed because the reader has closed the pipe, which Windows can report as EINVAL."""
    return isinstance(error, BrokenPipeError) or (error.errno == errno.EINVAL and sys.platform == "win32")


def discard_output() -> None:
    """Redirects standard output to the null device, so that Python does not report an error about buffered output at exit."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def document(value: Json) -> None:
    """Prints a JSON document on one line."""
    line(json.dumps(value))


def json_bytes(name: str, data: bytes) -> dict[str, Json]:
    """Returns {name: text}, or {name + "_base64": ...} if the bytes are not valid UTF-8."""
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode("ascii")}


def item_json(item: KeyValue) -> dict[str, Json]:
    return {
        **json_bytes("key", item.key),
        **json_bytes("value", item.value),
        "create_revision": item.create_revision,
        "mod_revision": item.mod_revision,
        "version": item.version,
        "lease": item.lease,
    }


def bytes_of(argument: str) -> bytes:
    """Returns the original bytes of a command-line argument, even if they are not valid text."""
    return os.fsencode(argument)


def plain_table(columns: Sequence[Column], rows: Iterable[Sequence[str]], *, heading: bool = True) -> str:
    """Formats a table as aligned columns without decoration, for pipes and short results."""
    titles = [column.title if heading else "" for column in columns]
    cells = [list(map(visible, row)) for row in (titles, *rows)]
    widths = [max(len(row[index]) for row in cells) for index in range(len(columns))]
    lines = (
        "  ".join(cell.rjust(width) if column.number else cell.ljust(width) for cell, width, column in zip(row, widths, columns)).rstrip()
        for row in cells[0 if heading else 1 :]
    )
    return "\n".join(lines)


def rich_table(columns: Sequence[Column], rows: Iterable[Sequence[str]], styles: Iterable[str]) -> Table:
    """Builds a table for a terminal, with one style per row."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for column in columns:
        # In a narrow terminal, text wraps to the next line, but numbers are never split.
        table.add_column(visible(column.title), justify="right" if column.number else "left", no_wrap=column.number, overflow="fold")
    for row, style in zip(rows, styles):
        table.add_row(*map(visible, row), style=style)
    return table


def table(columns: Sequence[Column], rows: Sequence[Sequence[str]], styles: Sequence[str] = ()) -> None:
    """Prints a table, in colour on a terminal and as aligned text otherwise."""
    if sys.stdout.isatty():
        _console().print(rich_table(columns, rows, styles or [""] * len(rows)))
    else:
        line(plain_table(columns, rows))


def _console(*, stderr: bool = False) -> Console:
    return Console(stderr=stderr, markup=False, emoji=False, highlight=False)


def styled(text: str, style: str = "") -> Text:
    """Returns text in a Rich style, such as "bold", for `live`."""
    return Text(escape_controls(text), style=style)


def headline(label: str, style: str, rest: str) -> None:
    """Prints a line that begins with a label, which has the given style on a terminal."""
    if sys.stdout.isatty():
        _console().print(styled(label, style), styled(rest), sep="  ")
    else:
        line(f"{label}  {rest}")


@contextmanager
def live() -> Iterator[Callable[[LiveView], None]]:
    """Yields a function that replaces a live view with the given results of `styled` and `rich_table`."""
    view = Live(console=_console(), auto_refresh=False)
    try:
        view.start()
        yield lambda parts: view.update(Group(*parts), refresh=True)
    finally:
        with _naming_output():  # Rich writes to a pipe only when the view ends.
            view.stop()


def spinner(text: str) -> AbstractContextManager[object]:
    """Shows a temporary spinner if standard error is a terminal."""
    return _console(stderr=True).status(styled(text)) if sys.stderr.isatty() else nullcontext()


ProgressCallback = Callable[[float, str], None]
"""A function that updates a progress bar. Its arguments are the amount of work completed and a short description."""


@contextmanager
def progress(total: float, *, silent: bool) -> Iterator[ProgressCallback]:
    """Shows a temporary progress bar if standard error is a terminal. Yields a function that updates the bar."""
    if silent or not sys.stderr.isatty():
        yield lambda done, words: None
        return
    columns = (BarColumn(), TextColumn("{task.percentage:>3.0f} %"), TimeRemainingColumn(), TextColumn("{task.description}", markup=False))
    with Progress(*columns, console=_console(stderr=True), transient=True) as bars:
        task = bars.add_task("", total=total)

        def show(done: float, words: str) -> None:
            bars.update(task, completed=min(done, total), description=visible(words))

        yield show
