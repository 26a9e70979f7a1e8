"""The definitions of tables, as far as AT mode needs them.

A cached definition is never trusted by its age. The first use of a table in a local transaction locks the table against schema changes and
reads the version of its definition, and the cache is keyed by that version.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from itertools import count
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.at.sql import Sql
from quorate.transactions.at.syntax.statement import Kind

DEFINITIONS_MAX = 5_000
"""The number of table definitions that one database caches."""

Place = tuple[str, str]
"""The schema and the name of a table."""
Settings = Mapping[str, str]
"""Session settings by name."""
_numbers = count()


def refused(table: str, why: str) -> BadRequest:
    return BadRequest(f"AT mode cannot undo changes of {table}: {why}")


class Column(NamedTuple):
    name: str
    type: str = ""
    is_nullable: bool = True
    is_computed: bool = False
    """True for a generated column, which cannot be written."""
    is_stamped: bool = False
    """True for ON UPDATE CURRENT_TIMESTAMP."""
    is_auto_increment: bool = False
    """True for AUTO_INCREMENT and identity columns."""
    is_invisible: bool = False
    """True if an INSERT without a column list omits the column."""
    is_in_key: bool = False
    is_required: bool = False
    """True for NOT NULL without a default, where the database would invent a value."""


class Action(Enum):
    """What a foreign key does to the referencing rows."""

    NONE = "none"
    CASCADE = "cascade"
    SET = "set null or default"

    @classmethod
    def of(cls, rule: str) -> "Action":
        """Converts the rule as SQL spells it."""
        return cls.CASCADE if rule == "CASCADE" else cls.SET if rule.startswith("SET") else cls.NONE


class Reference(NamedTuple):
    """A foreign key that refers to a table and has an action."""

    table: Place
    columns: tuple[str, ...]
    referenced: tuple[str, ...]
    on_delete: Action
    on_update: Action


@dataclass(frozen=True, eq=False, kw_only=True)
class Table:
    name: str
    """The name in messages and global locks. It is the same however a statement spells it."""
    place: Place
    sql: str
    """The quoted name with its schema."""
    columns: Mapping[str, Column]
    key: tuple[str, ...]
    """The primary key, or else a unique key, or else empty."""
    key_index: str = ""
    """The index that a locking read by key must use, where a table scan would lock other rows too."""
    unique: tuple[tuple[str, ...], ...] = ()
    """The unique indexes, except on PostgreSQL. An empty name stands for an expression, a prefix or a partial index."""
    indexed: frozenset[str] = frozenset()
    foreign: frozenset[str] = frozenset()
    """The columns of the table's own foreign keys."""
    referenced: frozenset[str] = frozenset()
    """The columns to which a foreign key with an action may refer."""
    has_triggers: bool = False
    """True if a trigger may set columns of the written row."""
    triggered: frozenset[Kind] = frozenset()
    """The kinds of statement that are known to fire a trigger."""
    may_write_elsewhere: bool = False
    """True if a trigger may write other rows, in a database that has no hidden writes otherwise."""
    is_partitioned: bool = False
    has_row_security: bool = False
    settings: tuple[str, ...] = ()
    """The custom settings that policies and triggers may read."""
    counter: Hashable = None
    """The key under which the database counts writes to this table."""
    comment: str = field(default_factory=lambda: f" /* {next(_numbers)} */")
    """Ends generated statements, so that a driver does not reuse one that it prepared for an earlier definition."""
    rehearsed: set[Hashable] = field(default_factory=set)
    """The forms of change whose undo has succeeded in a rehearsal."""

    @cached_property
    def stored(self) -> tuple[str, ...]:
        """The columns that define a row."""
        return tuple(name for name, column in self.columns.items() if not column.is_computed or name in self.key)

    @cached_property
    def imaged(self) -> tuple[str, ...]:
        """The columns of a complete image."""
        return tuple(name for name, column in self.columns.items() if name in self.stored or name in self.referenced)

    def find(self, name: str) -> str | None:
        """Returns the column's own spelling of a name."""
        return name if name in self.columns else next((own for own in self.columns if own.lower() == name.lower()), None)

    def named(self, names: Iterable[str]) -> tuple[str, ...]:
        """Returns the columns' own spellings. Other names are refused, because one such as SQLite's `rowid` may mean the key."""
        found = {name: self.find(name) for name in names}
        if unknown := [name for name, own in found.items() if own is None]:
            raise refused(self.name, f"it has no column {', '.join(unknown)}")
        return tuple(own for own in found.values() if own is not None)


def choose_key(unique: Iterable[tuple[str, ...]], columns: Mapping[str, Column]) -> tuple[str, ...]:
    """Returns the first of the unique keys that cannot be NULL, or else the first one. The primary key must come first."""
    usable = [key for key in unique if all(name in columns for name in key)]
    return min(usable, key=lambda key: any(columns[name].is_nullable for name in key), default=())


class Version(NamedTuple):
    """The result of locking a table."""

    definition: Hashable
    """Differs between any two tables, and changes whenever the table's definition does."""
    settings: Settings = {}
    """The current values of the settings on which images depend."""


class SchemaReader(ABC):
    """The part of a dialect that reads the definitions of tables."""

    def __init__(self) -> None:
        self.definitions: dict[Hashable, Table] = {}
        """Cached tables by the version of their definition."""

    @abstractmethod
    def lock_table(self, sql: Sql, place: Place, *, is_written: bool) -> Version:
        """Blocks changes to the table's definition until the transaction ends, and returns its version."""

    @abstractmethod
    def describe(self, sql: Sql, place: Place) -> Table:
        """Reads the definition of a locked table. Raises BadRequest if changes of the table cannot be undone."""

    @abstractmethod
    def references(self, sql: Sql, table: Table) -> list[Reference]:
        """Reads the foreign keys with an action that refer to the table. Raises BadRequest if the user may not see all of them."""

    def settings(self, sql: Sql, table: Table, custom: Iterable[str]) -> Settings:
        """Returns the settings that an undo in this table needs, besides those of its `Version`. The session has set the `custom` ones."""
        return {}


class Catalogue:
    """The tables that one local transaction uses."""

    def __init__(self, reader: SchemaReader, sql: Sql) -> None:
        self.custom_settings: set[str] = set()
        """The names of the custom settings that the session has set."""
        self._reader = reader
        self._sql = sql
        self._tables: dict[tuple[Place, bool], Table] = {}
        self._versions: dict[Table, Version] = {}
        self._references: dict[Table, list[Reference]] = {}

    def table(self, place: Place, *, is_written: bool = True) -> Table:
        """Returns the current definition. The schema may be empty. Raises BadRequest if AT mode cannot undo changes of the table."""
        if (table := self._tables.get((place, True)) or self._tables.get((place, is_written))) is not None:
            return table
        if is_written and place[1].lower().startswith("quorate_"):
            raise refused(place[1], "an outbox would publish before the transaction is decided; send to a topic instead")
        version, definitions = self._reader.lock_table(self._sql, place, is_written=is_written), self._reader.definitions
        if (table := definitions.get(version.definition)) is None:
            if len(definitions) >= DEFINITIONS_MAX:
                definitions.clear()
            table = definitions[version.definition] = self._reader.describe(self._sql, place)
        self._tables[place, is_written] = self._tables[table.place, is_written] = table
        self._versions[table] = version
        return table

    def references(self, table: Table) -> list[Reference]:
        """Returns the foreign keys with an action that refer to the table. They belong to other tables, so no version covers them."""
        if table not in self._references:
            self._references[table] = self._reader.references(self._sql, table) if table.referenced else []
        return self._references[table]

    def settings(self, table: Table) -> Settings:
        """Returns the settings under which a change that is made now must be undone."""
        return {**self._reader.settings(self._sql, table, sorted(self.custom_settings)), **self._versions[table].settings}

    def reset(self) -> None:
        """Forgets all tables, because locks were released or settings such as the search path may have changed."""
        self._tables.clear()
        self._references.clear()
