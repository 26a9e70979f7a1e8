"""AT mode on MariaDB and MySQL.

Values are read as bytes and written as literals, so that images do not depend on the connection's character set, time zone or converters.
An ordinary user cannot see triggers, so every table is assumed to have them.
"""

import re
from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import groupby
from typing import Any

from quorate.transactions.application.at.catalog import (
    Column,
    ForeignKey,
    QualifiedName,
    SchemaVersion,
    Settings,
    Table,
    cannot_undo,
    choose_key,
)
from quorate.transactions.application.at.dialects import mariadb_foreign_keys
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.sql import SqlExecutor
from quorate.transactions.application.at.syntax.statement import Kind
from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.application.sql.mariadb import MariaDB

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
ZERO_TIMESTAMP = "0000-00-00 00:00:00"
UNDO_SQL_MODE = "NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES"
"""The SQL mode that is used during an undo. It accepts every value that a table can hold.

Strict mode is unnecessary, because the undo verifies the values that it writes.
"""
TRANSIENT = {1021, 1030, 1037, 1038, 1041, 1047, 1114, 1180, 1197, 1206, 1290, 1317, 1412, 1792, 1836, 1969, 3024}
"""The error numbers for a full disk, lack of memory, a read-only server, and interrupted statements.

Lock conflicts and lost connections, which the SQL dialect classifies, are transient too.
"""
WRITE_COUNTERS = "insert", "insert_select", "replace", "replace_select", "update", "update_multi", "delete", "delete_multi"
COUNTS = f"SHOW SESSION STATUS WHERE variable_name IN ({', '.join(repr(f'Com_{name}') for name in WRITE_COUNTERS)})"
"""The query that reads the write counters.

The counters include statements inside triggers and stored functions. Reading the counters requires no privilege.
"""

TABLE = """
SELECT table_schema, table_name, DATABASE(), engine FROM information_schema.tables
WHERE table_schema = COALESCE({0}, DATABASE()) AND table_name = {1}
"""
# The Japanese character sets have several codes for one Unicode character, so their values are kept as bytes.
COLUMNS = """
SELECT column_name, IF(character_set_name IN ('cp932', 'eucjpms', 'sjis', 'ujis') AND column_key = '', 'blob', data_type),
    is_nullable = 'YES', LOWER(extra), is_nullable = 'NO' AND column_default IS NULL AND extra = ''
FROM information_schema.columns
WHERE table_schema = {0} AND table_name = {1} ORDER BY ordinal_position
"""
INDEXES = """
SELECT index_name, non_unique, column_name, sub_part FROM information_schema.statistics
WHERE table_schema = {0} AND table_name = {1} ORDER BY index_name <> 'PRIMARY', index_name, seq_in_index
"""
FOREIGN_COLUMNS = """
SELECT column_name FROM information_schema.key_column_usage
WHERE table_schema = {0} AND table_name = {1} AND referenced_table_name IS NOT NULL
"""
TRIGGERS = "SELECT event_manipulation FROM information_schema.triggers WHERE event_object_schema = {0} AND event_object_table = {1}"
_NEXT_AUTO_INCREMENT = re.compile(r" AUTO_INCREMENT=\d+")


def _timestamp(text: str) -> datetime | str:
    microseconds = int(Decimal(text) * 1_000_000)
    return EPOCH + timedelta(microseconds=microseconds) if microseconds else ZERO_TIMESTAMP


_BINARY = re.compile(r"binary|blob|vector|geom|point|linestring|polygon")
INTEGERS = "tinyint", "smallint", "mediumint", "int", "bigint"
_PARSERS: dict[str, Callable[[str], object]] = {
    **dict.fromkeys((*INTEGERS, "year", "bit"), int),
    "float": float,
    "double": float,
    "decimal": Decimal,
    "date": date.fromisoformat,
    "datetime": datetime.fromisoformat,
    "timestamp": _timestamp,
}


class MariaDBImageDialect(ImageDialect):
    language = "mysql"
    blob = "LONGBLOB"
    clock = "SELECT UNIX_TIMESTAMP() LIMIT 1"
    quote = "`"
    counts_statements = checks_each_row = True

    def undo_isolation(self, sql: SqlExecutor) -> str | None:
        """Returns READ COMMITTED, or REPEATABLE READ if the binary log is statement-based.

        With a statement-based binary log, InnoDB refuses writes under READ COMMITTED.
        """
        found = dict(sql.rows("SHOW VARIABLES WHERE variable_name IN ('log_bin', 'binlog_format')"))
        return "REPEATABLE READ" if found == {"log_bin": "ON", "binlog_format": "STATEMENT"} else "READ COMMITTED"

    def lock_table(self, sql: SqlExecutor, qualified_name: QualifiedName, *, is_written: bool) -> SchemaVersion:
        name = self.quoted(*qualified_name)
        # This query takes the metadata lock without starting a snapshot.
        columns = sql.execute(f"SELECT * FROM {name} LIMIT 0{self.locks * is_written}").description or ()
        # MariaDB prints the default of a binary column as raw bytes, which drivers cannot decode.
        definition = sql.rows(f"/*M! SET STATEMENT character_set_results = ascii FOR */ SHOW CREATE TABLE {name}")[0][1]
        if definition.startswith("CREATE TEMPORARY"):
            raise cannot_undo(qualified_name[1], "the table is temporary")
        if sql.default_schema is None:
            [(sql.default_schema,)] = sql.rows("SELECT DATABASE()")
        return SchemaVersion(
            (
                sql.default_schema,
                qualified_name[0] or sql.default_schema,
                qualified_name[1],
                tuple(column[0] for column in columns),
                _NEXT_AUTO_INCREMENT.sub("", definition),
            )
        )

    def describe(self, sql: SqlExecutor, qualified_name: QualifiedName) -> Table:
        [(schema, name, current, engine)] = sql.rows(TABLE, qualified_name[0] or None, qualified_name[1])
        if engine != "InnoDB":
            raise cannot_undo(name, f"it is {f'a {engine} table' if engine else 'a view'}, and only InnoDB tables are supported")
        columns = {
            # MySQL's "default_generated" marks a default expression, not a generated column.
            column: Column(
                column,
                type,
                is_nullable=bool(is_nullable),
                is_computed=" generated" in extra,
                has_update_timestamp="on update" in extra,
                is_auto_increment="auto_increment" in extra,
                is_invisible="invisible" in extra,
                is_required=bool(is_required),
            )
            for column, type, is_nullable, extra, is_required in sql.rows(COLUMNS, schema, name)
        }
        indexes = sql.rows(INDEXES, schema, name)
        unique = [list(parts) for (_, non_unique), parts in groupby(indexes, lambda part: part[:2]) if not non_unique]
        key = choose_key((tuple(column for _, _, column, _ in parts) for parts in unique), columns)
        indexed = frozenset(column for _, _, column, _ in indexes if column)
        return Table(
            name=name if schema == current else f"{schema}.{name}",
            qualified_name=(schema, name),
            sql=self.quoted(schema, name),
            columns=columns,
            key=key,
            unique=tuple(tuple("" if prefix or not column else column for _, _, column, prefix in parts) for parts in unique),
            indexed=indexed,
            foreign=frozenset(column for (column,) in sql.rows(FOREIGN_COLUMNS, schema, name)),
            referenced=indexed,  # InnoDB lets a foreign key refer to any index.
            has_triggers=True,
            triggered=frozenset(Kind[event] for (event,) in sql.rows(TRIGGERS, schema, name)),
            key_index=next((parts[0][0] for parts in unique if tuple(part[2] for part in parts) == key), ""),
        )

    def references(self, sql: SqlExecutor, table: Table, *, is_update: bool = False) -> list[ForeignKey]:
        return mariadb_foreign_keys.references(sql, table, self.quoted, is_update=is_update)

    def check_privileges(self, sql: SqlExecutor) -> None:
        mariadb_foreign_keys.check_privileges(sql, self.quoted)

    def read(self, column: Column, expression: str) -> str:
        match column.type:
            case "float" | "double":
                expression = f"CAST({expression} AS DOUBLE)"  # The default text form of a FLOAT loses digits.
            case "json":
                # MySQL loses the scale of a DECIMAL when the JSON text is parsed again.
                expression = f"CAST(CONVERT({expression} USING utf8mb4) AS JSON)"
            case "bit":
                expression = f"{expression} + 0"
            case "timestamp":
                expression = f"UNIX_TIMESTAMP({expression})"  # Local time is ambiguous when daylight saving time ends.
            case other if other not in _PARSERS and not _BINARY.search(other):
                expression = f"CONVERT({expression} USING utf8mb4)"
        # CAST truncates a value that is larger than max_allowed_packet, or turns it into NULL.
        return f"CONVERT({expression} USING binary)" if column.type.endswith(("text", "blob", "json")) else f"CAST({expression} AS BINARY)"

    def decoded(self, column: Column, value: Any) -> Any:
        if value is None or _BINARY.search(column.type):
            return value
        text = value.decode()
        with suppress(ValueError):  # Zero dates such as 0000-00-00 cannot be parsed, so they are kept as text.
            return _PARSERS.get(column.type, str)(text)
        return text

    def value(self, sql: SqlExecutor, column: Column, image: Any) -> str:
        match image:
            case str():
                return f"_utf8mb4 x'{image.encode().hex()}'"
            case int():
                return f"{image:d}"
            case bytes():
                return f"_binary x'{image.hex()}'"
            case datetime(tzinfo=zone) if zone is not None:
                return f"FROM_UNIXTIME({Decimal((image - EPOCH) // timedelta(microseconds=1)).scaleb(-6):f})"
            case _:
                return sql.bind(image)

    def is_exactly(self, sql: SqlExecutor, column: Column, expression: str, image: Any) -> str:
        if isinstance(image, str) and column.type not in _PARSERS:
            return f"{self.read(column, expression)} = x'{image.encode().hex()}'"
        return f"{expression} = {self.value(sql, column, image)}"

    def delete_one(self, table: Table, condition: str) -> str:
        return f"DELETE FROM {table.sql} WHERE {condition} LIMIT 1"

    def settings(self, sql: SqlExecutor, table: Table, custom: Iterable[str]) -> Settings:
        has_timestamp = any(column.type == "timestamp" for column in table.columns.values())
        return {"time_zone": "+00:00"} if has_timestamp else {}

    @contextmanager
    def using(self, sql: SqlExecutor, settings: Settings) -> Iterator[None]:
        """Applies session settings for the duration of the `with` block.

        The previous settings are restored even after an error. Otherwise the new settings would outlast the transaction and affect the next
        user of the pooled connection.
        """
        timeout = "max_statement_time" if sql.is_mariadb else "max_execution_time"
        zone = {"time_zone": settings["time_zone"]} if settings else {}
        wanted: dict[str, object] = {**zone, "sql_mode": UNDO_SQL_MODE, "sql_safe_updates": 0, timeout: 0}
        [previous] = sql.rows(f"SELECT {', '.join(f'@@{name}' for name in wanted)}")
        change = "SET " + ", ".join(f"{name} = {{{index}}}" for index, name in enumerate(wanted))
        sql.rows(change, *wanted.values())
        ignored: tuple[type[Exception], ...] = ()
        try:
            yield
        except CancelledError:
            # The driver has abandoned the connection, and the error of the next statement must not replace the cancellation.
            ignored = (sql.connection.dialect.loaded_dbapi.Error,)
            raise
        finally:
            with suppress(*ignored):
                sql.rows(change, *previous)

    def count_writes(self, sql: SqlExecutor) -> Counter[Hashable]:
        return Counter({None: sum(int(count) for _, count in sql.rows(COUNTS))})

    def is_transient(self, error: Exception) -> bool:
        return MariaDB().failure(error) in (Failure.LOST, Failure.BLOCKED) or error.args[0] in (0, *TRANSIENT)
