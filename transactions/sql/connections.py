"""Connections to one database, and what its errors mean to callers. Passwords appear in none."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from weakref import WeakSet

from sqlalchemy import event
from sqlalchemy.engine import URL, Engine
from sqlalchemy.exc import DBAPIError, DisconnectionError
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, StaticPool

from quorate.errors import BadRequest, QuorateError, Refused, Unavailable
from quorate.transactions.resources import BranchId, check_name
from quorate.transactions.sql.dialect import Failure, first_line
from quorate.transactions.sql.open_transaction import OpenTransaction, discard, install
from quorate.transactions.sql.sessions import Sessions, plain_session
from quorate.transactions.sql.tables import Tables
from quorate.transactions.sql.urls import make_engine, supported

CONNECT_S = 5.0
"""For a connection outside any transaction's own time."""
CONTROL_S = 30.0
"""For all that is done on one: a database that stands still would hold it for ever."""
OWNER = "quorate_owner"
"""The key in a connection's `info` for the process id and the event loop that opened it."""

_of_parent: list[object] = []
"""Connections inherited from the parent process, at most one pool's worth for each engine. Finalizing one would close it for the parent."""
_watched: WeakSet[Engine] = WeakSet()


class Connections:
    """Made from an address, or from an AsyncEngine, which is left open."""

    def __init__(self, name: str, database: str | URL | AsyncEngine) -> None:
        self.name = check_name(name, "a database")
        self._is_own_engine = not isinstance(database, AsyncEngine)
        try:
            self.engine = database if isinstance(database, AsyncEngine) else make_engine(database)
            self.dialect = supported(self.engine.dialect.name, self.engine.dialect.driver)
        except BadRequest as error:
            raise self.bad(error.message) from None
        self.sessions: Sessions | None = None
        """The application's own session factory, if it has one."""
        install(self.engine)
        self.dialect.install(self.engine)

    async def close(self) -> None:
        if self._is_own_engine:
            await self.engine.dispose()

    async def connect(self, *, timeout: float) -> AsyncConnection:
        """Unavailable says why there is none."""
        try:
            async with asyncio.timeout(timeout):
                return await self.engine.connect()
        except (TimeoutError, PoolTimeout):
            raise Unavailable(f"{self}: no connection within {timeout:g} s; it cannot be reached, or all connections are in use") from None
        except Exception as error:
            raise Unavailable(f"{self} cannot be reached: {self._said(error)}") from None

    async def begin(
        self, branch: BranchId | None, *, isolation: str | None, timeout: float, for_application: bool = False
    ) -> OpenTransaction:
        """`for_application`: the session is handed to the application, so it has that application's class, options and listeners."""
        make_session = self.sessions.joining if for_application and self.sessions is not None else plain_session
        for is_last in (False, True):
            connection = await self.connect(timeout=timeout)
            try:
                return await OpenTransaction.begin(
                    self.dialect, connection, branch, isolation=isolation, timeout=timeout, make_session=make_session
                )
            except Exception as error:
                if is_last or self.dialect.failure(error) is not Failure.LOST:
                    raise self.explained(error) from None
        raise AssertionError("unreachable")

    async def isolation(self) -> str | None:
        """The level at which the engine's own transactions begin, where ours have to name it."""
        connection = await self.connect(timeout=CONNECT_S)
        try:
            return await self.dialect.isolation(connection)
        except Exception as error:
            raise self.explained(error) from None
        finally:
            await connection.close()

    @asynccontextmanager
    async def control(self) -> AsyncIterator[AsyncConnection]:
        """For statements that belong to no application's transaction. Errors come out explained."""
        connection = await self.connect(timeout=CONNECT_S)
        try:
            async with asyncio.timeout(CONTROL_S):
                await connection.execution_options(**self.dialect.control_options)
                with suppress(DBAPIError):  # the server was restarted: SQLAlchemy notices, and connects again
                    await connection.exec_driver_sql("SELECT 1")
                await connection.rollback()
                yield connection
                await connection.commit()
        except BaseException as error:
            await discard(connection)
            if isinstance(error, Exception):
                raise self.explained(error) from None
            raise
        await connection.close()

    async def tables(self, connection: AsyncConnection) -> Tables:
        """Those of ours that these connections use, there or not."""
        return Tables(self.dialect, await self.dialect.schema(connection), await self.dialect.grantee(connection))

    # Errors

    def bad(self, message: str) -> BadRequest:
        return BadRequest(f"database {self.name}: {message}")

    def explained(self, error: Exception) -> QuorateError:
        """What a caller can act on."""
        if isinstance(error, QuorateError):
            return error
        if isinstance(error, TimeoutError):
            return Unavailable(f"{self} did not answer in time")
        if self.dialect.failure(error) in (Failure.LOST, Failure.BLOCKED):
            return Unavailable(f"{self}: {self._said(error)}")
        return Refused(f"{self} refuses: {self._said(error)}")

    def __str__(self) -> str:
        url = self.engine.url
        if not url.host and "host" in url.query:
            return f"database {self.name} at {','.join(url.normalized_query['host'])}"
        return f"database {self.name} at {url.host}:{url.port or 'its usual port'}" if url.host else f"database {self.name}"

    def _said(self, error: Exception) -> str:
        line = first_line(error)
        password = self.engine.url.password
        return line.replace(str(password), "***") if password else line


def replace_inherited_connections(engine: AsyncEngine) -> None:
    """Makes the pool replace connections of another process or of a closed event loop. A second call for the same engine changes nothing.

    An application that uses its engine while it is imported, for example with `asyncio.run` under `gunicorn --preload`, leaves such
    connections in the pool. Workers that shared one would mix their statements on its socket. Source: SQLAlchemy's manual, "Using
    Connection Pools with Multiprocessing or os.fork()"."""
    if isinstance(engine.pool, StaticPool):
        return  # The only connection may hold an in-memory database.
    if engine.sync_engine in _watched:
        return
    _watched.add(engine.sync_engine)
    declared_by = _current_owner()  # It stands for the owner of the connections that are in the pool already.

    @event.listens_for(engine.sync_engine, "connect")
    def on_connect(connection: object, entry: ConnectionPoolEntry) -> None:
        entry.info[OWNER] = _current_owner()

    @event.listens_for(engine.sync_engine, "checkout")
    def on_checkout(connection: object, entry: ConnectionPoolEntry, proxy: PoolProxiedConnection) -> None:
        pid, loop = entry.info.get(OWNER, declared_by)
        if pid != os.getpid():
            _of_parent.append(connection)
        elif loop is not None and not loop.is_closed():
            return
        entry.dbapi_connection = proxy.dbapi_connection = None  # type: ignore[misc]  # The pool must not try to close it.
        raise DisconnectionError("this connection was opened by another process or event loop")


def _current_owner() -> tuple[int, asyncio.AbstractEventLoop | None]:
    try:
        return os.getpid(), asyncio.get_running_loop()
    except RuntimeError:
        return os.getpid(), None
