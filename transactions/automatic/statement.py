"""The forms of statement that AT mode accepts.

Fields that hold SQL are fragments of the application's text, with markers for its parameters.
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
    """A table that a statement names. The schema and name are spelled as the database stores them."""

    schema: str
    name: str
    alias: str
    """The name by which the statement refers to the table."""
    qualifier: str
    """The SQL that qualifies its columns."""


class Assignment(NamedTuple):
    alias: str
    """Empty unless the column is qualified with its table."""
    column: str
    value: str
    """Empty if the assignment sets only a part of the column, or several columns from one subquery."""


@dataclass(frozen=True, kw_only=True)
class Statement:
    kind: Kind
    is_plain: bool = True
    """False if the statement calls a function, which could write rows or change settings, or if it is a SET."""


@dataclass(frozen=True, kw_only=True)
class Savepoint(Statement):
    name: str


@dataclass(frozen=True, kw_only=True)
class LockingRead(Statement):
    """A SELECT with FOR UPDATE or FOR SHARE. Its text is `head`, `tables`, `where` and `tail` with their keywords."""

    head: str
    tables: str
    where: str
    tail: str
    sources: tuple[Source, ...]
    """The tables whose rows it locks."""
    waits: bool
    skips_locked: bool
    probes: tuple["LockingRead", ...]
    """Queries that lock the rows whose keys the statement itself cannot return: those of subqueries and of aggregates."""

    def text(self, *, columns: str = "", condition: str = "") -> str:
        """Returns the statement with further result columns and a further condition."""
        conditions = " AND ".join(f"({each})" for each in (self.where, condition) if each)
        return f"{self.head}{columns and f', {columns}'} FROM {self.tables} {conditions and f'WHERE {conditions}'} {self.tail}"


@dataclass(frozen=True, kw_only=True)
class Write(Statement):
    text: str
    """The whole statement."""
    assignments: tuple[Assignment, ...]
    returning: str
    """The list after RETURNING."""

    def returning_also(self, columns: str, text: str = "") -> str:
        """Appends result columns to the statement, or to `text`, which is a rewritten form with the same RETURNING clause."""
        return f"{text or self.text}{',' if self.returning else ' RETURNING'} {columns}"


@dataclass(frozen=True, kw_only=True)
class Insert(Write):
    target: Source
    columns: tuple[str, ...] | None
    values: tuple[tuple[str, ...], ...]
    """The expressions of each row after VALUES. It is empty if the rows come from `query`."""
    query: str
    on_conflict: OnConflict
    head: str
    """For an upsert: the text up to the condition of DO UPDATE, or up to the assignments of ON DUPLICATE KEY UPDATE."""
    tail: str
    """For an upsert: that condition, or those assignments."""


@dataclass(frozen=True, kw_only=True)
class Modification(Write):
    """An UPDATE or a DELETE."""

    with_clause: str
    head: str
    """The text before WHERE."""
    where: str
    tail: str
    """The text after the condition."""
    targets: tuple[Source, ...]
    """The tables that it may write."""
    is_joined: bool
    search: str
    """The clauses from FROM on of a SELECT that finds the same rows."""
    order: str
    """ORDER BY and LIMIT."""
