"""Derives Quorate's own asyncio engine from an entry of Django's DATABASES setting.

Invariants:

- A connection option is honoured, known to be irrelevant, or refused. It is never ignored.
- An engine is used only after `_compare_locations` has confirmed that it reaches the same schema as Django's connection.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any

from sqlalchemy import event
from sqlalchemy.engine import URL
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from quorate.django.configuration import VENDORS, DatabaseSettings, InvalidSetting
from quorate.errors import BadRequest, Unavailable
from quorate.sql_engines import first_line, make_engine, make_psycopg_engine
from quorate.sync.bridge.calls import call_in_thread
from quorate.sync.django_internals import is_testing
from quorate.transactions.application.outbox.tables import OUTBOX
from quorate.transactions.application.sql.connections import Connections

PSYCOPG_ARGUMENTS = ("context", "cursor_factory", "connection_factory", "row_factory", "prepare_threshold", "autocommit")
"""The arguments of psycopg that shape Django's cursors. All its other arguments are libpq parameters."""
MYSQL_URL_FIELDS = {"user": "username", "password": "password", "passwd": "password", "database": "database", "db": "database"}
MYSQL_PASSED = ("charset", "unix_socket", "init_command", "sql_mode", "read_default_file", "read_default_group", "connect_timeout")
MYSQL_TLS = ("ssl_mode", "ssl_ca", "ssl_cert", "ssl_key", "ssl_verify_cert", "ssl_verify_identity")
MYSQL_IRRELEVANT = (
    *("conv", "client_flag", "use_unicode", "binary_prefix", "cursorclass", "autocommit", "collation", "compress", "local_infile"),
    *("multi_statements", "read_timeout", "write_timeout", "max_allowed_packet", "program_name", "auth_plugin"),
)
"""The options that affect neither where a connection leads nor how it is protected."""
LOCATION = {
    "postgresql": "SELECT current_database() || '.' || coalesce(current_schema(), '')",
    "mysql": "SELECT DATABASE()",
    "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'",
}
"""The query that names the schema in which a connection finds Quorate's tables."""


def is_in_memory(alias: str) -> bool:
    connection: Any = connections[alias]
    return connection.vendor == "sqlite" and bool(connection.is_in_memory_db())


def engine_for(database: DatabaseSettings) -> AsyncEngine:
    """Creates an engine without connecting. Raises InvalidSetting if the database or one of its options is not supported."""
    # This wrapper is never connected. It only computes parameters, which the engine also does later, on the event loop.
    connection = connections.create_connection(database.alias)
    where = f'DATABASES["{database.alias}"]'
    if connection.vendor not in VENDORS:
        raise InvalidSetting(
            f"{where} has the unsupported ENGINE {connection.settings_dict['ENGINE']!r}",
            'List only PostgreSQL, MariaDB, MySQL and SQLite databases in QUORATE["DATABASES"] and QUORATE["LOCKS"]',
        )
    try:
        if database.url is not None and not is_testing():  # The URL leads to the real database, not to the test database.
            return make_engine(database.url)
        return {"postgresql": _postgresql_engine, "mysql": _mysql_engine, "sqlite": _sqlite_engine}[connection.vendor](connection)
    except BadRequest as error:
        raise InvalidSetting(f"Quorate cannot connect to {where}: {error}", _url_hint(database.alias)) from None


def _url_hint(alias: str) -> str:
    return f'Set QUORATE["DATABASES"]["{alias}"]["URL"] to a URL that reaches the same database and schema as Django does'


def _postgresql_engine(connection: BaseDatabaseWrapper) -> AsyncEngine:
    def parameters() -> dict[str, Any]:
        return {name: value for name, value in connection.get_connection_params().items() if name not in PSYCOPG_ARGUMENTS}

    first = parameters()  # They are computed again for each connection, because a backend may supply short-lived passwords.
    port = str(first.get("port", ""))
    shown = URL.create("postgresql", password=first.get("password"), host=first.get("host"), port=int(port) if port.isdigit() else None)
    # Test runners change NAME in place. An engine for a test database must not follow that change back to the real database.
    engine = make_psycopg_engine(shown, lambda: parameters() | {"dbname": first.get("dbname")})
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):

        @event.listens_for(engine.sync_engine, "connect", insert=True)
        def assume_role(driver: Any, record: object) -> None:
            driver.cursor().execute("SELECT set_config('role', %s, false)", [role])
            driver.commit()

    return engine


def _mysql_engine(connection: BaseDatabaseWrapper) -> AsyncEngine:
    fields: dict[str, Any] = {}
    query: dict[str, str] = {}
    for name, value in connection.get_connection_params().items():
        if value is None or name in MYSQL_IRRELEVANT:
            continue
        if name in (*MYSQL_URL_FIELDS, "host", "port"):
            fields[MYSQL_URL_FIELDS.get(name, name)] = value
        elif name in (*MYSQL_PASSED, *MYSQL_TLS):
            query[name] = str(value)
        elif name == "ssl" and isinstance(value, Mapping) and value.keys() <= {"ca", "capath", "cert", "key", "cipher", "check_hostname"}:
            query.update((f"ssl_{key}", str(each)) for key, each in value.items() if each is not None)
        else:
            raise BadRequest(f"its option {name!r} has no equivalent in the asyncio driver")
    return make_engine(URL.create("mysql", **fields, query=query))


def _sqlite_engine(connection: BaseDatabaseWrapper) -> AsyncEngine:
    parameters = connection.get_connection_params()
    engine = make_engine(URL.create("sqlite", database=str(parameters["database"])))

    @event.listens_for(engine.sync_engine, "do_connect")
    def add_parameters(dialect: object, record: object, positional: list[Any], arguments: dict[str, Any]) -> None:
        positional[0] = str(parameters["database"])  # SQLAlchemy would take a `file:` URI for a relative path.
        arguments.update((name, parameters[name]) for name in ("uri", "timeout") if name in parameters)

    return engine


def adopt(alias: str, own: Connections) -> None:
    """Makes the connections of an engine from `engine_for` check their location before use, and close the engine with themselves."""
    own.check_first = partial(_check_location, alias)
    own.on_close = own.engine.dispose


async def _check_location(alias: str, own: AsyncConnection) -> None:
    await _compare_locations(alias, await call_in_thread(partial(_locate, alias, OUTBOX.name), in_worker=True), own)


async def check_location_outside_pool(alias: str, table: str, own: AsyncConnection) -> None:
    """Checks a connection on any event loop, and without Django's pool, which the requests that wait for a lock may have exhausted."""

    def locate() -> object:
        original = connections[alias]
        copy = connections[alias] = original.copy()  # A receiver of `connection_created` may look its connection up by alias.
        copy.settings_dict["OPTIONS"].pop("pool", None)
        try:
            return _locate(alias, table)
        finally:
            connections[alias] = original
            copy.close()

    await _compare_locations(alias, await asyncio.to_thread(locate), own)


def _locate(alias: str, table: str) -> object:
    """Returns the schema that Django's connection reaches. Raises BadRequest if the table has not been migrated."""
    connection = connections[alias]
    try:
        with connection.cursor() as cursor:
            if table not in connection.introspection.table_names(cursor, include_views=True):
                raise BadRequest(
                    f"Quorate's tables are missing from database {alias!r}; run `manage.py migrate --database {alias}`. If they "
                    f"have been dropped since, first run `manage.py migrate quorate zero --fake --database {alias}`"
                )
            cursor.execute(LOCATION[connection.vendor])
            return cursor.fetchone()[0]
    except Error as error:
        raise Unavailable(f"database {alias!r} cannot be reached through Django: {first_line(error)}") from error


async def _compare_locations(alias: str, expected: object, own: AsyncConnection) -> None:
    """Raises BadRequest if Quorate's connection reaches a different schema than Django's.

    The schemas differ if the application changes its connections after opening them, for example in a `connection_created` receiver.
    """
    found = (await own.exec_driver_sql(LOCATION[connections[alias].vendor])).scalar()
    await own.rollback()
    if found != expected:
        raise BadRequest(f"Django's connection {alias!r} reaches {expected}, but Quorate's own reaches {found}. {_url_hint(alias)}")
