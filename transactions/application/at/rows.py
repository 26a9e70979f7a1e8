"""Reads and writes rows by their identity.

A row is normally identified by its key. A row that has no key, or whose key contains NULL, is called *anonymous*. An anonymous row is
identified by all of its values, and identical anonymous rows are interchangeable.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.application.at.catalog import Table
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.sql import BoundStatement, SqlExecutor

BATCH_ROWS_MAX = 500
BATCH_VALUES_MAX = 30_000
"""The maximum number of values in one statement. Drivers allow about 32,000 parameters."""
INDEXED_LENGTH_MAX = 3072
"""The size of InnoDB's longest index key. A longer value is not repeated in a condition just so that an index can be used."""
UNLIMITED = 2**62
"""A LIMIT that is never reached. An explicit LIMIT is needed to override MariaDB's sql_select_limit."""
_COMPARABLE = re.compile(r"(^|\.)((small|medium|big)?int(\d|eger)?|uuid|text|varchar|date|datetime|timestamptz)$", re.IGNORECASE)

Row = dict[str, Any]
"""A row image: a mapping from column names to serialized values."""
Identity = tuple[tuple[str, Any], ...]
"""The names and values of the columns that identify a row."""


class WriteCount(NamedTuple):
    row_count: int
    statement_count: int


def is_anonymous(key: Sequence[str], row: Row) -> bool:
    return not key or None in map(row.__getitem__, key)


def identity(table: Table, row: Row) -> Identity:
    key = table.key
    if len(key) == 1 and (image := row[key[0]]) is not None:  # The usual case runs several times for each row of a session.
        return ((key[0], image),)
    return tuple([(name, row[name]) for name in (table.stored if is_anonymous(key, row) else key) if name in row])


def batch_size(values_each: int, rows_max: int = BATCH_ROWS_MAX) -> int:
    """Returns the number of rows that fit into one statement."""
    return max(1, min(rows_max, BATCH_VALUES_MAX // max(1, values_each)))


def in_batches[T, R](run: Callable[[Sequence[T]], R], items: Sequence[T], values_each: int, rows_max: int = BATCH_ROWS_MAX) -> list[R]:
    """Calls `run` for consecutive batches of the items, and returns the results. A batch whose statement is too large is halved."""
    size = batch_size(values_each, rows_max)
    results, start = [], 0
    while batch := items[start : start + size]:
        try:
            results.append(run(batch))
            start += len(batch)
        except BadRequest as error:
            if "max_allowed_packet" not in error.details or (size := len(batch) // 2) == 0:
                raise
    return results


def any_of(conditions: Sequence[str]) -> str:
    """Joins conditions with OR as a balanced tree, because databases limit the depth of an expression."""
    if len(conditions) <= 1:
        return f"({conditions[0]})" if conditions else "1 = 0"
    middle = len(conditions) // 2
    return f"({any_of(conditions[:middle])} OR {any_of(conditions[middle:])})"


class RowAccess:
    """Generates and runs the statements that read and write rows on one connection."""

    def __init__(self, images: ImageDialect, sql: SqlExecutor) -> None:
        self.images = images
        self.sql = sql
        # If foreign keys are checked at the end of a statement, rows that reference each other should be written together.
        self._write_rows_max = BATCH_ROWS_MAX if images.checks_each_row else BATCH_VALUES_MAX

    def column(self, name: str, qualifier: str = "") -> str:
        return f"{qualifier}.{self.images.quoted(name)}" if qualifier else self.images.quoted(name)

    def expressions(self, table: Table, names: Iterable[str], qualifier: str = "") -> list[str]:
        """Returns the SQL expressions that read these columns in the form that `decoded` expects."""
        return [self.images.read(table.columns[name], self.column(name, qualifier)) for name in names]

    def decoded(self, table: Table, names: Sequence[str], values: Sequence[Any]) -> Row:
        return self.images.decoded_row(table, names, values)

    def value(self, table: Table, name: str, image: Any) -> str:
        return self.images.value(self.sql, table.columns[name], image)

    def key_hint(self, table: Table) -> str:
        """Returns the text after a table's name that keeps a locking read by key from scanning and locking other rows."""
        return f" FORCE INDEX ({self.images.quoted(table.key_index)})" if table.key_index else ""

    def matching(self, table: Table, identities: Iterable[Identity], qualifier: str = "") -> str:
        """Returns an SQL condition that selects the given rows, each specified by its identifying column values."""
        distinct = list(dict.fromkeys(identities))
        if len(table.key) == 1 and distinct and all(len(each) == 1 and each[0][1] is not None for each in distinct):
            name = table.key[0]
            return self.images.is_among(self.sql, table, name, self.column(name, qualifier), [each[0][1] for each in distinct])
        condition = any_of([" AND ".join(self._conditions(table, each, qualifier)) for each in distinct])
        return condition if table.key or len(distinct) < 2 else self._prefilter(table, distinct, qualifier) + condition

    def _prefilter(self, table: Table, identities: Sequence[Identity], qualifier: str) -> str:
        """Returns an IN list for the most selective column, so that a table scan does not evaluate every condition for every row."""
        images: dict[str, dict[Any, None]] = {}
        for name, image in (pair for each in identities for pair in each if _COMPARABLE.search(table.columns[pair[0]].type)):
            images.setdefault(name, {})[image] = None
        name = max((name for name in images if None not in images[name]), key=lambda name: len(images[name]), default="")
        return name and f"{self.column(name, qualifier)} IN ({', '.join(self.value(table, name, image) for image in images[name])}) AND "

    def _conditions(self, table: Table, identity: Identity, qualifier: str) -> Iterator[str]:
        is_exact = is_anonymous(table.key, dict(identity))
        for name, image in identity:
            column = self.column(name, qualifier)
            if image is None:
                yield f"{column} IS NULL"
                continue
            if not is_exact or (name in table.indexed and len(str(image)) <= INDEXED_LENGTH_MAX):
                yield f"{column} = {self.value(table, name, image)}"
            if is_exact:
                yield self.images.is_exactly(self.sql, table.columns[name], column, image)

    def select(
        self, table: Table, condition: str, locks: str, *, limit: int = UNLIMITED, by_key: bool = False, names: Sequence[str] = ()
    ) -> list[Row]:
        """Returns the images of the rows that satisfy a condition. The images are complete unless `names` lists the columns."""
        names = names or table.imaged
        columns = labelled(self.expressions(table, names))
        source = table.sql + self.key_hint(table) * by_key
        return [
            self.decoded(table, names, row)
            for row in self.sql.rows(f"SELECT {columns} FROM {source} WHERE {condition} LIMIT {limit}{locks}{table.comment}")
        ]

    def read(self, table: Table, identities: Iterable[Identity], locks: str, *, names: Sequence[str] = ()) -> list[Row]:
        """Returns the images of the given rows, each specified by its identifying column values."""
        distinct = list(dict.fromkeys(identities))
        width = 2 * max(map(len, distinct), default=0) + 1
        found = in_batches(lambda batch: self.select(table, self.matching(table, batch), locks, by_key=True, names=names), distinct, width)
        return [row for rows in found for row in rows]

    def insert(self, table: Table, rows: Sequence[Row]) -> WriteCount:
        """Inserts rows that have the same columns."""
        names = [name for name in rows[0] if not table.columns[name].is_computed]
        head = f"INSERT INTO {table.sql} ({', '.join(map(self.column, names))}) {self.images.insert_override}VALUES "
        tuples = [f"({', '.join(self.value(table, name, row[name]) for name in names)})" for row in rows]
        counts = in_batches(lambda batch: self.sql.execute(head + ", ".join(batch)).rowcount, tuples, len(names), self._write_rows_max)
        return WriteCount(sum(counts), len(counts))

    def update(self, table: Table, rows: Sequence[tuple[Identity, Row]]) -> WriteCount:
        """Sets the given columns of each row, one row at a time. Other ON UPDATE CURRENT_TIMESTAMP columns keep their current values.

        The rows are written in the given order if it can matter to a unique index.
        """
        kept = {name: self.column(name) for name, column in table.columns.items() if column.has_update_timestamp}

        def text(identity: Identity, values: Row) -> str:
            assigned = kept | {
                name: self.value(table, name, image) for name, image in values.items() if not table.columns[name].is_computed
            }
            assignments = ", ".join([f"{self.column(name)} = {value}" for name, value in assigned.items()])
            return f"UPDATE {table.sql} SET {assignments} WHERE {self.matching(table, [identity])}"

        written = {name for _, values in rows for name in values}
        unique = [table.columns.get(name) for key in (table.key, *table.unique) for name in key]
        if all(column and column.name not in written and not column.is_computed for column in unique):
            rows = sorted(rows, key=lambda row: tuple(row[1]))  # Statements with equal text share a round trip.
        return self._write_each([partial(text, *row) for row in rows])

    def delete(self, table: Table, identities: Sequence[Identity]) -> WriteCount:
        """Deletes the given rows, each specified by its identifying column values.

        If the database checks foreign keys after each row, the rows are deleted one at a time in the given order.
        """

        def text(batch: Sequence[Identity]) -> str:
            return f"DELETE FROM {table.sql} WHERE {self.matching(table, batch)}"

        distinct = list(dict.fromkeys(identities))
        if self.images.checks_each_row and table.key:
            return self._write_each([partial(text, [each]) for each in distinct])
        width = 2 * max(map(len, distinct), default=0) + 1
        counts = in_batches(lambda batch: self.sql.execute(text(batch)).rowcount, distinct, width, self._write_rows_max)
        return WriteCount(sum(counts), len(counts))

    def delete_copies(self, table: Table, identities: Sequence[Identity]) -> WriteCount:
        """Deletes one of several identical rows for each of the identities."""

        def text(identity: Identity) -> str:
            return self.images.delete_one(table, self.matching(table, [identity]))

        return self._write_each([partial(text, each) for each in identities])

    def _write_each(self, texts: Iterable[Callable[[], str]]) -> WriteCount:
        """Runs the statement that each function returns. Each numbers its parameters from zero, so that equal forms have equal text."""
        statements = []
        for text in texts:
            self.sql.values = []
            statements.append(BoundStatement(text(), self.sql.values))
        return WriteCount(self.sql.execute_all(statements), len(statements))


def labelled(expressions: Iterable[str]) -> str:
    """Joins result columns into a select list. Each column gets a unique alias, so that the application's ORDER BY clause cannot refer to
    it by accident.
    """
    return ", ".join(f"{expression} AS quorate_{index}" for index, expression in enumerate(expressions))
