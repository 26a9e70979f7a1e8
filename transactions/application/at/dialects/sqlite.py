"""AT mode on SQLite. Images are the values that the driver returns. SQLite has a single writer, so no row or table locks are needed."""

import re
import sqlite3
from collections import Counter
from collections.abc import Hashable
from dataclasses import replace
from itertools import groupby
from typing import Any

from quorate.transactions.application.at.catalog import (
    Column,
    ForeignKey,
    QualifiedName,
    ReferentialAction,
    SchemaVersion,
    Table,
    cannot_undo,
    choose_key,
)
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.sql import SqlExecutor
from quorate.transactions.application.at.syntax.analysis import Analyzer
from quorate.transactions.application.at.syntax.statement import Kind, Modification
from quorate.transactions.application.at.syntax.tokens import Tokens, Unsupported, tokenize
from quorate.transactions.application.sql.sqlite import PRIMARY_CODE

PERMANENT = sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG
GENERATED = 2, 3
"""The values of `hidden` in table_xinfo for generated columns."""
NO_AFFINITY = "", "BLOB", "ANY"

TABLE = "SELECT name, sql FROM sqlite_master WHERE name = {0} COLLATE NOCASE AND type = 'table' AND sql NOT LIKE 'CREATE VIRTUAL%'"
COLUMNS = 'SELECT name, type, "notnull", pk, hidden FROM pragma_table_xinfo({0})'
UNIQUE_KEYS = """
SELECT list.name, iif(list.partial, NULL, info.name) FROM pragma_index_list({0}) AS list, pragma_index_info(list.name) AS info
WHERE list."unique" ORDER BY list.name, info.seqno
"""
TRIGGERS = "SELECT sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = {0} COLLATE NOCASE"
REFERENCES = """
SELECT child.name, key.id, key.on_delete, key.on_update, key."from", key."to"
FROM sqlite_master AS child, pragma_foreign_key_list(child.name) AS key
WHERE child.type = 'table' AND key."table" = {0} COLLATE NOCASE AND (SELECT foreign_keys FROM pragma_foreign_keys) ORDER BY 1, 2, key.seq
"""
_REAL_AFFINITY = re.compile(r"(?!.*INT).*(REAL|FLOA|DOUB)", re.IGNORECASE)
_KEEPS_PARTIAL_WORK = re.compile(r"ON\s+CONFLICT\s+(REPLACE|FAIL)|RAISE\s*\(\s*FAIL", re.IGNORECASE)


class SQLiteImageDialect(ImageDialect):
    language = "sqlite"
    clock = "SELECT strftime('%s', 'now')"
    locks = update_locks = ""
    wait_s = 0.1  # The wait is short, because no other connection can write to the database in the meantime.
    has_hidden_writes = False

    def lock_table(self, sql: SqlExecutor, qualified_name: QualifiedName, *, is_written: bool) -> SchemaVersion:
        if qualified_name[0].lower() not in ("", "main"):
            raise cannot_undo(".".join(qualified_name), "the table is not in the main database")
        [version] = sql.rows("SELECT * FROM pragma_schema_version, pragma_foreign_keys")
        return SchemaVersion((qualified_name[1].lower(), version))

    def describe(self, sql: SqlExecutor, qualified_name: QualifiedName) -> Table:
        found = sql.rows(TABLE, qualified_name[1])
        if not found:
            raise cannot_undo(qualified_name[1], "there is no such table, or it is a view or a virtual table")
        [(name, definition)] = found
        triggers = [text for (text,) in sql.rows(TRIGGERS, name)]
        if clause := _KEEPS_PARTIAL_WORK.search(" ".join([definition, *triggers])):
            raise cannot_undo(
                name, f"the table or one of its triggers uses {clause[0].upper()}, which makes SQLite change rows without reporting them"
            )
        rows = sql.rows(COLUMNS, name)
        columns = {column: Column(column, type, not (not_null or pk), hidden in GENERATED) for column, type, not_null, pk, hidden in rows}
        primary = tuple(column for column, _, _, pk, _ in sorted(rows, key=lambda row: row[3]) if pk)
        unique = [tuple(column or "" for _, column in parts) for _, parts in groupby(sql.rows(UNIQUE_KEYS, name), lambda part: part[0])]
        key = primary or choose_key(unique, columns)
        columns |= {column: columns[column]._replace(is_in_key=True) for column in key}
        table = Table(name=name, qualified_name=("", name), sql=self.quoted("main", name), columns=columns, key=key)
        referenced = frozenset(column for reference in self.references(sql, table) for column in reference.referenced)
        parsed = [tokenize(text, self.language)[0] for text in triggers]
        foreign = sql.rows('SELECT "from", "table" = {0} COLLATE NOCASE FROM pragma_foreign_key_list({0})', name)
        return replace(
            table,
            unique=tuple(unique),
            foreign=frozenset(table.named(column for column, _ in foreign)),
            checks_whole_insert=any(is_own for _, is_own in foreign),
            referenced=referenced,
            has_triggers=bool(triggers),
            triggered=frozenset(Kind[each.word(each.find("INSERT", "UPDATE", "DELETE"))] for each in parsed),
            may_write_elsewhere=not all(_writes_only_its_row(each, table, referenced) for each in parsed),
        )

    def references(self, sql: SqlExecutor, table: Table, *, is_update: bool = False) -> list[ForeignKey]:
        found = []
        for (child, _, *rules), parts in groupby(sql.rows(REFERENCES, table.name), lambda row: row[:4]):
            on_delete, on_update = map(ReferentialAction.of, rules)
            columns, referenced = zip(*(part[4:] for part in parts))
            if on_delete is not ReferentialAction.NONE or on_update is not ReferentialAction.NONE:
                found.append(
                    ForeignKey(("", child), columns, table.named(referenced) if all(referenced) else table.key, on_delete, on_update)
                )
        return found

    def read(self, column: Column, expression: str) -> str:
        """Returns the expression with a unary plus in front of it.

        Without the plus, RETURNING in SQLite 3.40 converts all integers to floats if the table's first column is REAL.
        """
        return f"+{expression}"

    def decoded(self, column: Column, value: Any) -> Any:
        """Converts a value from the driver to the form that the undo record stores.

        A column without type affinity distinguishes 1.0 from 1, but the two values are equal in Python. In such a column, a float is
        therefore wrapped in a one-element tuple.
        """
        if isinstance(value, int) and _REAL_AFFINITY.match(column.type):
            return float(value)  # RETURNING shows a whole number in its storage form, which is an integer.
        return (value,) if isinstance(value, float) and not column.is_in_key and column.type.upper() in NO_AFFINITY else value

    def value(self, sql: SqlExecutor, column: Column, image: Any) -> str:
        return sql.bind(image[0] if isinstance(image, tuple) else image)

    def is_exactly(self, sql: SqlExecutor, column: Column, expression: str, image: Any) -> str:
        value = self.value(sql, column, image)
        same_type = f" AND typeof({expression}) = typeof({value})" * (column.type.upper() in NO_AFFINITY)
        return f"{expression} = {value} COLLATE BINARY{same_type}"

    def delete_one(self, table: Table, condition: str) -> str:
        return f"DELETE FROM {table.sql} WHERE _rowid_ = (SELECT _rowid_ FROM {table.sql} WHERE {condition} LIMIT 1)"

    def count_writes(self, sql: SqlExecutor) -> Counter[Hashable]:
        return Counter({None: sql.rows("SELECT total_changes()")[0][0]})

    def is_transient(self, error: Exception) -> bool:
        return getattr(error, "sqlite_errorcode", 0) & PRIMARY_CODE not in PERMANENT


def _writes_only_its_row(trigger: Tokens, table: Table, referenced: frozenset[str]) -> bool:
    """Returns True if a trigger writes only the row that fired it.

    SQLite's triggers cannot assign to NEW, so they maintain columns such as `updated_at` with an UPDATE of the same row. SQLite has one
    write counter for all tables, so such a trigger must be recognized by its text.
    """
    for tokens in trigger.part(trigger.find("BEGIN") + 1, -1).split(";"):
        if tokens.word(0) in ("", "SELECT"):
            continue
        try:
            statement = Analyzer("sqlite").statement(tokens)
        except Unsupported:
            return False
        if not isinstance(statement, Modification) or statement.kind is not Kind.UPDATE or statement.is_joined:
            return False
        written = {table.find(each.column) for each in statement.assignments}
        if statement.targets[0].name.lower() != table.name.lower() or written & {None, *table.key, *referenced}:
            return False
        where = tokens.part(tokens.find("WHERE") + 1)
        compared = {_own_column(condition) for condition in where.split("AND")}
        if where.has("OR") or not ("rowid" in compared or (table.key and {name.lower() for name in table.key} <= compared)):
            return False
    return True


def _own_column(condition: Tokens) -> str:
    """Returns `x` for the condition `x = NEW.x` or `x = OLD.x`, and otherwise an empty string."""
    match [token.name.lower() or token.word for token in condition]:
        case [column, "=", "new" | "old", ".", same] | ["new" | "old", ".", same, "=", column] if column == same:
            return column
        case _:
            return ""
