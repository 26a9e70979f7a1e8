"""Compares a connection of Quorate's with one of the application's Engine, whose `connect_args` and listeners cannot be copied.

Invariant: a backend that was given an Engine stores its locks in the Engine's schema.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.sql_engines import first_line
from quorate.sql_routing import ON_PRIMARY
from quorate.transactions.application.sql.sqlalchemy_internals import connection_listeners

_MYSQL = "SELECT concat_ws(':', @@hostname, @@port) AS server, DATABASE() AS `database` FOR UPDATE"  # Proxies send it to the primary.
PLACES = {
    "postgresql": f"""{ON_PRIMARY}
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
REMEDY = "Use a URL that has these settings{}, or an equally configured AsyncEngine"


@contextmanager
def outside_pool(engine: Engine) -> Iterator[Engine]:
    """Yields a copy of an engine with a pool of its own. The application's pool may be exhausted by the threads that wait for Quorate."""
    copy = Engine(engine.pool.recreate(), engine.dialect, engine.url)
    try:
        yield copy
    finally:
        copy.dispose()


@contextmanager
def explaining_failure() -> Iterator[None]:
    """Translates the errors of a connection that Quorate opens through the application's Engine."""
    try:
        yield
    except QuorateError:
        raise
    except SQLAlchemyError as error:
        raise Unavailable(f"the application's Engine cannot reach its database: {first_line(error)}") from None
    except Exception as error:
        raise BadRequest(f"the application's Engine cannot connect in a background thread: {error!r:.200}. {REMEDY.format('')}") from error


async def check_same_place(engine: Engine, own: AsyncConnection) -> None:
    """Raises BadRequest if a lock backend's connection differs from those of the engine in a way that matters to locks."""
    with explaining_failure():
        expected = await asyncio.to_thread(_describe_engine, engine)
    found = await own.run_sync(_describe)
    if differing := {name: value for name, value in expected.items() if value != found.get(name)}:
        differences = "; ".join(f"{name} is {value!r} instead of {found.get(name)!r}" for name, value in differing.items())
        example = f", as in ?options=-csearch_path%3D{differing['schema']}" if differing.get("schema") else ""
        raise BadRequest(
            f"SqlBackend can copy only the URL and the TLS settings of an Engine, but this Engine has further settings: its {differences}. "
            + REMEDY.format(example)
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
    """Returns the place that a connection reaches."""
    described: dict[str, object] = dict(connection.exec_driver_sql(PLACES[connection.dialect.name]).mappings().one())
    connection.rollback()
    return described
