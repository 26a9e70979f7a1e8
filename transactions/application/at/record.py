"""Encodes the undo record of one local transaction, which holds the before and after images of each statement.

Format 2 is the msgpack array `[2, steps, null]`. A step is `[settings, tables]`, and a table is `[qualified name, columns, key, written,
changes]`. A change is `[before, after]`, where each item is either null or a map from a column index to its image.
"""

from collections.abc import Iterable, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

from msgpack import ExtType, packb, unpackb

from quorate.transactions.application.at.catalog import QualifiedName, Settings
from quorate.transactions.application.at.rows import Row
from quorate.transactions.application.at.sql import SqlExecutor

FORMAT = 2
STATEMENT_BYTES = 2048
"""The space for the SQL around an undo record, including the statements that are sent together with it to commit."""
COLUMN_BYTES = 128
"""The space for the SQL around one value in a statement that restores a row."""


class Change(NamedTuple):
    """The before and after images of one row. If an update does not change the key, the images contain only the key and the changed
    columns.
    """

    before: Row | None
    after: Row | None


class TableChanges(NamedTuple):
    """The changes that one statement made to one table, together with the columns and key that the table had when the statement ran."""

    qualified_name: QualifiedName
    columns: tuple[str, ...]
    key: tuple[str, ...]
    written: tuple[str, ...]
    """The columns that the statement assigned. Any other column that an update changed was set by the database."""
    changes: list[Change]


class UndoStep(NamedTuple):
    """The changes of one statement, with parent tables before their children."""

    settings: Settings
    tables: list[TableChanges]


def pack(steps: Iterable[UndoStep]) -> bytes:
    """Encodes the steps, which must be in execution order."""
    encoded = [(dict(step.settings), [_encoded(table) for table in step.tables]) for step in steps]
    packed: bytes = packb((FORMAT, encoded, None), default=_extension)
    return packed


def check_record_size(sql: SqlExecutor, steps: Sequence[UndoStep]) -> None:
    """Raises BadRequest unless the undo record can be stored, and each of its rows can be restored, with one statement.

    Both statements hold their data in hexadecimal.
    """
    if sql.has_packet_limit and steps:
        column_count = max(len(table.columns) for step in steps for table in step.tables)
        sql.check_size("the undo record in hexadecimal", 2 * len(pack(steps)) + STATEMENT_BYTES + COLUMN_BYTES * column_count)


def decode(data: bytes) -> tuple[int, Any, Any]:
    """Unpacks an undo record into a triple: its format number, followed by the two format-specific items."""
    format, first, second = unpackb(data, ext_hook=_from_extension, use_list=False, strict_map_key=False)
    if format > FORMAT:
        raise ValueError(f"the undo record has format {format}, but this release reads only formats up to {FORMAT}")
    return format, first, second


def steps_of(encoded: Sequence[Any]) -> list[UndoStep]:
    """Decodes the steps of a format 2 undo record. The steps are the second item of the record's array."""
    return [UndoStep(settings, [_decoded(*table) for table in tables]) for settings, tables in encoded]


def _encoded(table: TableChanges) -> tuple[object, ...]:
    indexes = {name: index for index, name in enumerate(table.columns)}
    changes = [[{indexes[name]: row[name] for name in row} if row else None for row in change] for change in table.changes]
    return table.qualified_name, table.columns, table.key, table.written, changes


def _decoded(
    qualified_name: QualifiedName, columns: tuple[str, ...], key: tuple[str, ...], written: tuple[str, ...], changes: Any
) -> TableChanges:
    rows = [Change(*(row and {columns[index]: image for index, image in row.items()} for row in change)) for change in changes]
    return TableChanges(qualified_name, columns, key, written, rows)


def _extension(value: object) -> ExtType:
    match value:
        case Decimal():
            return ExtType(1, str(value).encode())
        case datetime():
            return ExtType(2, value.isoformat().encode())
        case date():
            return ExtType(3, value.isoformat().encode())
        case timedelta():
            return ExtType(4, packb((value.days, value.seconds, value.microseconds)))
        case _:
            raise TypeError(f"an undo record cannot hold a value of type {type(value).__name__}")


def _from_extension(code: int, data: bytes) -> object:
    match code:
        case 1:
            return Decimal(data.decode())
        case 2:
            return datetime.fromisoformat(data.decode())
        case 3:
            return date.fromisoformat(data.decode())
        case 4:
            days, seconds, microseconds = unpackb(data)
            return timedelta(days, seconds, microseconds)
        case _:
            raise ValueError(f"the undo record has a value with the unknown extension type {code}")
