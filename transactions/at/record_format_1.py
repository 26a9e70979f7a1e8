"""Converts undo records of format 1, which a process of an older release may have left in `quorate_undo`.

Format 1 is `[1, left, steps]`. `left` lists the final state of all rows as `[place, columns, rows, keys of deleted rows]`. `steps` lists
`[kind, place, columns, rows before]` for each statement, the latest first. Every row begins with the table's primary key.
"""

from collections.abc import Sequence
from typing import Any

from quorate.transactions.at.catalogue import Catalogue, Place, Table
from quorate.transactions.at.record import Change, Step, TableChanges
from quorate.transactions.at.rows import Identity, Row, Rows, identity


def converted(catalogue: Catalogue, rows: Rows, left: Sequence[Any], steps: Sequence[Any], recorded_settings: str) -> list[Step]:
    """Derives the image after each statement by walking back from the final state."""

    def row_of(table: Table, columns: Sequence[str], values: Sequence[Any]) -> Row:
        return {
            name: rows.images.image_of_format_1(rows.sql, column, image, recorded_settings) if column else image
            for name, image in zip(columns, values)
            if not ((column := table.columns.get(name)) and name not in table.stored)
        }

    state: dict[tuple[Place, Identity], Row | None] = {}
    for place, columns, present, _ in left:
        table = catalogue.table(place)
        state |= {(place, identity(table, row)): row for row in (row_of(table, columns, values) for values in present)}
    settings = rows.images.settings_of_format_1(recorded_settings)
    found = []
    for kind, place, columns, images in steps:
        table, changes = catalogue.table(place), []
        for before in (row_of(table, columns, values) for values in images):
            key = place, identity(table, before)
            after = state.get(key)
            if kind == "update" and after is not None:
                changed = [name for name in before if name in table.key or before[name] != after[name]]
                changes.append(Change({name: before[name] for name in changed}, {name: after[name] for name in changed}))
                state[key] = after | before
            else:
                changes.append(Change(None, after) if kind == "insert" else Change(before, None))
                state[key] = changes[-1].before
        # The format does not say which columns the statement assigned, so every changed column is compared.
        names = dict.fromkeys(name for change in changes for row in change for name in row or ())
        found.append(Step(settings, [TableChanges(place, tuple(names), table.key, tuple(names), changes)]))
    return found[::-1]
