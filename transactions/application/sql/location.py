"""Asks a connection where it leads, because different URLs, drivers and poolers can reach the same database."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from quorate.sql_routing import ON_PRIMARY
from quorate.transactions.application.sql.routines import called_routines
from quorate.transactions.application.sql.statements import names_in, reads_previous_result, written_table

_MYSQL = "SELECT concat_ws(' ', @@hostname, @@port, @@datadir, @@server_id), DATABASE()"
QUERIES = {
    # The system identifier is of no use here, because servers that were restored from one backup share it.
    "postgresql": f"{ON_PRIMARY}SELECT extract(epoch FROM pg_postmaster_start_time())::text, current_database(), "
    "current_schemas(false)::text[]",
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
    "sqlite": "SELECT '', file FROM pragma_database_list WHERE name = 'main'",
}
"""The query for a `Location`, by SQLAlchemy's backend name. None of them needs a privilege."""
_ON_SEARCH_PATH = text(
    "SELECT 1 FROM pg_namespace n WHERE nspname = ANY(:schemas) AND ("
    "EXISTS (SELECT FROM pg_class c WHERE relnamespace = n.oid AND relname = ANY(:names) AND pg_table_is_visible(c.oid)) OR EXISTS "
    "(SELECT FROM pg_proc p WHERE pronamespace = n.oid AND proname = ANY(:names) AND prokind = 'p' AND pg_function_is_visible(p.oid)))"
)
"""Finds the tables and procedures of the PostgreSQL `schemas` to which one of the unqualified `names` refers."""
_CHANGES_PATH = re.compile(r"(?i)\b(?:search_path|RESET\s+ALL)\b")


class Location(NamedTuple):
    """The place in which a connection finds a table whose name is not qualified."""

    server: str
    """A value that distinguishes running servers. It can change with a restart or a failover."""
    database: str | None
    schemas: Sequence[str] = ()
    """PostgreSQL's search path."""


def locate(connection: Connection) -> Location:
    return Location(*connection.exec_driver_sql(QUERIES[connection.dialect.name]).one())


def may_write_to(declared: Location, connection: Connection, sql: str, *, is_same_server: bool) -> bool:
    """Returns True if the write `sql` can reach a location, by default, through a qualified name, or through the search path.

    Every name in a statement and in the routines that it calls counts, unless the statement is so simple that the written table is evident.
    """
    backend = connection.dialect.name
    table = written_table(sql, is_mysql=backend in ("mariadb", "mysql"))
    if is_same_server and not table:
        routines = called_routines(sql, backend, lambda query: connection.exec_driver_sql(query).all())
        sql = "\n".join([sql, *(definition or "" for _, definition in routines)])
    qualifier, _, name = table.rpartition(".") if table else (sql, "", sql)
    schemas, tables = names_in(qualifier), set() if table and qualifier else names_in(name)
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
        not {*found.schemas[:1], *schemas}.isdisjoint(declared.schemas)
        or bool(not table and _CHANGES_PATH.search(sql))
        or bool(tables and connection.scalar(_ON_SEARCH_PATH, {"schemas": declared.schemas, "names": list(tables)}))
    )


def _only_in(alias: str, connection: Connection) -> list[str]:
    """Returns the tables of an attached SQLite database that no table of the main database hides."""
    attached = connection.dialect.identifier_preparer.quote_identifier(alias)
    query = f"SELECT lower(name) FROM {attached}.sqlite_master EXCEPT SELECT lower(name) FROM main.sqlite_master"
    return list(connection.exec_driver_sql(query).scalars())
