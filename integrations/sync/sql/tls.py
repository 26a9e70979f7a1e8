"""Gives an engine that Quorate has derived from the URL of an application's engine the TLS settings of that engine's `connect_args`.

Invariant: the derived engine does not log in before it has these settings.

Relies on internals of SQLAlchemy: only `Dialect.connect` sees the final arguments of a connection, so it is wrapped. A "do_connect"
listener would miss what later listeners add. After a change: the settings are read from a real connection, as for a `creator`. Tested by
tests/integration/sync/test_tls_before_login.py.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet, ref

from sqlalchemy import Connection, Dialect, Engine
from sqlalchemy.exc import MissingGreenlet
lazy from psycopg.conninfo import conninfo_to_dict
lazy from psycopg.pq import Conninfo

from quorate import mysql_tls
from quorate.errors import BadRequest
from quorate.sync.sql.comparison import explaining_failure, outside_pool
from quorate.transactions.application.sql.sqlalchemy_internals import await_only

LIBPQ_SECURITY = ("ssl", "gss", "krb", "require", "channel_binding", "service")
"""The prefixes of the libpq parameters that protect a login. A service can contain any of the others."""
REMEDY = "Put them into its URL, as in ?sslmode=verify-full&sslrootcert=FILE for PostgreSQL or ?ssl_ca=FILE for MariaDB and MySQL"

_is_observing = ContextVar("quorate_is_observing_arguments", default=False)
_observed: WeakSet[Dialect] = WeakSet()


class _Arguments(Exception):
    """Ends an attempt to connect before anything is sent. It carries the positional and the keyword arguments for the driver."""


class InheritedTls:
    """A function that returns the connection arguments with which an engine of the other kind protects its logins as `given` does."""

    def __init__(self, given: Engine) -> None:
        self._given = ref(given)  # A cache of derived engines must not keep the application's engines alive.
        self._found: Mapping[str, Any] | None = {} if given.dialect.name == "sqlite" else None
        if self._found is None and given.dialect not in _observed:
            _observed.add(given.dialect)
            given.dialect.connect = partial(_connect, given.dialect.connect)  # type: ignore[method-assign]

    def __call__(self) -> Mapping[str, Any]:
        if self._found is None:  # The listeners and the `creator` of a synchronous engine can block.
            given = self._given()
            assert given is not None, "the owner of a derived engine keeps the given engine"
            self._found = self._read(given) if given.dialect.is_async else await_only(asyncio.to_thread(self._read, given))
        return self._found

    @staticmethod
    def _read(given: Engine) -> Mapping[str, Any]:
        with explaining_failure(), outside_pool(given) as copy:
            token = _is_observing.set(True)
            try:
                with copy.connect() as connection:
                    return _of_connection(connection)
            except _Arguments as observed:
                positional, arguments = observed.args
            except MissingGreenlet:
                return _left_to_url(given)
            finally:
                _is_observing.reset(token)
        if given.dialect.name != "postgresql":
            return {"ssl": context} if (context := mysql_tls.required_by(given.dialect.driver, arguments)) else {}
        text = arguments.get("dsn") or arguments.get("conninfo") or "".join(positional[:1])
        return _for_libpq(given, conninfo_to_dict(text) | arguments)


def _connect(connect: Callable[..., Any], /, *positional: Any, **arguments: Any) -> Any:
    if _is_observing.get():
        raise _Arguments(positional, arguments)
    return connect(*positional, **arguments)


def _of_connection(connection: Connection) -> Mapping[str, Any]:
    """Reads the settings of an engine that has bypassed its dialect, and so has connected."""
    if connection.dialect.is_async:
        return _left_to_url(connection.engine)
    if connection.dialect.name != "postgresql":
        is_encrypted = connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Ssl_cipher'").one()[1]
        return _left_to_url(connection.engine) if is_encrypted else {}
    driver: Any = connection.connection.driver_connection
    parameters = driver.get_dsn_parameters() if connection.dialect.driver == "psycopg2" else driver.info.get_parameters()
    return _for_libpq(connection.engine, parameters)


def _for_libpq(given: Engine, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
    known = {option.keyword.decode() for option in Conninfo.get_defaults()}  # psycopg2 can come with another version of libpq.
    found = {name: value for name, value in arguments.items() if name.startswith(LIBPQ_SECURITY) and name in known and value is not None}
    match arguments.get("ssl"):  # This is asyncpg's argument.
        case str() as mode:
            found["sslmode"] = mode
        case ssl.SSLContext(verify_mode=ssl.CERT_NONE):
            found["sslmode"] = "require"
        case ssl.SSLContext() | True:
            return _left_to_url(given)
    return found


def _left_to_url(given: Engine) -> Mapping[str, Any]:
    """Raises BadRequest unless the URL says how to protect a login, which is then used in place of settings that cannot be copied."""
    if not any("ssl" in name.lower() for name in given.url.query):
        other = "pass sessionmaker(engine) of an equally configured Engine too" if given.dialect.is_async else "pass an AsyncEngine"
        raise BadRequest(f"the TLS settings of the engine cannot be copied to Quorate's own connections. {REMEDY}, or {other}")
    return {}
