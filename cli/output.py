"""Prints the output of commands as human-readable text, JSON or raw bytes.

Keys and values are bytes. In text output, invalid UTF-8 is shown with backslash escapes. In JSON, such a value is encoded as base64 under a
different field name, so that a consumer cannot mistake it for text.
"""

import base64
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from rich.table import Table

    from quorate.cluster.kv_api.results import KeyValue

Json = str | int | float | bool | None | Sequence["Json"] | Mapping[str, "Json"]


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
        sys.stdout.write(text)
        sys.stdout.flush()


def line(text: str = "") -> None:
    write(text + "\n")


def error_line(text: str) -> None:
    """Writes a line to standard error, ignoring failures."""
    with suppress(OSError):
        sys.stderr.write(text + "\n")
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
        raise OSError(error.errno, error.strerror, "standard output") from None


def discard_output() -> None:
    """Redirects standard output to the null device, so that Python does not report an error about buffered output at exit."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def json_text(value: Json) -> str:
    """Returns single-line JSON. Non-ASCII characters are escaped unless standard output can encode them as UTF-8."""
    text = json.dumps(value, ensure_ascii=False)
    if text.isascii():
        return text
    encoding = (getattr(sys.stdout, "encoding", None) or "utf-8").lower().replace("_", "-")
    try:
        text.encode()  # JSON can escape an unpaired surrogate, but UTF-8 cannot encode it.
    except UnicodeEncodeError:
        return json.dumps(value)
    return text if encoding in ("utf-8", "utf8") else json.dumps(value)


def document(value: Json) -> None:
    """Prints a JSON document on one line."""
    line(json_text(value))


def json_bytes(name: str, data: bytes) -> dict[str, Json]:
    """Returns {name: text}, or {name + "_base64": ...} if the bytes are not valid UTF-8."""
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode("ascii")}


def item_json(item: "KeyValue") -> dict[str, Json]:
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
    cells = [titles, *map(list, rows)]
    widths = [max(len(row[index]) for row in cells) for index in range(len(columns))]
    lines = (
        "  ".join(cell.rjust(width) if column.number else cell.ljust(width) for cell, width, column in zip(row, widths, columns)).rstrip()
        for row in cells[0 if heading else 1 :]
    )
    return "\n".join(lines)


def rich_table(columns: Sequence[Column], rows: Iterable[Sequence[str]], styles: Iterable[str]) -> "Table":
    """Builds a table for a terminal, with one style per row."""
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for column in columns:
        # In a narrow terminal, text wraps to the next line, but numbers are never split.
        table.add_column(column.title, justify="right" if column.number else "left", no_wrap=column.number, overflow="fold")
    for row, style in zip(rows, styles):
        table.add_row(*row, style=style)
    return table


def table(columns: Sequence[Column], rows: Sequence[Sequence[str]], styles: Sequence[str] = ()) -> None:
    """Prints a table, in colour on a terminal and as aligned text otherwise."""
    if sys.stdout.isatty():
        from rich.console import Console

        Console().print(rich_table(columns, rows, styles or [""] * len(rows)))
    else:
        line(plain_table(columns, rows))


ProgressCallback = Callable[[float, str], None]
"""A function that updates a progress bar. Its arguments are the amount of work completed and a short description."""


@contextmanager
def progress(total: float, *, silent: bool) -> Iterator[ProgressCallback]:
    """Shows a temporary progress bar if standard error is a terminal. Yields a function that updates the bar."""
    if silent or not sys.stderr.isatty():
        yield lambda done, words: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (BarColumn(), TextColumn("{task.percentage:>3.0f} %"), TimeRemainingColumn(), TextColumn("{task.description}", markup=False))
    with Progress(*columns, console=Console(stderr=True), transient=True) as bars:
        task = bars.add_task("", total=total)

        def show(done: float, words: str) -> None:
            bars.update(task, completed=min(done, total), description=words)

        yield show
