"""Reads and caches the parts of table definitions that AT mode needs.

The cache does not rely on expiry. The first use of a table in a local transaction locks the table against schema changes and reads the
version of the table's definition. The cache is keyed by that version.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from itertools import count
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.application.at.sql import SqlExecutor
from quorate.transactions.application.at.syntax.statement import Kind

DEFINITIONS_MAX = 5_000
"""The maximum number of cached table definitions per database."""

QualifiedName = tuple[str, str]
"""The schema and the name of a table."""
Settings = Mapping[str, str]
"""Session settings, keyed by name."""
_numbers = count()


def cannot_undo(table: str, reason: str) -> BadRequest:
    return BadRequest(f"AT mode cannot undo changes to {table}: {reason}")


class Column(NamedTuple):
    name: str
    type: str = ""
    is_nullable: bool = True
    is_computed: bool = False
    """True for a generated column, which cannot be written."""
    has_update_timestamp: bool = False
    """True for a column with ON UPDATE CURRENT_TIMESTAMP."""
    is_auto_increment: bool = False
    """True for AUTO_INCREMENT and identity columns."""
    is_invisible: bool = False
    """True if an INSERT without a column list omits the column."""
    is_in_key: bool = False
    is_required: bool = False
    """True for a NOT NULL column without a default. If an INSERT omitted such a column, the database would substitute an implicit value."""


class ReferentialAction(Enum):
    """The action that a foreign key applies to the referencing rows."""

    NONE = "none"
    CASCADE = "cascade"
    SET = "set null or default"

    @classmethod
    def of(cls, rule: str) -> ReferentialAction:
        """Returns the action for an SQL rule such as "CASCADE" or "SET NULL"."""
        return cls.CASCADE if rule == "CASCADE" else cls.SET if rule.startswith("SET") else cls.NONE


class ForeignKey(NamedTuple):
    """A foreign key that references a table and has an ON DELETE or ON UPDATE action."""

    table: QualifiedName
    columns: tuple[str, ...]
    referenced: tuple[str, ...]
    on_delete: ReferentialAction
    on_update: ReferentialAction


@dataclass(frozen=True, eq=False, kw_only=True)
class Table:
    name: str
    """The canonical name that is used in messages and global row locks, regardless of how a statement spells it."""
    qualified_name: QualifiedName
    sql: str
    """The quoted, schema-qualified name."""
    columns: Mapping[str, Column]
    key: tuple[str, ...]
    """The columns of the primary key, or else of a unique key. It is empty if the table has neither."""
    root_schema: str = ""
    """The schema of the table that `name` refers to, on databases where a partition can be in another schema than its root."""
    key_index: str = ""
    """The index that a locking read by key must use, on databases where a table scan would also lock other rows."""
    unique: tuple[tuple[str, ...], ...] = ()
    """The columns of each unique index.

    An empty column name stands for an expression, a column prefix, a partial index or an exclusion constraint.
    """
    indexed: frozenset[str] = frozenset()
    foreign: frozenset[str] = frozenset()
    """The columns of the table's own foreign keys."""
    referenced: frozenset[str] = frozenset()
    """The columns that might be referenced by a foreign key with an ON DELETE or ON UPDATE action."""
    has_triggers: bool = False
    """True if a trigger might modify columns of the row being written."""
    triggered: frozenset[Kind] = frozenset()
    """The kinds of statement that are known to fire a trigger."""
    may_write_elsewhere: bool = False
    """True if a trigger might write other rows. It is consulted only if the dialect's `has_hidden_writes` is False."""
    is_partitioned: bool = False
    has_row_security: bool = False
    checks_whole_insert: bool = False
    """True if a trigger, policy, function or foreign key to the table can tell one INSERT of several rows from one INSERT for each."""
    settings: tuple[str, ...] = ()
    """The names of the custom settings that row-level security policies and triggers might read."""
    counter: Hashable = None
    """The key under which the database counts writes to this table."""
    comment: str = field(default_factory=lambda: f" /* {next(_numbers)} */")
    """A unique SQL comment that is appended to generated statements.

    It prevents a driver from reusing a statement that was prepared for an older definition of the table.
    """
    dry_run_forms: set[Hashable] = field(default_factory=set)
    """The kinds of change to this table for which a dry run of the undo has already succeeded."""

    @cached_property
    def stored(self) -> tuple[str, ...]:
        """The columns needed to recreate a row. Generated columns are excluded unless they are part of the key."""
        return tuple(name for name, column in self.columns.items() if not column.is_computed or name in self.key)

    @cached_property
    def imaged(self) -> tuple[str, ...]:
        """The columns of a complete row image."""
        return tuple(name for name, column in self.columns.items() if name in self.stored or name in self.referenced)

    def find(self, name: str) -> str | None:
        """Returns the name of a column as it is spelled in the table definition, or None if there is no such column."""
        return name if name in self.columns else next((own for own in self.columns if own.lower() == name.lower()), None)

    def named(self, names: Iterable[str]) -> tuple[str, ...]:
        """Returns the column names as they are spelled in the table definition.

        Raises BadRequest for an unknown name. Such a name cannot be ignored, because it could be an alias of the key, such as SQLite's
        `rowid`.
        """
        found = {name: self.find(name) for name in names}
        if unknown := [name for name, own in found.items() if own is None]:
            raise cannot_undo(self.name, f"the table has no column {' or '.join(unknown)}")
        return tuple(own for own in found.values() if own is not None)


def choose_key(unique: Iterable[tuple[str, ...]], columns: Mapping[str, Column]) -> tuple[str, ...]:
    """Returns the first unique key that cannot contain NULL. If there is no such key, returns the first unique key.

    The primary key must come first in `unique`.
    """
    usable = [key for key in unique if all(name in columns for name in key)]
    return min(usable, key=lambda key: any(columns[name].is_nullable for name in key), default=())


class SchemaVersion(NamedTuple):
    """The version of a table's definition, and the session settings. Both are read when the table is locked."""

    definition: Hashable
    """A value that is unique to the table and changes whenever the table's definition changes."""
    settings: Settings = {}
    """The current values of the session settings that affect row images."""


class SchemaReader(ABC):
    """The part of a dialect that reads table definitions."""

    def __init__(self) -> None:
        self.definitions: dict[Hashable, Table] = {}
        """The cached tables, keyed by the version of their definition."""

    @abstractmethod
    def lock_table(self, sql: SqlExecutor, qualified_name: QualifiedName, *, is_written: bool) -> SchemaVersion:
        """Blocks changes to the table's definition until the transaction ends, and returns the version of the definition."""

    @abstractmethod
    def describe(self, sql: SqlExecutor, qualified_name: QualifiedName) -> Table:
        """Reads the definition of a locked table. Raises BadRequest if changes to the table cannot be undone."""

    @abstractmethod
    def references(self, sql: SqlExecutor, table: Table, *, is_update: bool = False) -> list[ForeignKey]:
        """Reads the foreign keys that reference the table and have an ON DELETE or ON UPDATE action.

        Raises BadRequest if the database user might lack the privileges to see all such foreign keys.
        """

    def settings(self, sql: SqlExecutor, table: Table, custom: Iterable[str]) -> Settings:
        """Returns the additional session settings that are needed to undo a change to this table, beyond those in the table's
        `SchemaVersion`.

        `custom` holds the names of the custom settings that the session has set.
        """
        return {}


class Catalog:
    """Provides the definitions of the tables that one local transaction uses."""

    def __init__(self, reader: SchemaReader, sql: SqlExecutor) -> None:
        self.custom_settings: set[str] = set()
        """The names of the custom settings that the session has set."""
        self._reader = reader
        self._sql = sql
        self._tables: dict[tuple[QualifiedName, bool], Table] = {}
        self._versions: dict[Table, SchemaVersion] = {}
        self._references: dict[tuple[Table, bool], list[ForeignKey]] = {}

    def table(self, qualified_name: QualifiedName, *, is_written: bool = True, lock: Callable[[], SchemaVersion] | None = None) -> Table:
        """Returns the current definition of a table. The schema part of `qualified_name` can be an empty string.

        If `lock` is given, it is called instead of `SchemaReader.lock_table`. Raises BadRequest if AT mode cannot undo changes to the
        table.
        """
        if (table := self._tables.get((qualified_name, True)) or self._tables.get((qualified_name, is_written))) is not None:
            return table
        if is_written and qualified_name[1].lower().startswith("quorate_"):
            raise cannot_undo(
                qualified_name[1],
                "it is one of Quorate's own tables. To send a message in AT mode, use a topic. An outbox would publish the "
                "message before the transaction is decided",
            )
        version = lock() if lock else self._reader.lock_table(self._sql, qualified_name, is_written=is_written)
        definitions = self._reader.definitions
        if (table := definitions.get(version.definition)) is None:
            if len(definitions) >= DEFINITIONS_MAX:
                definitions.clear()
            table = definitions[version.definition] = self._reader.describe(self._sql, qualified_name)
        self._tables[qualified_name, is_written] = self._tables[table.qualified_name, is_written] = table
        self._versions[table] = version
        return table

    def references(self, table: Table, *, is_update: bool = False) -> list[ForeignKey]:
        """Returns the foreign keys that reference the table and have an ON DELETE or ON UPDATE action.

        These foreign keys belong to other tables, so they are not cached with this table's definition. Raises BadRequest if the server
        hides one that a DELETE would follow, or an UPDATE with `is_update`.
        """
        if (table, is_update) not in self._references:
            self._references[table, is_update] = self._reader.references(self._sql, table, is_update=is_update) if table.referenced else []
        return self._references[table, is_update]

    def settings(self, table: Table) -> Settings:
        """Returns the session settings that would be needed later to undo a change made at this moment."""
        return {**self._reader.settings(self._sql, table, sorted(self.custom_settings)), **self._versions[table].settings}

    def reset(self) -> None:
        """Clears the cached tables. It is called when locks were released or settings such as the search path may have changed."""
        self._tables.clear()
        self._references.clear()
