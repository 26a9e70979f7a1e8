"""The synchronous `SqlBackend`. It can be imported without SQLAlchemy."""

import asyncio
import sys
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakSet

lazy from sqlalchemy import URL, Engine
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from quorate.errors import BadRequest
from quorate.forks import after_fork
from quorate.primitives.backends.sql import backend as aio
from quorate.primitives.backends.sql.scripts import is_sqlite_in_use
from quorate.sync.backends import _ServerBackend
from quorate.sync.bridge.forking import busy_checks
from quorate.sync.bridge.runtime import ExitStage, current_runtime
lazy from quorate.primitives.backends.sql.dispatcher import SharedSource
lazy from quorate.sql_engines import make_engine, with_async_driver
lazy from quorate.sync.sql.comparison import check_same_place
lazy from quorate.sync.sql.tls import InheritedTls

_counterparts: WeakKeyDictionary[Engine, AsyncEngine] = WeakKeyDictionary()
"""The asynchronous engine for each Engine, through which its backends share a connection."""
_sources: WeakSet[SharedSource] = WeakSet()
"""The sources whose connections interpreter exit closes. The references are weak, because a backend may be created for each request."""

busy_checks.append(is_sqlite_in_use)
after_fork(_counterparts.clear)


class SqlBackend(_ServerBackend):
    """A backend that stores locks, semaphores, elections and the records of `OncePerPeriod` in PostgreSQL, MariaDB, MySQL or SQLite. See
    `quorate.SqlBackend` for its guarantees.

    It connects on first use, and again in a forked child. On SQLite, give it a file of its own, because a write transaction of the
    application would block it.

    Args:
        database: A URL, or a SQLAlchemy `Engine` or `AsyncEngine`. The backend does not use an engine's pool. Of an `Engine`, it uses only
            the TLS settings and the URL, which must therefore contain the credentials. The first use raises `BadRequest` if the
            `connect_args` or listeners of the `Engine` select another server, database or schema.
        create_tables: Whether to create the tables if they are missing. If false, the error contains the SQL that creates them.

    Raises:
        BadRequest: `database` is invalid, or is an in-memory SQLite database.
        ModuleNotFoundError: The "transactions" extra is not installed.

    Example:
        ```python
        backend = SqlBackend("postgresql://app@db.example/shop")
        with Lock("invoice/42", on=backend, ttl=10) as grant:
            ...
        ```
    """

    def __init__(self, database: "str | URL | Engine | AsyncEngine", *, create_tables: bool = True) -> None:
        super().__init__(partial(_asyncio_backend, database, create_tables=create_tables))

    def _closed_at_exit(self, inner: Any) -> Any:
        return closed_at_exit(inner)


def _asyncio_backend(database: Any, *, create_tables: bool) -> aio.SqlBackend:
    if not isinstance(database, _classes("sqlalchemy", "Engine")):
        if not isinstance(database, (str, *_classes("sqlalchemy", "URL"), *_classes("sqlalchemy.ext.asyncio", "AsyncEngine"))):
            raise BadRequest(
                f"database must be a URL, an Engine or an AsyncEngine, got {type(database).__name__}; with Flask-SQLAlchemy, pass db.engine"
            )
        return aio.SqlBackend(cast(Any, database), create_tables=create_tables)
    if database not in _counterparts:
        _counterparts[database] = make_engine(with_async_driver(database.url), InheritedTls(database))
    backend = aio.SqlBackend(_counterparts[database], create_tables=create_tables)
    if backend._source not in _sources:
        backend._source.check = partial(check_same_place, database)
    return backend


def _classes(module: str, name: str) -> tuple[Any, ...]:
    """Returns a class for `isinstance`, unless the application has not imported its module and so cannot have an instance."""
    return (getattr(sys.modules[module], name),) if module in sys.modules else ()


def closed_at_exit(backend: aio.SqlBackend) -> aio.SqlBackend:
    """Arranges that interpreter exit closes the backend's connection on the background loop, and returns the backend."""
    _sources.add(backend._source)
    current_runtime().close_at_exit(ExitStage.CONNECTIONS, SqlBackend, _close_all)
    return backend


async def _close_all() -> None:
    await asyncio.gather(*(source.dispatchers.get().close() for source in list(_sources)))
