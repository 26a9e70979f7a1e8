"""Makes a write wait for the global locks of the rows that it names by key but does not write.

An undecided transaction may have inserted, changed or deleted such a row, and its rollback would remove the reason for skipping the row.
The database does not always lock a skipped row, so that rollback can finish at any time. The rows are therefore read again after the wait.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice, product

from quorate.errors import own_refusal
from quorate.transactions.application.at.capturing.capture import CaptureContext, WrittenRows
from quorate.transactions.application.at.capturing.locking_reads import WaitForRows, identifying
from quorate.transactions.application.at.capturing.new_rows import CONSTANT, constant_rows, equal_to, given_columns
from quorate.transactions.application.at.catalog import Table
from quorate.transactions.application.at.rows import UNLIMITED, Identity, any_of, identity, in_batches, labelled
from quorate.transactions.application.at.syntax.statement import Insert, Modification, OnConflict

KEYS_MAX = 10_000
"""The maximum number of keys that are taken from one condition, in which several IN lists multiply."""
_UNROUNDED = re.compile(r'pg_catalog\.(int\d|text|"varchar"|uuid|bytea|date)')

NamedRows = Sequence[dict[str, str]]
"""For each row that a statement names, the constant expression of each column."""


def wait_for_skipped(capture: CaptureContext, statement: Insert | Modification, written: list[WrittenRows], wait: WaitForRows) -> None:
    """Raises Refused if a skipped row stays locked or should no longer be skipped. Sends no request if no row was skipped."""
    table, _, changes = written[0]
    if not table.key:
        return
    if isinstance(statement, Insert):
        may_skip = statement.on_conflict in (OnConflict.IGNORE, OnConflict.UPDATE)
        if not may_skip or len(changes) >= len(statement.values) or not all(map(table.find, statement.columns or ())):
            return
        named = constant_rows(capture, statement, table)
    else:
        given = {table.find(name): values for name, values in statement.equalities if all(map(CONSTANT.fullmatch, values))}
        named = [dict(zip(table.key, key)) for key in islice(product(*(given.get(name, ()) for name in table.key)), KEYS_MAX)]
        if len(changes) >= len(named):
            return
    skipped = SkippedRows(capture, statement, table, written, wait)
    if any(in_batches(skipped.have_changed, named, len(table.columns))):
        raise own_refusal(f"another transaction changed a row of {table.name} after the statement had skipped it; retry the transaction")


class SkippedRows:
    """Checks the rows that one statement has skipped."""

    def __init__(
        self, capture: CaptureContext, statement: Insert | Modification, table: Table, written: list[WrittenRows], wait: WaitForRows
    ) -> None:
        self._capture, self._statement, self._table, self._wait = capture, statement, table, wait
        self._written = {identity(table, row) for each in written if each.table is table for pair in each.changes for row in pair if row}
        self._is_postgresql = capture.images.language == "postgres"
        self._may_be_filtered = statement.kind in table.triggered or table.is_partitioned or table.has_row_security

    def have_changed(self, named: NamedRows) -> bool:
        """Waits for the global locks of the rows, and returns True if the statement should not have skipped one of them."""
        statement = self._statement
        return self._lost_conflict(statement, named) if isinstance(statement, Insert) else self._gained_match(statement, named)

    def _lost_conflict(self, statement: Insert, named: NamedRows) -> bool:
        capture, table = self._capture, self._table
        keys = dict.fromkeys((table.key, *table.unique))
        if self._is_postgresql:  # An assignment converts types that a comparison rejects.
            named = [{name: f"CAST({value} AS {table.columns[name].type})" for name, value in row.items()} for row in named]
        conditions = [any_of([equal_to(capture, row, key) for key in keys if row.keys() >= set(key)]) for row in named]
        search = f"FROM {table.sql} WHERE {any_of(conditions)}"
        self._wait_for(found := self._read(search))
        if not self._is_postgresql:  # The other databases keep a conflicting row locked.
            return False
        if found != self._read(search):
            return True
        # The row can also vanish before the first read. That is certain only if nothing else explains why the statement skipped it.
        is_generated = set(table.key).isdisjoint(given_columns(statement, table))
        names = sorted({name for key in keys if key != table.key or not is_generated for name in key})
        missing = [
            f"ROW({', '.join(row[name] for name in names)}) IS NOT NULL AND NOT EXISTS (SELECT FROM {table.sql} WHERE {condition})"
            for row, condition in zip(named, conditions)
            if names and all(name in row and _UNROUNDED.fullmatch(table.columns[name].type) for name in names)
        ]
        is_explained = self._may_be_filtered or (len(statement.values) == 1 and bool(found))
        return not is_explained and bool(capture.sql.rows(f"SELECT 1 WHERE {any_of(missing)}{table.comment}"))

    def _gained_match(self, statement: Modification, named: NamedRows) -> bool:
        capture, table = self._capture, self._table
        search = f"FROM {table.sql} WHERE {any_of([equal_to(capture, row, table.key) for row in named])}"
        found = self._read(search)
        self._wait_for(found | self._identities(named) if len(found) < len(named) else found)
        if not capture.images.locks:  # No other connection can write.
            return False
        if statement.is_repeatable and not self._may_be_filtered and statement.order.endswith(str(UNLIMITED)):
            return bool(self._read(statement.search))
        return found != self._read(search)

    def _read(self, search: str) -> dict[Identity, object]:
        """Returns the selected rows that the statement has not written. For an UPDATE or DELETE on PostgreSQL, each has its version."""
        capture, table, names = self._capture, self._table, identifying(self._table)
        is_insert = isinstance(self._statement, Insert)
        # InnoDB needs a lock to read the latest rows. On PostgreSQL, a lock would add deadlocks that the statement does not have.
        locks = "" if capture.images.language != "mysql" else " LOCK IN SHARE MODE" if is_insert else " FOR UPDATE"
        columns = labelled([*capture.rows.expressions(table, names), "xmin::text" if self._is_postgresql and not is_insert else "0"])
        rows = capture.sql.rows(f"SELECT {columns} {search} LIMIT {UNLIMITED}{locks}{table.comment}")
        return {key: row[-1] for row in rows if (key := identity(table, capture.rows.decoded(table, names, row))) not in self._written}

    def _identities(self, named: NamedRows) -> dict[Identity, object]:
        """Returns the keys of rows that need not exist. COALESCE gives each value its column's type, and unlike CAST it cannot overflow."""
        capture, table = self._capture, self._table
        typed = {name: f"(SELECT {capture.rows.column(name)} FROM {table.sql} WHERE 1 = 0)" for name in table.key}
        selects = (labelled(capture.images.read(table.columns[n], f"COALESCE({typed[n]}, {row[n]})") for n in table.key) for row in named)
        found: dict[Identity, object] = {}
        for values in capture.sql.rows(f"SELECT {' UNION ALL SELECT '.join(selects)} LIMIT {UNLIMITED}{table.comment}"):
            with suppress(ArithmeticError, ValueError):  # No row can have a key that is invalid for its type.
                found[identity(table, capture.rows.decoded(table, table.key, values))] = None
        return found

    def _wait_for(self, rows: dict[Identity, object]) -> None:
        capture = self._capture
        # A transaction that keeps its snapshot would not see a rollback that ends during the wait.
        is_frozen = self._is_postgresql and not capture.sql.rows("SHOW transaction_isolation")[0][0].startswith("read ")
        self._wait([(self._table, each) for each in rows], 0 if is_frozen else capture.images.wait_s)
