"""Reads undo records of format 1, which an earlier release may have left in `quorate_undo`. Nothing writes them.

The format is `[1, left, steps]`. `left` lists the final state of all rows as `[qualified name, columns, rows, keys of deleted rows]`.
`steps` lists `[kind, qualified name, columns, before images]` for each statement, latest first. Every row begins with the primary key.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from quorate.transactions.application.at.catalog import Catalog, Column, QualifiedName, Settings, Table
from quorate.transactions.application.at.dialects.postgresql import SETTINGS
from quorate.transactions.application.at.record import Change, TableChanges, UndoStep
from quorate.transactions.application.at.rows import Identity, Row, RowAccess, identity


def steps_of(catalog: Catalog, rows: RowAccess, left: Sequence[Any], steps: Sequence[Any], recorded_settings: str) -> list[UndoStep]:
    """Converts a format 1 record to steps. The after image of each statement is derived by working backwards from the final state."""

    def row_of(table: Table, columns: Sequence[str], values: Sequence[Any]) -> Row:
        return {
            name: _image(rows, column, image, recorded_settings) if column else image
            for name, image in zip(columns, values)
            if not ((column := table.columns.get(name)) and name not in table.stored)
        }

    state: dict[tuple[QualifiedName, Identity], Row | None] = {}
    for qualified_name, columns, present, _ in left:
        table = catalog.table(qualified_name)
        state |= {(qualified_name, identity(table, row)): row for row in (row_of(table, columns, values) for values in present)}
    settings = _settings(rows, recorded_settings)
    found = []
    for kind, qualified_name, columns, images in steps:
        table, changes = catalog.table(qualified_name), []
        for before in (row_of(table, columns, values) for values in images):
            key = qualified_name, identity(table, before)
            after = state.get(key)
            if kind == "update" and after is not None:
                changed = [name for name in before if name in table.key or before[name] != after[name]]
                changes.append(Change({name: before[name] for name in changed}, {name: after[name] for name in changed}))
                state[key] = after | before
            else:
                changes.append(Change(None, after) if kind == "insert" else Change(before, None))
                state[key] = changes[-1].before
        # Format 1 does not record which columns the statement assigned, so every changed column is compared.
        names = dict.fromkeys(name for change in changes for row in change for name in row or ())
        found.append(UndoStep(settings, [TableChanges(qualified_name, tuple(names), table.key, tuple(names), changes)]))
    return found[::-1]


def _settings(rows: RowAccess, recorded: str) -> Settings:
    if rows.images.language == "postgres":
        return dict(zip(SETTINGS, recorded.split(";")))
    return {"time_zone": "+00:00"} if rows.images.language == "mysql" else {}


def _image(rows: RowAccess, column: Column, image: Any, time_zone: str) -> Any:
    if rows.images.language == "sqlite":
        return rows.images.decoded(column, image)
    if rows.images.language == "mysql" and column.type == "timestamp" and isinstance(image, datetime):  # It is stored as local time.
        [(in_utc,)] = rows.sql.rows("SELECT CAST(CONVERT_TZ({0}, {1}, '+00:00') AS CHAR)", image, time_zone)
        return datetime.fromisoformat(in_utc).replace(tzinfo=UTC)
    return image
