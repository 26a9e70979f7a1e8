"""Creates engines from a database URL in the form that hosting providers issue, and unwraps their errors.

A security parameter is either honoured or refused, never ignored. Source: "Connection Strings" in the libpq manual.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote, urlencode

from sqlalchemy import create_engine, event
from sqlalchemy.engine import URL, Dialect as EngineDialect, Engine, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from quorate import mysql_tls
from quorate.errors import BadRequest
from quorate.sql_routing import CancelGuard, without_cancel_requests

CONNECTIONS_MAX = 64
"""The size of an engine's connection pool.

Connections are opened on demand and then kept, because opening a connection takes longer than running a transaction. Servers allow 100 to
151 connections by default. With a smaller pool, transactions that span two databases would wait for each other's connections.
"""
POOL_OPTIONS = {"pool_size": CONNECTIONS_MAX, "max_overflow": 0}
"""The arguments for the engine of a database server."""
DRIVERS = {
    "postgresql": {"asyncpg": "asyncpg", "psycopg": "psycopg[binary]", "psycopg_async": "psycopg[binary]"},
    "mariadb": {"asyncmy": "asyncmy", "aiomysql": "aiomysql"},
    "mysql": {"asyncmy": "asyncmy", "aiomysql": "aiomysql"},
    "sqlite": {"aiosqlite": "aiosqlite"},
}
"""The supported drivers by SQLAlchemy's backend name, in order of preference, with the packages that provide them."""
SYNC_DRIVERS = {
    "postgresql": {"psycopg": "psycopg[binary]", "psycopg2": "psycopg2-binary"},
    "mariadb": {"pymysql": "pymysql", "mysqldb": "mysqlclient"},
    "mysql": {"pymysql": "pymysql", "mysqldb": "mysqlclient"},
    "sqlite": {"pysqlite": "pysqlite3"},
}
"""The synchronous drivers of each database in order of preference, with the packages that provide them."""
ALIASES = {"postgres": "postgresql", "mysql2": "mysql"}
OTHER_CLIENTS = frozenset({"connection_limit", "pool_timeout", "reconnect", "supa"})
"""The URL parameters that are ignored. Hosting providers add them for Prisma, for Rails or for usage statistics."""

Arguments = Callable[[], Mapping[str, Any]]
"""A function that returns further arguments for the driver. It is called before each login."""

_HOST_LIST = re.compile(r"(?P<start>postgres[\w+]*://(?:[^/?]*@)?)(?P<hosts>[^/?@]*,[^/?@]*)(?P<rest>[/?].*)?", re.DOTALL)
_HOST_AND_PORT = re.compile(r"\[?(?P<host>.*?)\]?(?::(?P<port>\d+))?")


def adopt_engine(engine: AsyncEngine) -> None:
    """Prepares an application's engine for Quorate's logins. Raises BadRequest if the database or the driver is not supported."""
    check_supported(engine.dialect.name, engine.dialect.driver)
    mysql_tls.prevent_fallback(engine.sync_engine)


def check_supported(backend: str, driver: str) -> None:
    """Raises BadRequest if the database or the driver is not supported."""
    if driver not in DRIVERS.get(backend, ()):
        choices = ", ".join([*DRIVERS, *(f"{name}+{driver}" for name, drivers in DRIVERS.items() for driver in drivers)])
        raise BadRequest(f"the URL scheme {backend}{driver and '+'}{driver} is not supported; use one of {choices}")


def make_engine(database: object, further: Arguments = dict, **options: Any) -> AsyncEngine:
    """Creates an engine without connecting. `options` go to SQLAlchemy. Raises BadRequest if the URL is invalid or unsupported."""
    url = _parse(database)
    backend, driver = _scheme(url)
    if not driver and backend in DRIVERS:
        driver = "psycopg" if backend == "postgresql" and _libpq_only(url) else next(iter(DRIVERS[backend]))
    check_supported(backend, driver)
    url = url.set(drivername=f"{backend}+{driver}").difference_update_query(OTHER_CLIENTS)
    with _explaining(DRIVERS[backend][driver]):
        if backend == "postgresql":
            return _postgresql_engine(url, driver, further, options)
        if backend == "sqlite":
            return create_async_engine(url, **options)
        url, tls = _take_mysql_tls(url)
        engine = create_async_engine(url, **POOL_OPTIONS, **options)
        _add_arguments(engine.sync_engine, further)
        mysql_tls.configure(engine.sync_engine, tls)
        return engine


def with_async_driver(database: str | URL) -> URL:
    """Returns the URL with its synchronous driver, or its default driver, replaced by the asynchronous driver that is most similar."""
    url = _parse(database)
    backend, driver = _scheme(url)
    if backend == "sqlite" and (url.database in (None, "", ":memory:", "file::memory:") or url.query.get("mode") == "memory"):
        raise BadRequest("an in-memory SQLite database cannot be shared between connections; use a file, as in sqlite:///shop.db")
    if backend in DRIVERS and (not driver or driver in SYNC_DRIVERS[backend]):
        driver = "psycopg" if backend == "postgresql" else next(iter(DRIVERS[backend]))
    check_supported(backend, driver)
    return url.set(drivername=f"{backend}+{driver}")


def make_sync_engine(database: str | URL, further: Arguments = dict) -> Engine:
    """Creates a synchronous engine without connecting. An asynchronous driver in the URL is replaced by the default synchronous driver."""
    url = _parse(database)
    backend, given = _scheme(url)
    drivers = SYNC_DRIVERS[backend]
    driver = given if given in drivers else next(iter(drivers))
    if driver == "mysqldb" and mysql_tls.requires_tls(_take_mysql_tls(url)[1]):
        driver = "pymysql"  # With MariaDB's client library, mysqlclient can fall back to plain text.
    url = url.set(drivername=f"{backend}+{driver}").difference_update_query(OTHER_CLIENTS)
    with _explaining(drivers[driver]):
        if backend == "sqlite":
            return create_engine(url)
        if backend == "postgresql":
            url, _ = _libpq_url(_without_asyncpg_parameters(url))
            # Without named prepared statements, the engine also works behind a pooler.
            engine = create_engine(url, connect_args=dict(WITHOUT_PREPARED_STATEMENTS.get(driver, {})), **POOL_OPTIONS)
            _add_arguments(engine, further)
            return engine
        url, tls = _take_mysql_tls(url)
        engine = create_engine(url, **POOL_OPTIONS)
        _add_arguments(engine, further)
        mysql_tls.configure(engine, tls)
        return engine


def _add_arguments(engine: Engine, further: Arguments) -> None:
    """Installs a listener that must precede those that connect."""
    event.listen(engine, "do_connect", lambda dialect, record, positional, arguments: arguments.update(further()))


def root(error: BaseException) -> BaseException:
    """Returns the driver's own error, which SQLAlchemy wraps once or twice."""
    while True:
        inner = error.orig if isinstance(error, DBAPIError) else None
        if inner is None:
            return error
        error = inner


def first_line(error: BaseException) -> str:
    """Returns the first line of the driver's message. The other lines repeat the statement and its parameters."""
    cause = root(error)
    message = cause.args[1] if len(cause.args) == 2 else cause  # MariaDB drivers put the error number first.
    return str(message).strip().partition("\n")[0] or type(cause).__name__


def _scheme(url: URL) -> tuple[str, str]:
    """Returns the backend and the driver that the URL names. The driver may be an empty string."""
    backend, _, driver = url.drivername.partition("+")
    return ALIASES.get(backend, backend), driver


@contextmanager
def _explaining(package: str) -> Iterator[None]:
    """Translates the errors from creating an engine. `package` provides the engine's driver."""
    try:
        yield
    except ImportError, NoSuchModuleError:
        raise BadRequest(f'the database driver is not installed; run pip install "{package}"') from None
    except (ArgumentError, ValueError) as error:
        raise BadRequest(f"the URL has an invalid parameter: {error}") from None


def _parse(database: object) -> URL:
    if isinstance(database, Engine):
        raise BadRequest(
            "a synchronous Engine cannot be used; pass its URL with an async driver, or the result of create_async_engine(). Programs "
            "without an event loop use quorate.sync.transactions instead"
        )
    if not isinstance(database, str | URL):
        raise BadRequest(f"the database must be given as a URL, an AsyncEngine or an async_sessionmaker, got {type(database).__name__}")
    try:
        url = _parse_text(database.strip()) if isinstance(database, str) else database
    except ArgumentError, ValueError:
        raise BadRequest(
            'the URL cannot be parsed. The format is "postgresql://user:password@host:5432/name". '
            "In the password, write @ as %40 and / as %2F"
        ) from None
    if url.host and url.host.lower().startswith("%2f"):  # The host is the directory of a Unix socket.
        url = url._replace(host=None).update_query_dict({"host": unquote(url.host)})
    if isinstance(password := url.query.get("password"), str):  # SQLAlchemy does not mask a password in the query string.
        url = url.set(password=password).difference_update_query(["password"])
    return url


def _parse_text(text: str) -> URL:
    """Parses a URL. A libpq host list is converted to query parameters, which is the only form that SQLAlchemy accepts."""
    listed = _HOST_LIST.fullmatch(text)
    if listed is None:
        return make_url(text)
    found = [match for each in listed["hosts"].split(",") if (match := _HOST_AND_PORT.fullmatch(each))]
    query = {"host": ",".join(unquote(each["host"]) for each in found), "port": ",".join(each["port"] or "5432" for each in found)}
    return make_url(listed["start"] + (listed["rest"] or "")).update_query_dict(query)


def _take(url: URL, *names: str) -> tuple[URL, dict[str, str]]:
    """Removes these parameters from the URL and returns their values. If a parameter is repeated, the last value wins, as in libpq."""
    return url.difference_update_query(names), {name: url.normalized_query[name][-1] for name in names if name in url.query}


def _is_true(value: str) -> bool:
    return value.lower() in ("1", "true", "yes", "on")


# PostgreSQL

SSL_MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
ASYNCPG_DSN = (
    *("sslmode", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslpassword", "ssl_min_protocol_version", "ssl_max_protocol_version"),
    *("passfile", "target_session_attrs", "application_name", "options"),
)
"""The libpq parameters that must be passed to asyncpg in a DSN.

SQLAlchemy would convert them to keyword arguments, which asyncpg does not accept.
"""
ASYNCPG_NUMBERS = {"connect_timeout": float, "timeout": float, "command_timeout": float, "statement_cache_size": int}
ASYNCPG_ARGUMENTS = ("host", "port", "user", "database", "ssl", "prepared_statement_cache_size", "direct_tls")
"""The URL parameters that SQLAlchemy passes to asyncpg correctly."""
ASYNCPG_IF_KNOWN = ("service", "servicefile", "krbsrvname", "gsslib")
"""The URL parameters that only recent versions of asyncpg accept as keyword arguments."""
LIBPQ_TUNING = (
    *("keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout"),
    *("client_encoding", "fallback_application_name", "sslcompression", "sslsni"),
)
"""The libpq parameters that asyncpg does not support and that are safe to ignore."""
LIBPQ_OPTIONAL = ("channel_binding", "gssencmode", "load_balance_hosts")
"""The libpq parameters that can be used with asyncpg only if their value is `disable` or `prefer`."""
LIBPQ_ONLY = ("hostaddr", "require_auth", "requirepeer", "sslcertmode", "sslcrldir", "sslnegotiation")

WITHOUT_PREPARED_STATEMENTS: Mapping[str, Mapping[str, object]] = {
    "asyncpg": {"statement_cache_size": 0, "prepared_statement_cache_size": 0, "prepared_statement_name_func": lambda: ""},
    "psycopg": {"prepare_threshold": None},
}
"""The connection arguments that disable named prepared statements, by driver.

Behind a pooler, the next transaction can run on another server connection, where a prepared statement is missing or its name is already in
use.
"""


def _libpq_only(url: URL) -> list[str]:
    """Returns the parameters of the URL that only psycopg can honour."""
    return [
        name
        for name, (*_, value) in url.normalized_query.items()
        if name in LIBPQ_ONLY
        or (name in LIBPQ_OPTIONAL and value not in ("disable", "prefer"))
        or (name, value) == ("sslrootcert", "system")
    ]


def _libpq_url(url: URL) -> tuple[URL, bool | None]:
    """Returns the URL in the form that libpq accepts, and whether the URL says that it leads to a pooler."""
    url, taken = _take(url, "pgbouncer", "dbname")
    url = url.set(database=taken.get("dbname"))
    if url.query.get("ssl") == "true":  # libpq accepts this spelling for compatibility with JDBC.
        url = url.difference_update_query(["ssl"]).update_query_dict({"sslmode": "require"})
    if url.query.get("sslmode", "prefer") not in SSL_MODES:
        raise BadRequest(f"sslmode must be one of {', '.join(SSL_MODES)}, got {url.query['sslmode']!r}")
    return url, _is_true(taken["pgbouncer"]) if "pgbouncer" in taken else None


def _without_asyncpg_parameters(url: URL) -> URL:
    """Translates the parameters that only asyncpg knows. Those that merely tune asyncpg are removed."""
    if url.query.get("ssl") in SSL_MODES:
        url = url.update_query_dict({"sslmode": str(url.query["ssl"])}).difference_update_query(["ssl"])
    return url.difference_update_query(["timeout", "command_timeout", "statement_cache_size", "prepared_statement_cache_size"])


def _postgresql_engine(url: URL, driver: str, further: Arguments, options: Mapping[str, Any]) -> AsyncEngine:
    url, is_pooled = _libpq_url(url)
    url, arguments = _asyncpg_arguments(url) if driver == "asyncpg" else (url, {})
    engine = create_async_engine(url, connect_args=arguments, **POOL_OPTIONS, **options)
    _add_arguments(engine.sync_engine, further)
    _adapt_to_pooler(engine, is_pooled)
    return engine


def make_psycopg_engine(url: URL, parameters: Arguments) -> AsyncEngine:
    """Creates a PostgreSQL engine that calls a function for the libpq parameters of each connection. The URL only describes the server."""
    engine = create_async_engine(url.set(drivername="postgresql+psycopg"), **POOL_OPTIONS)
    _add_arguments(engine.sync_engine, parameters)
    _adapt_to_pooler(engine, None)
    return engine


def _asyncpg_arguments(url: URL) -> tuple[URL, dict[str, Any]]:
    if unsupported := _libpq_only(url):
        name = unsupported[0]
        raise BadRequest(
            f"asyncpg does not support {name}={url.query[name]}; use psycopg instead by starting the URL with postgresql+psycopg://"
        )
    url, dsn = _take(url.difference_update_query([*LIBPQ_TUNING, *LIBPQ_OPTIONAL]), *ASYNCPG_DSN)
    url, numbers = _take(url, *ASYNCPG_NUMBERS)
    if unknown := sorted(url.query.keys() - {*ASYNCPG_ARGUMENTS, *ASYNCPG_IF_KNOWN}):
        raise BadRequest(
            f"the URL has an unknown parameter {unknown[0]!r}; if it is a server setting, pass it in the form options=-c%20name%3Dvalue"
        )
    arguments: dict[str, Any] = {name: ASYNCPG_NUMBERS[name](value) for name, value in numbers.items()}
    if (timeout := arguments.pop("connect_timeout", 0)) > 0:
        arguments["timeout"] = timeout
    if dsn:
        arguments["dsn"] = f"postgresql://?{urlencode(dsn)}"
    return url, arguments


async def is_behind_pooler(driver: str, connection: Any) -> bool:
    """Returns True if a driver's connection leads to a pooler, which can be recognized by the fake backend process ID that it reports."""
    if driver == "asyncpg":
        return bool(await connection.execute(f"SELECT 1 WHERE pg_backend_pid() = {connection.get_server_pid()}") == "SELECT 0")
    cursor = await connection.execute(f"SELECT 1 WHERE pg_backend_pid() = {connection.pgconn.backend_pid}", prepare=False)
    return await cursor.fetchone() is None


def _adapt_to_pooler(engine: AsyncEngine, is_pooled: bool | None) -> None:
    """Disables named prepared statements and cancel requests behind a pooler. If `is_pooled` is None, the presence of a pooler is detected
    on the first connection.
    """
    driver = "asyncpg" if engine.dialect.driver == "asyncpg" else "psycopg"
    guard = CancelGuard(engine.sync_engine, is_own=True)

    async def probe(connection: Any) -> bool:
        with without_cancel_requests(driver, connection):
            return await is_behind_pooler(driver, connection)

    @event.listens_for(engine.sync_engine, "do_connect")
    def connect(dialect: EngineDialect, record: object, positional: list[Any], arguments: dict[str, Any]) -> Any:
        nonlocal is_pooled
        if is_pooled is None:
            connection: Any = dialect.connect(*positional, **arguments)
            try:
                is_pooled = connection.run_async(probe)
            finally:
                connection.close()
        if is_pooled:
            arguments.update(WITHOUT_PREPARED_STATEMENTS[driver])
        else:
            guard.is_needed = False


# MySQL and MariaDB


def _take_mysql_tls(url: URL) -> tuple[URL, dict[str, str]]:
    """Removes the TLS parameters from the URL, and returns their values and those of its option file by normalized name."""
    url, taken = _take(url, *(name for name in url.query if mysql_tls.normalized(name) in mysql_tls.PARAMETERS))
    return url, mysql_tls.option_file_parameters(url.query) | {mysql_tls.normalized(name): value for name, value in taken.items()}
