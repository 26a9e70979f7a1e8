"""What commands print: text for people, JSON for machines, bytes as they are.

Keys and values are bytes. As text, what is not UTF-8 is shown with backslashes; in JSON it stands under another name, as
base64, so that a reader never mistakes the one for the other.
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
    """One column of a table; numbers stand to the right."""

    title: str
    number: bool = False


def write(text: str) -> None:
    """Text without a line end. BrokenPipeError if the reader has closed the pipe; an OSError that names standard output when its disk is
    full."""
    with _naming_output():
        sys.stdout.write(text)
        sys.stdout.flush()


def line(text: str = "") -> None:
    write(text + "\n")


def error_line(text: str) -> None:
    """Write to standard error; failures are ignored."""
    with suppress(OSError):
        sys.stderr.write(text + "\n")
        sys.stderr.flush()


def raw(data: bytes, *, newline: bool = True) -> None:
    """Bytes exactly as they are."""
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
    """Write nothing more to standard output, so that Python reports no error at exit about buffered output."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def json_text(value: Json) -> str:
    """JSON on one line, in letters that standard output can hold; the others are escaped as JSON escapes them."""
    text = json.dumps(value, ensure_ascii=False)
    if text.isascii():
        return text
    encoding = (getattr(sys.stdout, "encoding", None) or "utf-8").lower().replace("_", "-")
    try:
        text.encode()  # an unpaired surrogate: JSON can escape it, UTF-8 cannot encode it
    except UnicodeEncodeError:
        return json.dumps(value)
    return text if encoding in ("utf-8", "utf8") else json.dumps(value)


def document(value: Json) -> None:
    """One JSON document on one line."""
    line(json_text(value))


def json_bytes(name: str, data: bytes) -> dict[str, Json]:
    """{"value": "text"}, or {"value_base64": "..."} for bytes that are not UTF-8."""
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
    """The bytes that a person typed, also where they are no valid text."""
    return os.fsencode(argument)


def plain_table(columns: Sequence[Column], rows: Iterable[Sequence[str]], *, heading: bool = True) -> str:
    """Aligned columns without any decoration: for pipes and for small answers."""
    titles = [column.title if heading else "" for column in columns]
    cells = [titles, *map(list, rows)]
    widths = [max(len(row[index]) for row in cells) for index in range(len(columns))]
    lines = (
        "  ".join(cell.rjust(width) if column.number else cell.ljust(width) for cell, width, column in zip(row, widths, columns)).rstrip()
        for row in cells[0 if heading else 1 :]
    )
    return "\n".join(lines)


def rich_table(columns: Sequence[Column], rows: Iterable[Sequence[str]], styles: Iterable[str]) -> "Table":
    """The same for a terminal, a colour per row."""
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for column in columns:
        # In a narrow terminal text goes on in the next line; numbers stay whole.
        table.add_column(column.title, justify="right" if column.number else "left", no_wrap=column.number, overflow="fold")
    for row, style in zip(rows, styles):
        table.add_row(*row, style=style)
    return table


def table(columns: Sequence[Column], rows: Sequence[Sequence[str]], styles: Sequence[str] = ()) -> None:
    """A table: coloured on a terminal, aligned text elsewhere."""
    if sys.stdout.isatty():
        from rich.console import Console

        Console().print(rich_table(columns, rows, styles or [""] * len(rows)))
    else:
        line(plain_table(columns, rows))


Show = Callable[[float, str], None]
"""(how much is done, a few words)"""


@contextmanager
def progress(total: float, *, silent: bool) -> Iterator[Show]:
    """Shows a progress bar on standard error if that is a terminal. The bar disappears at the end."""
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
