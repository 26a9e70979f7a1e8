"""The tables of messages, in the database whose rows they go with.

Only what is still to be published is in `quorate_outbox`: a published message is deleted with its mark, and one that was given up moves to
`quorate_dead_letters`. So the table stays as small as the backlog.
"""

from typing import Any

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnClause,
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

from quorate.transactions.outbox.message import NAME_LENGTH_MAX, SIZE_MAX
from quorate.transactions.sql.dialect import Dialect
from quorate.transactions.sql.mariadb import MariaDB

CONSUMER_LENGTH_MAX = 64

_METADATA = MetaData()
_MARIADB = {"engine": "InnoDB", "charset": "utf8mb4", "collate": "utf8mb4_bin"}
_OPTIONS: dict[str, Any] = {f"{dialect}_{name}": value for dialect in ("mariadb", "mysql") for name, value in _MARIADB.items()}
_NUMBER = BigInteger().with_variant(Integer, "sqlite")  # SQLite counts by itself only in an INTEGER


def _content() -> list[SchemaItem]:
    """Of a message, as `send` writes it."""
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
    Column("due_at", BigInteger, nullable=False),  # may be claimed from then on: after a delay, a pause, or the end of a lease
    Column("lease_token", String(128)),
    UniqueConstraint("due_at", "seq"),  # an index that every database makes with its table
    sqlite_autoincrement=True,  # a number that was deleted does not come again
    **_OPTIONS,
)
"""All times are milliseconds since 1970, by the database's clock."""
DEAD_LETTERS = Table(
    "quorate_dead_letters",
    _METADATA,
    Column("seq", _NUMBER, primary_key=True, autoincrement=False),
    *_content(),
    Column("died_at", BigInteger, nullable=False),
    **_OPTIONS,
)
CLAIMS = Table("quorate_outbox_claims", _METADATA, Column("singleton", SmallInteger, primary_key=True, autoincrement=False), **_OPTIONS)
"""One row: whoever claims messages holds its lock."""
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
"""UNIX_TIMESTAMP(NOW()) converts through local time, which is ambiguous for an hour when daylight saving time ends."""
_BY_PRIMARY_KEY = "FORCE INDEX (PRIMARY)"


def is_mysql(dialect: Dialect) -> bool:
    """True for MariaDB and MySQL."""
    return isinstance(dialect, MariaDB)


def now_ms(dialect: Dialect) -> ColumnClause[int]:
    return literal_column(_MYSQL_NOW_MS if is_mysql(dialect) else _NOW_MS[dialect.label], BigInteger)


def update_by_key(table: Table) -> Update:
    """An UPDATE that locks only the rows whose primary keys its WHERE clause lists.

    InnoDB locks every row that a statement reads, and its optimizer scans the table when the list covers much of it. Such a scan waits for
    each row that an open transaction has inserted."""
    return update(table).with_hint(_BY_PRIMARY_KEY, dialect_name="mysql").with_hint(_BY_PRIMARY_KEY, dialect_name="mariadb")


def delete_by_key(table: Table, dialect: Dialect) -> Delete:
    """A DELETE that locks only the rows whose primary keys its WHERE clause lists; see `update_by_key`."""
    if not is_mysql(dialect):
        return delete(table)
    return delete(table).prefix_with(table.name).with_hint(_BY_PRIMARY_KEY)  # Only the multiple-table syntax accepts an index hint.


def create_statement(connection: AsyncConnection, table: Table, schema: str = "") -> str:
    """CREATE TABLE IF NOT EXISTS, on one line. `schema` is quoted and ends with a dot."""
    compiled = str(CreateTable(table, if_not_exists=True).compile(dialect=connection.dialect))
    return " ".join(compiled.split()).replace(table.name, schema + table.name, 1)


async def create(connection: AsyncConnection, dialect: Dialect, *tables: Table) -> None:
    """Creates the tables that are missing."""
    for table in tables:
        await dialect.ensure_table(connection, table.name, create_statement(connection, table))
