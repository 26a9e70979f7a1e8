"""Asks a connection where it leads, because different URLs, drivers and poolers can reach the same database."""

import re
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from quorate.transactions.sql.statements import reads_previous_result, written_table

_MYSQL = "SELECT concat_ws(' ', @@hostname, @@port, @@datadir, @@server_id), DATABASE(), ''"
QUERIES = {
    # The system identifier is of no use here, because servers that were restored from one backup share it.
    "postgresql": "SELECT CAST(extract(epoch FROM pg_postmaster_start_time()) AS text), current_database(), current_schema()",
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
    "sqlite": "SELECT '', file, '' FROM pragma_database_list WHERE name = 'main'",
}
"""The query for a `Location`, by SQLAlchemy's backend name. None of them needs a privilege."""
_ON_SEARCH_PATH = text(
    "SELECT 1 FROM pg_namespace n WHERE nspname = :schema AND ("
    "EXISTS (SELECT FROM pg_class c WHERE relnamespace = n.oid AND relname = ANY(:names) AND pg_table_is_visible(c.oid)) OR EXISTS "
    "(SELECT FROM pg_proc p WHERE pronamespace = n.oid AND proname = ANY(:names) AND prokind = 'p' AND pg_function_is_visible(p.oid)))"
)
"""Finds the tables and procedures of a PostgreSQL schema to which one of the unqualified `names` refers."""


class Location(NamedTuple):
    """The place in which a connection finds a table whose name is not qualified."""

    server: str
    """A value that distinguishes running servers. It can change with a restart or a failover."""
    database: str | None
    schema: str | None


def locate(connection: Connection) -> Location:
    return Location(*connection.exec_driver_sql(QUERIES[connection.dialect.name]).one())


def may_write_to(declared: Location, connection: Connection, sql: str, *, is_same_server: bool) -> bool:
    """Returns True if the write `sql` can reach a location, by default, through a qualified name, or through the search path.

    Every name in a statement counts, unless the statement is so simple that the written table is evident.
    """
    backend = connection.dialect.name
    table = written_table(sql, is_mysql=backend in ("mariadb", "mysql"))
    qualifier, _, name = table.rpartition(".") if table else (sql, "", sql)
    schemas, tables = _names(qualifier), set() if table and qualifier else _names(name)
    if backend == "sqlite":
        for alias, file in connection.exec_driver_sql("SELECT name, file FROM pragma_database_list").all():
            if file == declared.database:
                return alias == "main" or alias.lower() in schemas or not tables.isdisjoint(_only_in(alias, connection))
        return False
    if backend != "postgresql" and reads_previous_result(sql):
        return is_same_server and declared.database in (connection.engine.url.database, *schemas)
    # The first query is one that every server with this protocol understands, including those that Quorate does not support.
    if backend != "postgresql" and declared.database not in schemas and connection.scalar(text("SELECT DATABASE()")) != declared.database:
        return False
    found = locate(connection)
    if not is_same_server and found.server != declared.server:
        return False
    if backend != "postgresql":
        return True
    return found.database == declared.database and (
        declared.schema in (found.schema, *schemas)
        or bool(tables and connection.scalar(_ON_SEARCH_PATH, {"schema": declared.schema, "names": list(tables)}))
    )


def _names(sql: str) -> set[str]:
    """Returns everything in `sql` that might be an identifier, both as it is written and in lower case."""
    names = {*re.findall(r"[\w$]+", sql), *re.findall(r'["`](?=([^"`]+)["`])', sql)}
    return names | {name.lower() for name in names}


def _only_in(alias: str, connection: Connection) -> list[str]:
    """Returns the tables of an attached SQLite database that no table of the main database hides."""
    attached = connection.dialect.identifier_preparer.quote_identifier(alias)
    query = f"SELECT lower(name) FROM {attached}.sqlite_master EXCEPT SELECT lower(name) FROM main.sqlite_master"
    return list(connection.exec_driver_sql(query).scalars())
