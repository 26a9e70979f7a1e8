"""Divides a batch (an executemany, such as an ORM flush) into parts whose rows can be captured together.

The rows of an INSERT are joined into one statement. The statements of an UPDATE or DELETE run unchanged, between one query that reads and
locks all of their rows and one that reads the rows again.

Invariant: a part has the same effect as its statements would have one at a time, and writes no row twice.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import batched, groupby
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.application.at.capturing.capture import CaptureContext
from quorate.transactions.application.at.capturing.modifications import SelectedRows, Target, targets_of
from quorate.transactions.application.at.capturing.new_rows import CONSTANT, given_columns
from quorate.transactions.application.at.rows import UNLIMITED, Row, any_of, batch_size, labelled
from quorate.transactions.application.at.sql import MARKER, Values, repeated
from quorate.transactions.application.at.syntax.statement import Insert, Kind, Modification, OnConflict


class Part(NamedTuple):
    """Consecutive statements of a batch."""

    batch: Sequence[Values]
    locked: SelectedRows | None = None
    """The row that each statement writes, or None if the statements must be captured one at a time."""


def is_joined_by_driver(capture: CaptureContext, statement: Insert) -> bool:
    """Returns True if the driver would send the batch as one INSERT, as MySQL drivers do if the row consists of placeholders."""
    return (
        capture.images.language == "mysql" and bool(statement.row) and all(MARKER.fullmatch(each.strip()) for each in statement.values[0])
    )


def can_join(capture: CaptureContext, statement: Insert) -> bool:
    """Returns True if one INSERT with all rows of the batch has the same effect as one INSERT for each row."""
    if not statement.row or statement.on_conflict not in (OnConflict.FAIL, OnConflict.IGNORE):
        return False
    table = capture.catalog.table(statement.target[:2])
    if capture.images.language == "mysql":  # LAST_INSERT_ID() would return the first generated key instead of the last.
        generated = {name for name, column in table.columns.items() if column.is_auto_increment}
        return statement.on_conflict is OnConflict.FAIL and generated.issubset(given_columns(statement, table))
    return not table.checks_whole_insert


def joined(capture: CaptureContext, statement: Insert, batch: Sequence[Values]) -> Insert:
    """Returns one INSERT with all rows of the batch, and binds its parameters."""
    capture.sql.values = [value for values in batch for value in values]
    values = tuple(zip(*(repeated(each, len(batch), len(batch[0])) for each in statement.values[0])))
    rows = ", ".join([f"({', '.join(row)})" for row in values])
    return replace(
        statement, values=values, text=statement.text.replace(statement.row, rows), head=statement.head.replace(statement.row, rows)
    )


def parts(capture: CaptureContext, statement: Modification, batch: Sequence[Values]) -> Iterator[Part]:
    """Yields the parts of a batch in order. The caller must run each part before it takes the next.

    A statement that matches no row, or the row of an earlier statement, is left to the capture of single statements.
    """
    target = targets_of(capture, statement)[0]
    if len(batch) < capture.images.batch_rows_min or (key := _named_key(statement, target)) is None:
        yield Part(batch)
        return
    for chunk in batched(batch, batch_size(len(MARKER.findall(statement.where)) * 2), strict=False):
        found = _lock_rows(capture, statement, target, key, chunk)
        capture.cascaded.clear()
        for is_found, group in groupby(range(len(chunk)), found.__contains__):
            indexes = list(group)
            # A foreign key action on the table can make the remaining images stale.
            is_usable = is_found and len(indexes) > 1 and target.table not in capture.cascaded
            locked = SelectedRows(target, [found[index] for index in indexes], {}) if is_usable else None
            yield Part(chunk[indexes[0] : indexes[-1] + 1], locked)


def _named_key(statement: Modification, target: Target) -> list[str] | None:
    """Returns the expression for each column of the table's key, or None if the statement could write a row that has not been locked.

    Without a key, a DELETE can meet a row that was inserted after the locking read. The row count reveals that unless rows can be skipped.
    """
    table = target.table
    given = {table.find(name): values for name, values in statement.equalities if all(map(CONSTANT.fullmatch, values))}
    if statement.with_clause or statement.tail or not statement.is_repeatable or not given:
        return None
    if not table.key and (Kind.DELETE in table.triggered or table.is_partitioned or table.has_row_security):
        return None
    if any(len(given.get(name, ())) != 1 or name in (target.assigned or ()) or table.columns[name].is_computed for name in table.key):
        return None
    return [given[name][0] for name in table.key]


def _lock_rows(capture: CaptureContext, statement: Modification, target: Target, key: list[str], batch: Sequence[Values]) -> dict[int, Row]:
    """Reads and locks the rows that the statements match. Returns each row under the index of the first statement that matches it."""
    images, rows = capture.images, capture.rows
    source, table, assigned = target
    capture.sql.values = [value for values in batch for value in values]
    conditions = repeated(statement.where, len(batch), len(batch[0]))
    if len(key) == 1:
        selected = f"{rows.column(table.key[0])} IN ({', '.join(repeated(key[0], len(batch), len(batch[0])))})"
    else:
        selected = any_of(conditions)
    # Only the database knows which values are equal, so it also finds each row's statement.
    first = f"CASE {' '.join([f'WHEN {condition} THEN {index}' for index, condition in enumerate(conditions)])} END"
    may_change = table.imaged if assigned is None or table.has_triggers else {*table.key, *assigned, *table.referenced}
    names = [name for name in table.imaged if name in may_change]
    alias = f" AS {source.qualifier}" if source.alias != source.name else ""
    if table.has_row_security:  # A policy can call a function.
        capture.audit.start()
    try:
        matched = capture.sql.rows(
            f"SELECT {labelled([first, *rows.expressions(table, names)])} FROM {table.sql}{alias}{rows.key_hint(table)} WHERE {selected} "
            f"ORDER BY 1 LIMIT {UNLIMITED}{images.locks if assigned is None else images.update_locks}{table.comment}"
        )
    except BadRequest:  # The query exceeds max_allowed_packet.
        return {}
    found = {index: rows.decoded(table, names, values) for index, *values in matched if index is not None}
    return found if len(found) == sum(row[0] is not None for row in matched) else {}
