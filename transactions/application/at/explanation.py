"""Explains what AT mode would do with a statement, without running it."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from sqlalchemy.engine import Connection

from quorate.transactions.application.at.capturing.capture import CaptureContext
from quorate.transactions.application.at.capturing.modifications import targets_of
from quorate.transactions.application.at.catalog import ReferentialAction, Table
from quorate.transactions.application.at.resource_manager import ATDatabase
from quorate.transactions.application.at.syntax.analysis import analyze
from quorate.transactions.application.at.syntax.statement import Insert, Kind, LockingRead, Modification, OnConflict

ROWS_MAX = 5
"""The maximum number of matching rows whose keys are shown."""
PARAMETER = re.compile(r"(?<![:\w]):[A-Za-z_]\w*|\?|%s|\$\d")

UNDO_DESCRIPTIONS = {
    Kind.INSERT: "deletes the new rows, unless another writer has changed them",
    Kind.UPDATE: "restores the old values, unless another writer has changed them",
    Kind.DELETE: "reinserts the rows, unless another writer has used their keys",
}


class Explanation(NamedTuple):
    kind: str
    table: str = ""
    locks: tuple[str, ...] = ()
    """The key columns that identify the locked rows. The rows stay locked until the global transaction is decided."""
    keeps: tuple[str, ...] = ()
    """The columns whose values are saved in the undo log. The undo checks these columns for changes by other writers before it restores a
    row.
    """
    undo: str = ""
    rows: tuple[str, ...] | None = None
    """The keys of the first rows that currently match, or None for an INSERT or a statement with parameters."""
    counts_writes: bool = False
    """True if a trigger or a function might write other rows. If such a write happens, AT mode refuses to commit the session."""
    cascades: tuple[str, ...] = ()
    """The tables whose rows are changed directly by foreign key actions. Those rows are also locked and restored."""

    def lines(self) -> Iterator[str]:
        if not self.table:
            yield "read-only: nothing is locked, and there is nothing to undo"
        else:
            yield f"locks  rows of {self.table} by {', '.join(self.locks)}, until the transaction is decided"
        if self.undo:
            yield f"undo   {self.undo}: {', '.join(self.keeps)}"
        if self.rows is not None:
            found = ", ".join(self.rows[:ROWS_MAX]) + (", ..." if len(self.rows) > ROWS_MAX else "")
            yield f"finds  {found or 'no row'}"
        if self.cascades:
            yield f"also   restores the rows of {', '.join(self.cascades)} that foreign keys change"
        if self.counts_writes:
            yield "checks that no trigger or function writes other rows, and otherwise refuses the session"


async def explain_statement(address: str, text: str) -> Explanation:
    """Explains a statement for the database at `address`. Raises BadRequest with the reason if AT mode refuses the statement."""
    database = ATDatabase("database", address, only_finishes=True)
    try:
        async with database.connections.control() as connection:
            return await connection.run_sync(lambda connection: _explain(database, connection, text))
    finally:
        await database.close()


def _explain(database: ATDatabase, connection: Connection, text: str) -> Explanation:
    capture = CaptureContext(database.images, connection)
    statement = analyze(text, database.images.language).statement
    may_write = database.images.has_hidden_writes
    assigned: dict[str, str] | None = None
    if isinstance(statement, Modification):
        source, table, assigned = targets_of(capture, statement, is_written=False)[0]
        search = statement.with_clause, statement.search
    elif isinstance(statement, Insert):
        source, table = statement.target, capture.catalog.table(statement.target[:2], is_written=False)
    elif isinstance(statement, LockingRead) and statement.sources:
        source, table = statement.sources[0], capture.catalog.table(statement.sources[0][:2], is_written=False)
        search = "", f"FROM {statement.tables} {statement.where and f'WHERE {statement.where}'}"
    else:
        return Explanation(statement.kind.value, counts_writes=may_write and statement.may_change_settings)
    key = table.key or table.stored
    rows = None
    if not isinstance(statement, Insert) and not PARAMETER.search(text):
        names = ", ".join(capture.rows.column(name, source.qualifier) for name in key)
        rows = tuple(" ".join(map(str, row)) for row in capture.sql.rows(f"{search[0]} SELECT {names} {search[1]} LIMIT {ROWS_MAX + 1}"))
    undo = UNDO_DESCRIPTIONS.get(statement.kind, "")
    if isinstance(statement, Insert) and statement.on_conflict in (OnConflict.UPDATE, OnConflict.REPLACE):
        undo = "deletes the new rows and restores the old values, unless another writer has changed them"
    kept = tuple(name for name in table.stored if (name not in table.key if assigned is None else name in assigned))
    cascades = _cascades(capture, table, assigned) if isinstance(statement, Modification) else ()
    counts_writes = may_write or table.may_write_elsewhere
    return Explanation(statement.kind.value, table.name, key, kept if undo else (), undo, rows, counts_writes, cascades)


def _cascades(capture: CaptureContext, table: Table, assigned: dict[str, str] | None) -> tuple[str, ...]:
    if assigned is None:
        found = [each for each in capture.catalog.references(table) if each.on_delete is not ReferentialAction.NONE]
    else:
        references = capture.catalog.references(table, is_update=True) if table.referenced & assigned.keys() else []
        found = [each for each in references if each.on_update is not ReferentialAction.NONE and assigned.keys() & set(each.referenced)]
    return tuple(dict.fromkeys(each.table[1] for each in found))
