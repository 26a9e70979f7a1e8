"""The two engines of a declared database: an asynchronous one for transactions, and the application's ordinary one.

Invariant: both engines reach the same data with the same privileges. Except for TLS, the `connect_args` and the "connect" listeners of the
application's engine cannot be copied, so their effects are compared before the first connection is used.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from sqlalchemy import event
from sqlalchemy.engine import URL, Connection, Engine
from sqlalchemy.exc import ProgrammingError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.errors import BadRequest, Unavailable
from quorate.forks import call_in_forked_child
from quorate.logs import application_logger
from quorate.sql_engines import first_line, make_engine, make_sync_engine, with_async_driver
from quorate.sql_routing import ON_PRIMARY
from quorate.sync.bridge.threads import GeventThreads, threads_in_use
from quorate.sync.sql.comparison import outside_pool
from quorate.sync.sql.tls import InheritedTls
from quorate.sync.transactions.sqlite_forks import pause_during_forks
from quorate.transactions.application.actions.functions import name_of
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.application.sql.mysql_results import refusing_stacked
from quorate.transactions.application.sql.psycopg_internals import waits_in_c
from quorate.transactions.application.sql.sqlalchemy_internals import connection_listeners, engine_arguments

Source = str | URL | Engine | AsyncEngine

SETTINGS = {
    "PostgreSQL": f"""{ON_PRIMARY}
        SELECT current_database() AS database, current_user AS role, current_setting('search_path') AS search_path,
            current_setting('TimeZone') AS time_zone, current_setting('default_transaction_read_only') AS read_only,
            CAST(extract(epoch FROM pg_postmaster_start_time()) AS text) AS server_start_time
    """,
    "MariaDB": """
        SELECT DATABASE() AS `database`, CURRENT_USER() AS user, /*M! CURRENT_ROLE() AS role, */ /*!80000 CURRENT_ROLE() AS role, */
            @@time_zone AS time_zone, @@sql_mode AS sql_mode, @@hostname AS host, @@port AS port
    """,
    "SQLite": """
        SELECT (SELECT group_concat(file) FROM pragma_database_list WHERE name <> 'temp') AS files, foreign_keys FROM pragma_foreign_keys
    """,
}
"""The queries for the connection settings that determine which data a statement reaches, and what the statement may do to that data."""
BOTH_ENGINES = "pass an equally configured AsyncEngine as `url`, and sessionmaker(engine) as `sessionmaker`"
MULTI_STATEMENTS = 1 << 16
"""The client flag with which PyMySQL accepts stacked statements."""
OBSERVERS = ("sqlalchemy.", "quorate.", "opentelemetry.", "ddtrace.", "sentry_sdk.")
"""The packages whose listeners do not change where a connection leads."""

_inherited: list[object] = []
"""The pools of the parent process. They are kept referenced, because some drivers close a connection that is garbage-collected."""


class Engines:
    """Derives both engines from the arguments of a declaration. `bound` is the engine of the application's sessionmaker, if any."""

    def __init__(self, name: str, source: Source, bound: object = None) -> None:
        self._name = name
        self._source = source
        given = next((each for each in (source, bound) if isinstance(each, Engine)), None)
        self._is_given = given is not None
        with self._naming_the_database():
            if not isinstance(source, Source):
                raise BadRequest(f"the database must be given as a URL, an Engine or a sessionmaker, got {type(source).__name__}")
            url = source.url if isinstance(source, Engine | AsyncEngine) else source
            self._async_url = with_async_driver(url)
            configured = source.sync_engine if isinstance(source, AsyncEngine) else source
            self._tls = InheritedTls(configured) if isinstance(configured, Engine) else dict
            self.engine = given or make_sync_engine(url, self._tls)
        flags = int(self.engine.url.normalized_query.get("client_flag", ["0"])[-1])
        self._refuses_stacked_by_url = "+pymysql:" in str(url) and not flags & MULTI_STATEMENTS
        if self.engine.dialect.driver == "pysqlite":
            event.listen(self.engine, "savepoint", _begin_before_savepoint)
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        for engine in [self.engine, *([self._source.sync_engine] if isinstance(self._source, AsyncEngine) else [])]:
            _inherited.append(engine.pool)
            engine.dispose(close=False)

    def declare[T](self, coordinator: Coordinator, declare: Callable[[AsyncEngine], T]) -> T:
        """Calls `declare` with an asynchronous engine for this process, and makes the declared database check and close its engines."""
        if threads_in_use() is GeventThreads:  # A preloaded application is patched only after the fork, so each process checks this.
            self._check_gevent()
        if isinstance(self._source, AsyncEngine):
            engine = self._source
        else:
            with self._naming_the_database():
                engine = make_engine(self._async_url, self._tls, **(_options_of(self.engine) if self._is_given else {}))
        declared = declare(engine)
        if engine.dialect.name == "sqlite":
            pause_during_forks(engine.sync_engine)
        resource = coordinator._participants.resources[self._name]
        assert isinstance(resource, SqlDatabase), resource
        connections = resource.connections
        connections.add_engine(self.engine)
        connections.on_close = partial(self._close, engine)
        # An application that supplies both engines has chosen their settings deliberately.
        if self._is_given != isinstance(self._source, AsyncEngine):
            connections.check_first = partial(self._compare, connections)
        elif not self._is_given and self._refuses_stacked_by_url:
            refusing_stacked.add(engine.dialect)
        return declared

    def _check_gevent(self) -> None:
        """Reports a driver that blocks all greenlets while it waits for a lock, including the greenlet that holds the lock."""
        if self.engine.dialect.name == "sqlite":
            raise BadRequest(
                f"database {self._name}: SQLite cannot be used under gevent, because a connection that waits for its lock blocks the "
                "greenlet that holds the lock; use threads instead of gevent, or use PostgreSQL or MariaDB"
            )
        if remedy := _gevent_remedy(self.engine.dialect.driver):
            application_logger().warning(
                "the database driver blocks all greenlets, so waiting for a row lock can hang this process",
                database=self._name,
                remedy=remedy,
            )

    async def _close(self, engine: AsyncEngine) -> None:
        """Closes the idle connections of the engines that the application did not supply."""
        if engine is not self._source:
            await engine.dispose()
        if not self._is_given:
            await asyncio.to_thread(self.engine.dispose)

    @contextmanager
    def _naming_the_database(self) -> Iterator[None]:
        try:
            yield
        except BadRequest as error:
            raise BadRequest(f"database {self._name}: {error.message}") from None

    async def _compare(self, connections: Connections, connection: AsyncConnection) -> None:
        label = connections.dialect.label
        if label != "SQLite" and (listeners := _listeners(self.engine) - _listeners(connections.engine.sync_engine)):
            names = ", ".join(sorted(f'{name_of(listener)} for "{name}"' for name, listener in listeners))
            raise connections.bad(
                f"the connections of its transactions would not run these listeners of its Engine: {names}. Listen for the session's "
                f'"after_begin" event instead, or {BOTH_ENGINES}'
            )

        def read_ordinary() -> dict[str, object]:
            with outside_pool(self.engine) as copy, copy.connect() as ordinary:
                if label == "MariaDB" and self._is_given and _refuses_stacked(ordinary):
                    refusing_stacked.add(connections.engine.dialect)
                return _settings(ordinary, label)

        try:
            expected = await asyncio.to_thread(read_ordinary)
        except SQLAlchemyError as error:
            raise Unavailable(f"{connections} cannot be reached through its synchronous engine: {first_line(error)}") from None
        found = await connection.run_sync(_settings, label)
        if differences := [f"{name} is {value!r} and {found[name]!r}" for name, value in expected.items() if value != found[name]]:
            raise connections.bad(
                f"its Engine and the connections of its transactions differ: {'; '.join(differences)}. An engine's connect_args and "
                f'"connect" listeners cannot be copied. Move these settings into the URL, or {BOTH_ENGINES}'
            )


def _gevent_remedy(driver: str) -> str | None:
    """Returns what would make a synchronous driver cooperate with gevent, or None if the driver already does."""
    if driver == "psycopg" and waits_in_c():
        return "call gevent.monkey.patch_all() before psycopg is imported; with gunicorn --preload, call it in gunicorn.conf.py"
    if driver == "psycopg2" and sys.modules["psycopg2.extensions"].get_wait_callback() is None:
        return "use psycopg, or patch psycopg2 with psycogreen"
    return "use PyMySQL instead of mysqlclient" if driver == "mysqldb" else None


def _listeners(engine: Engine) -> set[tuple[str, Callable[..., object]]]:
    """Returns the listeners that run for each use of a connection. They can select a tenant, which a single comparison would not reveal."""
    events = connection_listeners(engine)
    return {(event, each) for event, found in events.items() for each in found if not getattr(each, "__module__", "").startswith(OBSERVERS)}


def _settings(connection: Connection, label: str) -> dict[str, object]:
    settings: dict[str, object] = dict(connection.exec_driver_sql(SETTINGS[label]).mappings().one())
    connection.rollback()
    return settings


def _refuses_stacked(connection: Connection) -> bool:
    """Tries stacked statements, because `connect_args` can allow or forbid them."""
    try:
        connection.exec_driver_sql("DO 0; DO 0")
    except ProgrammingError:
        return True
    return False


def _options_of(engine: Engine) -> dict[str, Any]:
    """Returns the arguments of `create_engine` that the application gave and that do not depend on the driver."""
    execution = dict(engine.get_execution_options())
    options = engine_arguments(engine)
    isolation = execution.pop("isolation_level", options["isolation_level"])
    options |= {
        "execution_options": execution,
        "isolation_level": None if isolation == "AUTOCOMMIT" else isolation,
        "echo": engine.echo,
        "hide_parameters": engine.hide_parameters,
    }
    return {name: value for name, value in options.items() if value is not None}


def _begin_before_savepoint(connection: Connection, name: object) -> None:
    """Begins the transaction, which sqlite3 does only at the first write. Releasing the savepoint would otherwise commit its messages."""
    driver: Any = connection.connection.driver_connection
    if not driver.in_transaction and driver.isolation_level is not None and getattr(driver, "autocommit", None) is not True:
        driver.execute("BEGIN")
