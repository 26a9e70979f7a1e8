"""Compares a connection of Quorate's with one of the application's Engine, whose `connect_args` and listeners cannot be copied.

Invariant: a backend that was given an Engine stores its locks in the Engine's schema, and requires TLS if the Engine does.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, Unavailable
from quorate.sql_engines import first_line
from quorate.transactions.sql.sqlalchemy_internals import connection_listeners

_MYSQL = "SELECT concat_ws(':', @@hostname, @@port) AS server, DATABASE() AS `database`"
PLACES = {
    "postgresql": """
        SELECT CAST(extract(epoch FROM pg_postmaster_start_time()) AS text) AS server_start_time, current_database() AS database,
            coalesce((
                SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
                WHERE pg_class.oid = to_regclass('quorate_locks')
            ), current_schema()) AS schema
    """,
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
    "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'",
}
"""The queries for the place in which a connection finds or would create the tables of the locks, by SQLAlchemy's backend name."""
LIBPQ_SECURITY = ("sslmode", "sslrootcert", "sslcrl", "channel_binding", "gssencmode")
"""The libpq parameters that can require encryption or verify the server. `pg_stat_ssl` shows neither, and is wrong behind a pooler."""
NOT_REQUIRED = (None, "", "disable", "allow", "prefer")
EXAMPLES = {"schema": "options=-csearch_path%3D{}", "tls": "ssl-mode=REQUIRED", **{name: f"{name}={{}}" for name in LIBPQ_SECURITY}}
"""The URL parameter that removes each kind of difference."""
REMEDY = "Pass SqlBackend a URL that has these settings{}, or an equally configured AsyncEngine"


@contextmanager
def outside_pool(engine: Engine) -> Iterator[Engine]:
    """Yields a copy of an engine with a pool of its own. The application's pool may be exhausted by the threads that wait for Quorate."""
    copy = Engine(engine.pool.recreate(), engine.dialect, engine.url)
    try:
        yield copy
    finally:
        copy.dispose()


def has_mysql_tls(connection: Connection) -> bool:
    return bool(connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Ssl_cipher'").one()[1])


async def check_same_place(engine: Engine, own: AsyncConnection) -> None:
    """Raises BadRequest if a lock backend's connection differs from those of the engine in a way that matters to locks."""
    try:
        expected = await asyncio.to_thread(_describe_engine, engine)
    except SQLAlchemyError as error:
        raise Unavailable(f"the Engine that was passed to SqlBackend cannot reach its database: {first_line(error)}") from None
    except Exception as error:
        raise BadRequest(
            f"the Engine that was passed to SqlBackend cannot connect in a background thread: {error!r:.200}. {REMEDY.format('')}"
        ) from error
    found = await own.run_sync(_describe)
    if not any("ssl" in name.lower() for name in engine.url.query):
        found.pop("tls", None)  # TLS that only the server has demanded does not verify the certificate, which the Engine may do.
    if differing := {name: value for name, value in expected.items() if value != found.get(name)}:
        differences = "; ".join(f"{name} is {value!r} instead of {found.get(name)!r}" for name, value in differing.items())
        query = "&".join(EXAMPLES[name].format(value) for name, value in differing.items() if name in EXAMPLES and value)
        raise BadRequest(
            f"SqlBackend can copy only the URL of an Engine, but this Engine has further settings: its {differences}. "
            + REMEDY.format(query and f", as in ?{query}")
        )


def _describe_engine(engine: Engine) -> dict[str, object]:
    with outside_pool(engine) as copy:
        if engine.dialect.name != "sqlite":  # Its usual "begin" listener would wait for the application's write transaction.
            copied = connection_listeners(copy)
            for name, listeners in connection_listeners(engine).items():
                for listener in listeners:
                    if listener not in copied[name]:
                        event.listen(copy, name, listener)
        with copy.connect() as connection:
            described = _describe(connection)
    if schema := (engine.get_execution_options().get("schema_translate_map") or {}).get(None):
        described["schema" if "schema" in described else "database"] = schema
    return described


def _describe(connection: Connection) -> dict[str, object]:
    """Returns the place that a connection reaches, and the protection that it requires."""
    backend = connection.dialect.name
    described: dict[str, object] = dict(connection.exec_driver_sql(PLACES[backend]).mappings().one())
    if backend == "postgresql":
        driver: Any = connection.connection.driver_connection
        parameters = driver.get_dsn_parameters() if connection.dialect.driver == "psycopg2" else driver.info.get_parameters()
        described |= {name: parameters[name] for name in LIBPQ_SECURITY if parameters.get(name) not in NOT_REQUIRED}
    elif backend != "sqlite" and has_mysql_tls(connection):
        described["tls"] = "on"
    connection.rollback()
    return described
