"""The interface that AT mode needs from each database: table definitions, images of values, and counts of written rows."""

from abc import abstractmethod
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from quorate.transactions.application.at.catalog import Column, QualifiedName, SchemaReader, SchemaVersion, Settings, Table
from quorate.transactions.application.at.sql import SqlExecutor


class DeletionCounter(NamedTuple):
    """The key under which `count_writes` reports the number of rows deleted from a table, if the database counts deletions."""

    counter: Hashable


class ImageDialect(SchemaReader):
    """The AT mode dialect of one database. An *image* is a value in a form that can be stored, compared and written back without loss."""

    language: str
    """The name of the dialect in sqlglot."""
    blob = "BLOB"
    """The type of the column that holds undo records."""
    clock: str
    """The query for the database's Unix time in seconds."""
    quote = '"'
    locks = " FOR UPDATE"
    """The clause that takes the same row locks as DELETE. It is empty if the database has a single writer."""
    update_locks = " FOR UPDATE"
    """The clause that takes the same row locks as UPDATE."""
    wait_s = 1.0
    """How long a session waits for a global row lock.

    While it waits, the session holds the database's own lock on the row. During that time, the holder of the global lock cannot undo its
    own change to the row.
    """
    has_hidden_writes = True
    """True if any statement can write through a function, or through a trigger or foreign key that the user cannot see."""
    continues_after_errors = True
    """True if a transaction remains usable after a failed statement. The write counters then include the writes of the failed statement."""
    checks_each_row = False
    """True if foreign keys are checked after each row rather than at the end of the statement."""
    counts_statements = False
    """True if `count_writes` counts statements rather than rows."""
    counts_while_locking = False
    """True if the dialect implements `lock_and_count`."""
    batch_rows_min = 2
    """The size from which a batch of UPDATE or DELETE statements is captured faster together than one statement at a time."""
    insert_override = ""
    """The clause before VALUES that allows writing identity columns."""

    def quoted(self, *names: str) -> str:
        """Returns the nonempty names, quoted and joined with dots."""
        return ".".join(f"{self.quote}{name.replace(self.quote, self.quote * 2)}{self.quote}" for name in names if name)

    def blob_literal(self, data: bytes) -> str:
        return f"x'{data.hex()}'"

    def undo_isolation(self, sql: SqlExecutor) -> str | None:
        """Returns the isolation level for an undo transaction, which must see the latest rows and should not take gap locks."""
        return None

    def check_privileges(self, sql: SqlExecutor) -> None:
        """Raises BadRequest if the user lacks a privilege without which most writes are refused, whatever their table."""

    # Values

    def read(self, column: Column, expression: str) -> str:
        """Wraps an SQL expression of the column's type so that its result can be passed to `decoded`."""
        return expression

    def decoded(self, column: Column, value: Any) -> Any:
        """Converts a value that was selected with the SQL from `read` to a row image value."""
        return value

    def decoded_row(self, table: Table, names: Sequence[str], values: Sequence[Any]) -> dict[str, Any]:
        """Converts the first values to the images of the named columns."""
        return {name: self.decoded(table.columns[name], value) for name, value in zip(names, values)}

    def evaluated(self, column: Column, expression: str) -> str:
        """Wraps an arbitrary SQL expression so that its result can be passed to the `value` method."""
        return expression

    def value(self, sql: SqlExecutor, column: Column, image: Any) -> str:
        """Returns an SQL expression that evaluates to the column value stored in `image`, which can be None."""
        return sql.bind(image)

    def is_among(self, sql: SqlExecutor, table: Table, name: str, expression: str, images: list[Any]) -> str:
        """Returns a condition that tests whether the named key column equals one of the images."""
        return f"{expression} IN ({', '.join([self.value(sql, table.columns[name], image) for image in images])})"

    @abstractmethod
    def is_exactly(self, sql: SqlExecutor, column: Column, expression: str, image: Any) -> str:
        """Returns a condition that tests for exact equality with a non-NULL image. It works for all types and ignores collations."""

    @abstractmethod
    def delete_one(self, table: Table, condition: str) -> str:
        """Returns a statement that deletes one of several identical rows."""

    # Settings

    @contextmanager
    def using(self, sql: SqlExecutor, settings: Settings) -> Iterator[None]:
        """Applies session settings for the duration of the `with` block."""
        yield

    # Side effects and errors

    @abstractmethod
    def count_writes(self, sql: SqlExecutor) -> Counter[Hashable]:
        """Reads the database's write counters for this connection. Only the difference between two readings is meaningful."""

    def lock_and_count(self, sql: SqlExecutor, qualified_name: QualifiedName) -> tuple[SchemaVersion, Counter[Hashable]]:
        """Does the work of `lock_table` and `count_writes` in one round trip."""
        raise NotImplementedError(self.language)

    def write_guard(self, limits: Counter[Hashable]) -> str:
        """Returns a statement that fails if a write counter exceeds its limit, or an empty string if the dialect has none for these limits.

        The statement needs no result, so it can share a round trip with the COMMIT, which its failure prevents.
        """
        return ""

    def excess_writes(self, message: str) -> str:
        """Describes the writes that made a `write_guard` fail with this error message. Returns an empty string for any other message."""
        return ""

    def defer_constraints(self, sql: SqlExecutor, *, deferred: bool) -> None:
        """Defers all deferrable constraints and triggers if `deferred` is true. Otherwise, runs the pending checks and triggers."""

    @abstractmethod
    def is_transient(self, error: Exception) -> bool:
        """Returns True if a driver error is caused by the state of the server rather than by the statement, so that a retry can succeed."""
