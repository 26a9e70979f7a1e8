"""Tells a table of Quorate's that has been dropped from one that has never existed.

A table whose rows cannot be recreated has a witness: an empty database object that is not a table, so that the tools which drop or empty
all tables leave it alone. It is a view only in SQLite, because the other databases list views among their tables.

Only in MySQL is it a table. Every other kind of object has a definer there, and MySQL refuses to drop a user who is a definer.

Invariant: a witness is created after its table and is looked up before it, so a concurrent first start is not mistaken for a loss.
"""

from typing import NamedTuple

from sqlalchemy import Connection, text

from quorate.sql_tables import CONTENTS

REMEDY = (
    "Restore the rows from a backup if you need them, and check `quorate transactions` for waiting branches. If an Alembic migration "
    "was the cause, pass `include_name=quorate.transactions.alembic_filter()` to `context.configure`"
)


class _Statements(NamedTuple):
    create: str
    find: str


_STATEMENTS = {
    "mariadb": _Statements(
        "CREATE PROCEDURE {}() SQL SECURITY INVOKER DO 0",
        "SELECT COUNT(*) FROM information_schema.routines WHERE routine_schema = DATABASE() AND routine_name = :name",
    ),
    "mysql": _Statements(
        "CREATE TABLE {} (witness INT PRIMARY KEY)",
        "SELECT COUNT(*) FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = :name",
    ),
    "postgresql": _Statements("CREATE DOMAIN {} AS boolean", "SELECT to_regtype(:qualified) IS NOT NULL"),
    "sqlite": _Statements("CREATE VIEW {} AS SELECT 1 AS witness", "SELECT COUNT(*) FROM sqlite_master WHERE name = :name"),
}


def contents_of(table: str) -> str:
    """Returns the entry of `CONTENTS` for a table. Here and below, the table's name may include its quoted schema."""
    return CONTENTS.get(table.rpartition(".")[2], "")


def _products(connection: Connection) -> list[str]:
    """Returns the keys of `_STATEMENTS` that apply, the current one first. Release 0.5.0 created procedures in MySQL too."""
    name = "mariadb" if getattr(connection.dialect, "is_mariadb", False) else connection.dialect.name
    return [name, "mariadb"] if name == "mysql" else [name]


def find_witnesses(connection: Connection, table: str) -> list[bool]:
    """Returns for each of the `_products` whether the table has that kind of witness."""
    names = {"qualified": f"{table}_witness", "name": f"{table.rpartition('.')[2]}_witness"}
    return [bool(connection.scalar(text(_STATEMENTS[each].find), names)) for each in _products(connection) if contents_of(table)]


def needed_statements(connection: Connection, table: str) -> list[str]:
    """Returns the statements that create a missing witness and drop an outdated one."""
    found = find_witnesses(connection, table)
    create = _STATEMENTS[_products(connection)[0]].create.format(f"{table}_witness")
    return [create] * (found[:1] == [False]) + [f"DROP PROCEDURE {table}_witness"] * any(found[1:])


def describe_loss(table: str) -> str:
    return f"the table {table} has been dropped, and with it {contents_of(table)}"
