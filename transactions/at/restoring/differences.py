"""Describes for an operator why rows were not restored."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorate.transactions.at.catalogue import Table
from quorate.transactions.at.record import Change
from quorate.transactions.at.rows import Row, identity

SHOWN_MAX = 5
"""The number of rows that a description lists."""
VALUE_LENGTH_MAX = 40


class Difference(NamedTuple):
    text: str
    is_by_others: bool
    """True if another writer has changed the row, and False if the database rejected the undo or did something else."""


def described(differences: Sequence[Difference]) -> str:
    if not differences:
        return ""
    cause = "changed by others since, so not undone" if all(each.is_by_others for each in differences) else "not undone"
    more = f"; and {len(differences) - SHOWN_MAX} more rows" if len(differences) > SHOWN_MAX else ""
    return f"{cause}: {'; '.join(each.text for each in differences[:SHOWN_MAX])}{more}"


def row_name(table: Table, row: Row) -> str:
    return f"{table.name} {', '.join(shown(image) for _, image in identity(table, row))}"


def changed_by_others(table: Table, change: Change, now: Row | None, names: Iterable[str] = ()) -> Difference:
    """`names` are the columns that differ from what the transaction wrote."""
    before, after = change
    name = row_name(table, after or before or {})
    if now is None:
        hidden = " or is hidden by row-level security" * table.has_row_security
        return Difference(f"{name} is missing{hidden}, and this transaction left it as {_values(after or {})}", True)
    if after is None:
        return Difference(f"{name} exists again as {_values(now)}, and this transaction deleted {_values(before or {})}", True)
    columns = (
        f"{each} is {shown(now[each])}, and this transaction wrote {shown(after[each])}"
        + (f" over {shown(before[each])}" if before else "")
        for each in names
    )
    return Difference(f"{name}: {'; '.join(columns)}", True)


def not_restored(table: Table, change: Change, why: str) -> Difference:
    before, after = change
    if before is None or after is None:
        state = "is still there" if before is None else f"is still deleted, and was {_values(before)}"
    else:
        state = f"still has {_values({name: image for name, image in after.items() if image != before[name]})}, and had "
        state += _values({name: image for name, image in before.items() if image != after[name]})
    return Difference(f"{row_name(table, after or before or {})} {state}: {why}", False)


def shown(value: object) -> str:
    text = "NULL" if value is None else str(value)
    return text if len(text) <= VALUE_LENGTH_MAX else f"{text[:VALUE_LENGTH_MAX]}..."


def _values(row: Row) -> str:
    return f"({', '.join(f'{name}={shown(image)}' for name, image in row.items())})"
