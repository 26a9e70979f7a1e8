"""Tells a table of Quorate's that has been dropped from one that has never existed.

A table whose rows cannot be recreated has a witness: an empty database object that is not a table, so that the tools which drop or empty
all tables leave it alone. It is a view only in SQLite, because the other databases list views among their tables.

Invariant: a witness is created after its table and is looked up before it, so a concurrent first start is not mistaken for a loss.
"""

from typing import NamedTuple

from sqlalchemy import Connection, text

CONTENTS = {
    "quorate_branches": "the database's identity and the records of its branches",
    "quorate_coordinator": "",
    "quorate_dead_letters": "the dead letters",
    "quorate_inbox": "the ids of the messages that must not be handled again",
    "quorate_outbox": "the unpublished messages",
    "quorate_outbox_claims": "",
    "quorate_results": "the results of the actions of durable sagas",
    "quorate_undo": "the undo records of unfinished transactions",
}
"""All of Quorate's tables, and what is lost with each. A table without a description has no witness."""
REMEDY = (
    "Restore the rows from a backup if you need them, and check `quorate transactions` for waiting branches. If an Alembic migration "
    "was the cause, pass `include_name=quorate.transactions.alembic_filter()` to `context.configure`"
)


class _Statements(NamedTuple):
    create: str
    find: str


_MYSQL = _Statements(
    "CREATE PROCEDURE {}() SQL SECURITY INVOKER DO 0",
    "SELECT COUNT(*) FROM information_schema.routines WHERE routine_schema = DATABASE() AND routine_name = :name",
)
_STATEMENTS = {
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
    "postgresql": _Statements("CREATE DOMAIN {} AS boolean", "SELECT to_regtype(:qualified) IS NOT NULL"),
    "sqlite": _Statements("CREATE VIEW {} AS SELECT 1 AS witness", "SELECT COUNT(*) FROM sqlite_master WHERE name = :name"),
}


def contents_of(table: str) -> str:
    """Returns the entry of `CONTENTS` for a table. Here and below, the table's name may include its quoted schema."""
    return CONTENTS.get(table.rpartition(".")[2], "")


def has_witness(connection: Connection, table: str) -> bool:
    names = {"qualified": f"{table}_witness", "name": f"{table.rpartition('.')[2]}_witness"}
    return bool(contents_of(table) and connection.scalar(text(_STATEMENTS[connection.dialect.name].find), names))


def witness_statement(connection: Connection, table: str) -> str:
    return _STATEMENTS[connection.dialect.name].create.format(f"{table}_witness")


def describe_loss(table: str) -> str:
    return f"the table {table} has been dropped, and with it {contents_of(table)}"
