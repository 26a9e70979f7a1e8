"""Asks a connection where it leads, because different URLs, drivers and poolers can reach the same database."""

from typing import NamedTuple

from sqlalchemy.engine import Connection

_MYSQL = "SELECT concat_ws(' ', @@hostname, @@port, @@datadir, @@server_id), DATABASE(), ''"
QUERIES = {
    # The system identifier is of no use here, because servers that were restored from one backup share it.
    "postgresql": "SELECT CAST(extract(epoch FROM pg_postmaster_start_time()) AS text), current_database(), current_schema()",
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
    "sqlite": "SELECT '', file, '' FROM pragma_database_list WHERE name = 'main'",
}
"""The query for a `Location`, by SQLAlchemy's backend name. None of them needs a privilege."""


class Location(NamedTuple):
    """The place in which a connection finds a table whose name is not qualified."""

    server: str
    """A value that distinguishes running servers. It can change with a restart or a failover."""
    database: str | None
    schema: str | None


def locate(connection: Connection) -> Location:
    return Location(*connection.exec_driver_sql(QUERIES[connection.dialect.name]).one())
