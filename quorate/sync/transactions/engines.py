"""The two engines of a declared database: an asynchronous one for transactions, and the application's ordinary one.

Invariant: both engines reach the same data with the same privileges. The `connect_args` and the "connect" listeners of the application's
engine cannot be copied, so their effects are compared before the first connection is used.
"""

import asyncio
from functools import partial

from sqlalchemy.engine import URL, Connection, Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.errors import BadRequest, Unavailable
from quorate.forks import call_in_forked_child
from quorate.transactions.api.coordinator_client import Coordinator
from quorate.transactions.sql.connections import Connections
from quorate.transactions.sql.database import SqlDatabase
from quorate.transactions.sql.dialect import first_line
from quorate.transactions.sql.urls import make_sync_engine, with_async_driver

Source = str | URL | Engine | AsyncEngine

SETTINGS = {
    "PostgreSQL": """
        SELECT current_database() AS database, current_user AS role, current_setting('search_path') AS search_path,
            current_setting('TimeZone') AS time_zone, current_setting('default_transaction_read_only') AS read_only,
            CAST(extract(epoch FROM pg_postmaster_start_time()) AS text) AS server_start_time,
            (SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()) AS tls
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
DIALECT_OPTIONS = ("_json_serializer", "_json_deserializer")
"""The attributes in which a dialect stores the arguments of `create_engine` that affect stored values."""

_inherited: list[object] = []
"""The pools of the parent process. They are kept referenced, because some drivers close a connection that is garbage-collected."""


class Engines:
    """Derives both engines from the arguments of a declaration. `bound` is the engine of the application's sessionmaker, if any."""

    def __init__(self, name: str, source: Source, bound: object = None) -> None:
        self._name = name
        self._source = source
        given = next((each for each in (source, bound) if isinstance(each, Engine)), None)
        self._is_given = given is not None
        try:
            if not isinstance(source, Source):
                raise BadRequest(f"the database must be given as a URL, an Engine or a sessionmaker, got {type(source).__name__}")
            url = source.url if isinstance(source, Engine | AsyncEngine) else source
            self._async_url = with_async_driver(url)
            self.engine = given or make_sync_engine(url)
        except BadRequest as error:
            raise BadRequest(f"database {name}: {error.message}") from None
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        for engine in [self.engine, *([self._source.sync_engine] if isinstance(self._source, AsyncEngine) else [])]:
            _inherited.append(engine.pool)
            engine.dispose(close=False)

    def for_transactions(self) -> URL | AsyncEngine:
        """Returns the `url` argument for the asyncio coordinator."""
        return self._source if isinstance(self._source, AsyncEngine) else self._async_url

    def attach(self, coordinator: Coordinator) -> Connections:
        """Makes the connections of the database that has just been declared resemble those of the application's engine."""
        resource = coordinator._participants.resources[self._name]
        assert isinstance(resource, SqlDatabase), resource
        connections = resource.connections
        if not self._is_given:
            connections.on_close = partial(asyncio.to_thread, self.engine.dispose)
        elif not isinstance(self._source, AsyncEngine):
            _copy_options(self.engine, connections.engine.sync_engine)
        # An application that supplies both engines has chosen their settings deliberately.
        if self._is_given != isinstance(self._source, AsyncEngine):
            connections.check_first = partial(self._compare, connections)
        return connections

    async def _compare(self, connections: Connections, connection: AsyncConnection) -> None:
        label = connections.dialect.label

        def read_ordinary() -> dict[str, object]:
            with self.engine.connect() as ordinary:
                return _settings(ordinary, label)

        try:
            expected = await asyncio.to_thread(read_ordinary)
        except SQLAlchemyError as error:
            raise Unavailable(f"{connections} cannot be reached through its synchronous engine: {first_line(error)}") from None
        found = await connection.run_sync(_settings, label)
        if differences := [f"{name} is {value!r} and {found[name]!r}" for name, value in expected.items() if value != found[name]]:
            raise connections.bad(
                f"its Engine and the connections of its transactions differ: {'; '.join(differences)}. An engine's connect_args and "
                '"connect" listeners cannot be copied. Move these settings into the URL, or pass both an AsyncEngine with the same '
                "settings as `url` and sessionmaker(engine) as `sessionmaker`"
            )


def _settings(connection: Connection, label: str) -> dict[str, object]:
    settings: dict[str, object] = dict(connection.exec_driver_sql(SETTINGS[label]).mappings().one())
    if label == "MariaDB":
        settings["tls"] = bool(connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Ssl_cipher'").one()[1])
    connection.rollback()
    return settings


def _copy_options(source: Engine, target: Engine) -> None:
    options = dict(source.get_execution_options())
    isolation = options.pop("isolation_level", getattr(source.dialect, "_on_connect_isolation_level", None))
    if isolation not in (None, "AUTOCOMMIT"):
        options["isolation_level"] = isolation
    target.update_execution_options(**options)
    target.echo, target.hide_parameters = source.echo, source.hide_parameters
    for name in DIALECT_OPTIONS:
        if (value := getattr(source.dialect, name, None)) is not None:
            setattr(target.dialect, name, value)
