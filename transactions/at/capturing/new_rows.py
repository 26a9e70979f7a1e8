"""Finds the rows that an INSERT has added on MySQL, which has no RETURNING.

Keys that AUTO_INCREMENT generates follow from the insert id. Otherwise the candidates are read from the transaction's snapshot before and
after the statement. In both cases the rows must add up to the count that the server reports.
"""

import re
from collections.abc import Iterable, Sequence

from quorate.transactions.at.capturing.capture import Capture, differences
from quorate.transactions.at.catalogue import Table, refused
from quorate.transactions.at.dialects.mariadb import INTEGERS
from quorate.transactions.at.record import Change
from quorate.transactions.at.rows import Row, any_of, identity
from quorate.transactions.at.sql import MARKER, Result
from quorate.transactions.at.syntax.statement import Insert

CANDIDATES_MAX = 100_000
"""The number of existing rows that are read to tell the new ones apart."""

_VALUE = rf"{MARKER.pattern}|[-+]?\d[\w.]*|\w*\s*'(?:[^'\\]|''|\\.)*'|NULL|TRUE|FALSE"
_CONSTANT = re.compile(rf"(?:{_VALUE})|(?:UUID_TO_BIN|UNHEX)\s*\(\s*(?:{_VALUE})\s*(?:,\s*\w+\s*)?\)", re.IGNORECASE)


def constant_rows(capture: Capture, statement: Insert, table: Table) -> list[dict[str, str]]:
    """Returns for each row after VALUES the expressions that are constants, without those that ask for a generated key."""
    names = given_columns(statement, table)
    return [
        {
            name: value
            for name, value in zip(names, map(str.strip, row))
            if _CONSTANT.fullmatch(value) and not (table.columns[name].is_auto_increment and _is_generated(capture, value))
        }
        for row in statement.values
    ]


def equal_to(capture: Capture, row: dict[str, str], names: Iterable[str]) -> str:
    return " AND ".join(f"{capture.rows.column(name)} = {row[name]}" for name in names) or "1 = 1"


def given_columns(statement: Insert, table: Table) -> tuple[str, ...]:
    if statement.columns is not None:
        return table.named(statement.columns)
    return tuple(name for name, column in table.columns.items() if not column.is_invisible)


def _is_generated(capture: Capture, value: str) -> bool:
    found = MARKER.fullmatch(value)
    return not capture.sql.values[int(found[1])] if found else value.upper() in ("NULL", "0", "DEFAULT")


class NewRows:
    """Must be created before the statement runs."""

    def __init__(self, capture: Capture, statement: Insert, table: Table) -> None:
        self._capture = capture
        self._table = table
        self._statement = statement
        self._generated = next((name for name, column in table.columns.items() if column.is_auto_increment), None)
        given = constant_rows(capture, statement, table)
        names = given_columns(statement, table)
        self._generated_count = sum(
            self._generated is not None and _is_generated(capture, dict(zip(names, row)).get(self._generated, "DEFAULT").strip())
            for row in statement.values
        )
        self._candidates: str | None = None
        self._before: list[Row] = []
        if not given or self._generated_count < len(given):
            self._candidates = self._candidate_condition(given, names)
            self._before = capture.rows.select(table, self._candidates, "", limit=CANDIDATES_MAX + 1)
            if len(self._before) > CANDIDATES_MAX:
                raise refused(
                    table.name, "MySQL does not return new rows, and the table is too large to search; pass each key as a parameter"
                )

    def _candidate_condition(self, given: Sequence[dict[str, str]], names: Sequence[str]) -> str:
        """Returns a condition that all new rows satisfy."""
        capture, table = self._capture, self._table
        if self._generated is not None and self._generated not in names:
            column = capture.rows.column(self._generated)
            return f"{column} > {capture.sql.rows(f'SELECT IFNULL(MAX({column}), 0) FROM {table.sql}')[0][0]}"
        if given and table.key and all(row.keys() >= set(table.key) for row in given):
            names = table.key
        exact = [name for name in names if name != self._generated or not self._generated_count]
        exact = [name for name in exact if name in table.key or table.columns[name].type in (*INTEGERS, "varchar")]
        if not given and (exact := [name for name in exact if name in table.key and name != self._generated]):
            labels = ", ".join(map(capture.rows.column, names))
            query = f"SELECT DISTINCT {', '.join(map(capture.rows.column, exact))} FROM ({self._statement.query}) AS quorate_new ({labels})"
            given = [dict(zip(exact, map(capture.sql.bind, row))) for row in capture.sql.rows(query)]
        elif not given:
            return "1 = 1"
        return any_of([" AND ".join(f"{capture.rows.column(n)} <=> {row[n]}" for n in exact if n in row) or "1 = 1" for row in given])

    def changes(self, result: Result, copies: Sequence[Row]) -> list[Change]:
        """Returns the inserted rows, and those that an upsert updated. `copies` are the old images of the latter."""
        rows, table, locks = self._capture.rows, self._table, self._capture.images.locks
        old = {identity(table, row): row for row in reversed(copies)}  # The first copy of a row has its old values.
        updates = differences(table, list(old.values())[::-1], rows.read(table, old, locks))
        statement = self._statement
        if statement.values and statement.assignments:
            inserted_count = len(statement.values) - len(copies)
        else:
            inserted_count = result.rowcount - sum(1 if before == after else 2 for before, after in updates)
        if self._candidates is not None:
            found = differences(table, self._before, rows.select(table, self._candidates, ""))
            new = [after for before, after in found if before is None and after is not None]
        else:
            new = self._generated_rows(result, inserted_count)
        new = [row for row in new if identity(table, row) not in old]
        if len(new) != inserted_count or (len(old) != len(copies) and not statement.values):
            raise refused(
                table.name, "MySQL does not return new rows, and they could not be identified; pass each key once, as a parameter"
            )
        return updates + [Change(None, row) for row in new]

    def _generated_rows(self, result: Result, count: int) -> list[Row]:
        """InnoDB reserves consecutive values for all rows of a VALUES list."""
        capture = self._capture
        if self._generated is None or count <= 0:
            return []
        increment = capture.sql.rows("SELECT @@auto_increment_increment")[0][0] if count > 1 else 0
        values = ", ".join(str((result.lastrowid or 0) + index * increment) for index in range(count))
        table, condition = self._table, f"{capture.rows.column(self._generated)} IN ({values})"
        return capture.rows.select(table, condition, capture.images.locks, by_key=table.key == (self._generated,))
