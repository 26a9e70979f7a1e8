"""What AT mode needs from each kind of database: definitions of tables, images of values, and counts of written rows."""

from abc import abstractmethod
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from quorate.transactions.at.catalogue import Column, SchemaReader, Settings, Table
from quorate.transactions.at.sql import Sql


class Deleted(NamedTuple):
    """The key under which `count_writes` reports the deletions among a table's written rows, if the database counts them."""

    counter: Hashable


class Images(SchemaReader):
    """The dialect of one database. An *image* is a value in a form that can be stored, compared and written back without loss."""

    language: str
    """sqlglot's name of the dialect."""
    blob = "BLOB"
    """The type of the column that holds undo records."""
    quote = '"'
    locks = " FOR UPDATE"
    """The clause that locks rows as DELETE does. It is empty if the database has a single writer."""
    update_locks = " FOR UPDATE"
    """The clause that locks rows as UPDATE does."""
    wait_s = 1.0
    """How long a session waits for a global lock. It holds the row's database lock meanwhile, which the holder needs for an undo."""
    has_hidden_writes = True
    """True if any statement can write through a function, or through a trigger or foreign key that the user cannot see."""
    continues_after_errors = True
    """True if a transaction stays usable after a failed statement, whose writes the counters then include."""
    checks_each_row = False
    """True if foreign keys are checked after each row rather than at the end of the statement."""
    counts_statements = False
    """True if `count_writes` counts statements rather than rows."""
    insert_override = ""
    """The clause before VALUES that allows writing identity columns."""

    def quoted(self, *names: str) -> str:
        """Returns the names quoted and joined with dots, without empty ones."""
        return ".".join(f"{self.quote}{name.replace(self.quote, self.quote * 2)}{self.quote}" for name in names if name)

    def blob_literal(self, data: bytes) -> str:
        return f"x'{data.hex()}'"

    def undo_isolation(self, sql: Sql) -> str | None:
        """Returns the isolation level for an undo, which must see the latest rows and should not lock gaps."""
        return None

    # Values

    def read(self, column: Column, expression: str) -> str:
        """Returns the SQL that reads an expression of the column's type for `decoded`."""
        return expression

    def decoded(self, column: Column, value: Any) -> Any:
        """Converts the result of `read` to an image."""
        return value

    def evaluated(self, column: Column, expression: str) -> str:
        """Returns the SQL that reads an arbitrary expression for `value`."""
        return expression

    def value(self, sql: Sql, column: Column, image: Any) -> str:
        """Returns the SQL that has the value of an image again."""
        return sql.bind(image)

    @abstractmethod
    def is_exactly(self, sql: Sql, column: Column, expression: str, image: Any) -> str:
        """Returns a condition that compares with an image that is not NULL, regardless of collations and for all types."""

    @abstractmethod
    def delete_one(self, table: Table, condition: str) -> str:
        """Returns a statement that deletes one of several identical rows."""

    # Settings

    @contextmanager
    def using(self, sql: Sql, settings: Settings) -> Iterator[None]:
        """Applies settings for the duration of the block."""
        yield

    def settings_of_format_1(self, recorded: str) -> Settings:
        """Converts the `settings` column that accompanies an undo record of format 1."""
        return {}

    def image_of_format_1(self, sql: Sql, column: Column, image: Any, recorded: str) -> Any:
        """Converts an image in an undo record of format 1."""
        return image

    # Side effects and errors

    @abstractmethod
    def count_writes(self, sql: Sql) -> Counter[Hashable]:
        """Reads the database's own counters of this connection's writes. Only differences between two readings have a meaning."""

    def defer_constraints(self, sql: Sql, *, deferred: bool) -> None:
        """Defers all deferrable constraints and triggers, or runs those that are pending."""

    @abstractmethod
    def is_transient(self, error: Exception) -> bool:
        """Whether a driver's error describes the state of the server rather than the statement, so that a retry can succeed."""
