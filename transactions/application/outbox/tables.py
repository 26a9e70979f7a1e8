"""The outbox and inbox tables, which are created in the application's database.

`quorate_outbox` holds only unpublished messages. A published message is deleted, and a message that has exhausted its attempts moves to
`quorate_dead_letters`. `quorate_outbox` is therefore only as large as the backlog.
"""

from typing import Any

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnClause,
    Connection,
    Delete,
    Integer,
    LargeBinary,
    MetaData,
    SmallInteger,
    String,
    Table,
    Text,
    UniqueConstraint,
    Update,
    delete,
    literal_column,
    update,
)
from sqlalchemy.ext.asyncio import AsyncConnection
from sqlalchemy.schema import CreateTable, SchemaItem

from quorate.transactions.application.outbox.message import NAME_LENGTH_MAX, SIZE_MAX
from quorate.transactions.application.sql.dialect import Dialect
from quorate.transactions.application.sql.mariadb import MariaDB

CONSUMER_LENGTH_MAX = 64

_METADATA = MetaData()
_MARIADB = {"engine": "InnoDB", "charset": "utf8mb4", "collate": "utf8mb4_bin"}
_OPTIONS: dict[str, Any] = {f"{dialect}_{name}": value for dialect in ("mariadb", "mysql") for name, value in _MARIADB.items()}
_NUMBER = BigInteger().with_variant(Integer, "sqlite")  # SQLite auto-increments only INTEGER columns.


def _content() -> list[SchemaItem]:
    """Returns the message columns that the outbox and the dead letter table have in common."""
    return [
        Column("id", String(64), nullable=False),
        Column("topic", String(NAME_LENGTH_MAX), nullable=False),
        Column("ordering_key", String(NAME_LENGTH_MAX)),
        Column("headers", Text, nullable=False),
        Column("content_type", String(64), nullable=False),
        Column("body", LargeBinary(SIZE_MAX), nullable=False),
        Column("created_at", BigInteger, nullable=False),
        Column("attempts", Integer, nullable=False),
        Column("last_error", Text),
    ]


OUTBOX = Table(
    "quorate_outbox",
    _METADATA,
    Column("seq", _NUMBER, primary_key=True, autoincrement=True),
    *_content(),
    Column("due_at", BigInteger, nullable=False),  # The earliest time at which a relay can claim the message.
    Column("lease_token", String(128)),
    UniqueConstraint("due_at", "seq"),  # Every database creates this index together with the table.
    sqlite_autoincrement=True,  # The sequence number of a deleted row is never reused.
    **_OPTIONS,
)
"""The unpublished messages. All times are Unix times in milliseconds, on the database's clock."""
DEAD_LETTERS = Table(
    "quorate_dead_letters",
    _METADATA,
    Column("seq", _NUMBER, primary_key=True, autoincrement=False),
    *_content(),
    Column("died_at", BigInteger, nullable=False),
    **_OPTIONS,
)
CLAIMS = Table("quorate_outbox_claims", _METADATA, Column("singleton", SmallInteger, primary_key=True, autoincrement=False), **_OPTIONS)
"""A table with a single row, which a relay locks while it claims messages."""
OUTBOX_TABLES = (OUTBOX, DEAD_LETTERS, CLAIMS)
INBOX = Table(
    "quorate_inbox",
    _METADATA,
    Column("consumer", String(CONSUMER_LENGTH_MAX), primary_key=True),
    Column("message_id", String(NAME_LENGTH_MAX), primary_key=True),
    Column("seen_at", BigInteger, nullable=False),
    UniqueConstraint("seen_at", "consumer", "message_id"),
    **_OPTIONS,
)

_NOW_MS = {
    "PostgreSQL": "CAST(extract(epoch FROM statement_timestamp()) * 1000 AS BIGINT)",
    "SQLite": "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)",
}
_MYSQL_NOW_MS = "(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(3)) DIV 1000)"
"""The MySQL expression for the current Unix time in milliseconds.

UNIX_TIMESTAMP(NOW()) is avoided, because it converts through local time, which is ambiguous when daylight saving time ends.
"""
_BY_PRIMARY_KEY = "FORCE INDEX (PRIMARY)"


def is_mysql(dialect: Dialect) -> bool:
    """Returns True for MariaDB and MySQL."""
    return isinstance(dialect, MariaDB)


def now_ms(dialect: Dialect) -> ColumnClause[int]:
    return literal_column(_MYSQL_NOW_MS if is_mysql(dialect) else _NOW_MS[dialect.label], BigInteger)


def update_by_key(table: Table) -> Update:
    """Returns an UPDATE that locks only the rows whose primary keys are listed in its WHERE clause.

    InnoDB locks every row that a statement reads, and its optimizer scans the table when the list of keys covers much of the table. Such a
    scan waits for each row that an open transaction has inserted.
    """
    return update(table).with_hint(_BY_PRIMARY_KEY, dialect_name="mysql").with_hint(_BY_PRIMARY_KEY, dialect_name="mariadb")


def delete_by_key(table: Table, dialect: Dialect) -> Delete:
    """Returns a DELETE that locks only the rows whose primary keys are listed in its WHERE clause. See `update_by_key`."""
    if not is_mysql(dialect):
        return delete(table)
    return delete(table).prefix_with(table.name).with_hint(_BY_PRIMARY_KEY)  # Only the multiple-table syntax accepts an index hint.


def create_statement(connection: AsyncConnection | Connection, table: Table, schema: str = "") -> str:
    """Returns the CREATE TABLE IF NOT EXISTS statement on one line. `schema` must be quoted and end with a dot."""
    compiled = str(CreateTable(table, if_not_exists=True).compile(dialect=connection.dialect))
    return " ".join(compiled.split()).replace(table.name, schema + table.name, 1)


def create_now(connection: Connection, dialect: Dialect, *tables: Table) -> None:
    """Creates the tables that are missing, on a synchronous connection."""
    for table in tables:
        dialect.ensure_table_now(connection, table.name, create_statement(connection, table))
