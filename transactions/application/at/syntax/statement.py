"""The forms of statement that AT mode accepts.

Fields that hold SQL contain fragments of the application's original text, in which each parameter is replaced by a marker (see at/sql.py).
"""

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple


class Kind(Enum):
    READ = "read"
    LOCKING_READ = "locking read"
    INSERT = "insert"
    UPDATE = "update"
    DELETE = "delete"
    SAVEPOINT = "savepoint"
    ROLLBACK_TO = "rollback to savepoint"
    RELEASE = "release savepoint"


class OnConflict(Enum):
    """What an INSERT does with an existing row that has the same unique values."""

    FAIL = "fail"
    IGNORE = "ignore"
    UPDATE = "update"
    REPLACE = "replace"


class Source(NamedTuple):
    """A table that a statement references. The schema and name are spelled as the database stores them."""

    schema: str
    name: str
    alias: str
    """The name by which the statement refers to the table."""
    qualifier: str
    """The SQL prefix that qualifies the table's columns."""


class Assignment(NamedTuple):
    alias: str
    """The table that qualifies the column, or an empty string if the column is unqualified."""
    column: str
    value: str
    """The assigned expression. It is empty if the assignment sets only part of a column, or if it sets several columns from one
    subquery.
    """


@dataclass(frozen=True, kw_only=True)
class Statement:
    kind: Kind
    may_change_settings: bool = False
    """True for SET, and for a query that calls a function."""
    is_query: bool = True
    """False for SET, SHOW and LOCK on PostgreSQL.

    These statements cannot write. AT mode must not run a query of its own before them, because that query would take the transaction's
    snapshot.
    """
    sets: tuple[str, ...] = ()
    """The names of the settings that the statement changes, or the markers of parameters that hold those names."""


@dataclass(frozen=True, kw_only=True)
class Savepoint(Statement):
    name: str


@dataclass(frozen=True, kw_only=True)
class LockingRead(Statement):
    """A SELECT with FOR UPDATE or FOR SHARE. Its text consists of `head`, `tables`, `where` and `tail`, joined by FROM and WHERE."""

    head: str
    tables: str
    where: str
    tail: str
    sources: tuple[Source, ...]
    """The tables whose rows the statement locks."""
    waits: bool
    skips_locked: bool
    probes: tuple[LockingRead, ...]
    """Additional queries that lock the rows that are read by the statement's subqueries and aggregates.

    They are needed because the statement itself cannot return the keys of those rows.
    """

    def text(self, *, columns: str = "", condition: str = "") -> str:
        """Returns the statement with additional result columns and an additional condition."""
        conditions = " AND ".join(f"({each})" for each in (self.where, condition) if each)
        separator = " " if self.head.upper().endswith("SELECT") else ", "  # PostgreSQL allows an empty select list.
        return f"{self.head}{columns and separator + columns} FROM {self.tables} {conditions and f'WHERE {conditions}'} {self.tail}"


@dataclass(frozen=True, kw_only=True)
class Write(Statement):
    text: str
    """The text of the whole statement."""
    assignments: tuple[Assignment, ...]
    returning: str
    """The expression list of the RETURNING clause."""

    def with_returning(self, columns: str, text: str = "") -> str:
        """Returns the statement with `columns` appended to its RETURNING clause.

        If `text` is given, it is used instead of the original statement, and must have the same RETURNING clause.
        """
        return f"{text or self.text}{',' if self.returning else ' RETURNING'} {columns}"


@dataclass(frozen=True, kw_only=True)
class Insert(Write):
    target: Source
    columns: tuple[str, ...] | None
    values: tuple[tuple[str, ...], ...]
    """The expressions of each row after VALUES. It is empty if the rows come from `query`."""
    row: str
    """The only row after VALUES, if it holds all of the statement's parameters and cannot read a table. Otherwise, it is empty."""
    query: str
    on_conflict: OnConflict
    head: str
    """For an upsert, the text before the condition of DO UPDATE, or before the assignments of ON DUPLICATE KEY UPDATE."""
    tail: str
    """For an upsert, the condition of DO UPDATE, or the assignments of ON DUPLICATE KEY UPDATE."""


@dataclass(frozen=True, kw_only=True)
class Modification(Write):
    """An UPDATE or a DELETE."""

    with_clause: str
    head: str
    """The text before WHERE."""
    first_assignment_index: int
    """The index in the `head` string at which the assignments begin, just after SET."""
    where: str
    tail: str
    """The text after the condition."""
    targets: tuple[Source, ...]
    """The tables that the statement may write."""
    is_joined: bool
    is_repeatable: bool
    """True if the WHERE condition selects the same rows when it is evaluated again.

    This requires that the condition has no function call or subquery and does not read the current time.
    """
    equalities: tuple[tuple[str, tuple[str, ...]], ...]
    """Each column that the condition restricts with `=` or IN, and the expressions that it may equal. It is empty for a join."""
    search: str
    """The FROM and WHERE clauses of a SELECT that finds the rows affected by this statement."""
    order: str
    """The ORDER BY and LIMIT clauses."""
