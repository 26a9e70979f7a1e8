"""Builds the messages that tell an operator why rows were not restored."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorate.transactions.application.at.catalog import Table
from quorate.transactions.application.at.record import Change
from quorate.transactions.application.at.rows import Row, identity

SHOWN_MAX = 5
"""The maximum number of rows that a message lists."""
VALUE_LENGTH_MAX = 40


class Difference(NamedTuple):
    text: str
    is_dirty_write: bool
    """True if another writer has changed the row. False if the database rejected the undo or produced a different result."""


def describe_differences(differences: Sequence[Difference]) -> str:
    if not differences:
        return ""
    cause = "changed by another writer, so not undone" if all(each.is_dirty_write for each in differences) else "not undone"
    more = f"; and {len(differences) - SHOWN_MAX} more rows" if len(differences) > SHOWN_MAX else ""
    return f"{cause}: {'; '.join(each.text for each in differences[:SHOWN_MAX])}{more}"


def row_name(table: Table, row: Row) -> str:
    return f"{table.name} {', '.join(format_image(image) for _, image in identity(table, row))}"


def dirty_write(table: Table, change: Change, now: Row | None, names: Iterable[str] = ()) -> Difference:
    """Describes a row that another writer has changed. `names` lists the columns that differ from the after image."""
    before, after = change
    name = row_name(table, after or before or {})
    if now is None:
        hidden = " or is hidden by row-level security" * table.has_row_security
        return Difference(f"{name} is missing{hidden}, but this transaction left it as {_values(after or {})}", True)
    if after is None:
        return Difference(f"{name} exists again as {_values(now)}, but this transaction deleted {_values(before or {})}", True)
    columns = (
        f"{each} is {format_image(now[each])}, but this transaction wrote {format_image(after[each])}"
        + (f" over {format_image(before[each])}" if before else "")
        for each in names
    )
    return Difference(f"{name}: {'; '.join(columns)}", True)


def not_restored(table: Table, change: Change, reason: str) -> Difference:
    before, after = change
    if before is None or after is None:
        state = "still exists" if before is None else f"is still deleted, and its original values were {_values(before)}"
    else:
        state = f"still has {_values({name: image for name, image in after.items() if image != before[name]})} instead of "
        state += _values({name: image for name, image in before.items() if image != after[name]})
    return Difference(f"{row_name(table, after or before or {})} {state}: {reason}", False)


def format_image(value: object) -> str:
    text = "NULL" if value is None else str(value)
    return text if len(text) <= VALUE_LENGTH_MAX else f"{text[:VALUE_LENGTH_MAX]}..."


def _values(row: Row) -> str:
    return f"({', '.join(f'{name}={format_image(image)}' for name, image in row.items())})"
