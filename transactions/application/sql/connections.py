"""Opens connections to one database and translates its errors into QuorateErrors. Error messages never contain the password."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any
from weakref import WeakSet

from sqlalchemy import event
from sqlalchemy.engine import URL, Dialect, Engine
from sqlalchemy.exc import DBAPIError, DisconnectionError, TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, QueuePool, StaticPool

from quorate.errors import BadRequest, QuorateError, Unavailable, own_refusal
from quorate.logs import application_logger
from quorate.sql_engines import adopt_engine, first_line, make_engine
from quorate.sql_routing import CancelGuard
from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.application.sql.location import Location, locate
from quorate.transactions.application.sql.mysql_results import read_all_results
from quorate.transactions.application.sql.open_transaction import (
    CONTROL_OPTION,
    OpenTransaction,
    discard,
    install,
    is_autocommit,
    notice_loss,
)
from quorate.transactions.application.sql.pool_renewal import renewal_of
from quorate.transactions.application.sql.sessions import Sessions, plain_session
from quorate.transactions.application.sql.tables import Tables
from quorate.transactions.application.sql.urls import supported
from quorate.transactions.model.resources import BranchId, check_name

CONNECT_TIMEOUT_S = 5.0
"""The connect timeout when no transaction deadline applies."""
CONTROL_TIMEOUT_S = 30.0
"""The timeout for all work on a control connection, which is a connection that runs Quorate's own statements (see `Connections.control`).

Without the timeout, a paused database would block the connection forever.
"""
POOL_WAIT_S = 1.0
"""How long Quorate's own statements wait for a busy pool before they use a connection outside it."""
RELEASE_WAIT_S = 1.0
"""How long a cancelled task waits for its connection to return to the pool. SQLAlchemy logs an error if that is interrupted."""
OWNER = "quorate_owner"
"""The key under which a connection's `info` stores the process id and the event loop that opened the connection."""

_inherited: list[object] = []
"""The connections inherited from the parent process (at most one pool's worth per engine).

They are kept referenced, because garbage-collecting such a connection would also close it for the parent.
"""
_watched: WeakSet[Engine] = WeakSet()


class Connections:
    """Manages the connections to one database. The database is specified by a URL or an AsyncEngine. An engine that the caller passes in is
    never closed.
    """

    def __init__(self, name: str, database: str | URL | AsyncEngine) -> None:
        self.name = check_name(name, "database")
        self._is_own_engine = not isinstance(database, AsyncEngine)
        try:
            if isinstance(database, AsyncEngine):
                adopt_engine(database)
            self.engine = database if isinstance(database, AsyncEngine) else make_engine(database)
            self.dialect = supported(self.engine.dialect.name, self.engine.dialect.driver)
        except BadRequest as error:
            raise self.bad(error.message) from None
        self.sessions: Sessions | None = None
        """The application's own session factory, if it has one."""
        self.connection_class = AsyncConnection
        """The class of the connections. AT mode uses a subclass."""
        self.check_first: Callable[[AsyncConnection], Awaitable[None]] | None = None
        """A check that a connection must pass before any connection is used. It is removed once it has succeeded."""
        self.check_each: Callable[[AsyncConnection], Awaitable[None]] | None = None
        """A check that `begin` and `control` make before they use a connection."""
        self.on_close: Callable[[], Awaitable[None]] | None = None
        self.known_engines: list[Engine] = []
        """The engines that lead to this database by declaration."""
        self.location: Location | None = None
        """Where the latest control connection led. It identifies the application's other engines for this database."""
        self._extra_lock = asyncio.Lock()
        """Limits the connections outside the pool to one."""
        self._guard = CancelGuard.of(self.engine.sync_engine) if self.engine.name == "postgresql" else None
        install(self.engine)
        self.dialect.install(self.engine)
        self.add_engine(self.engine.sync_engine)

    def add_engine(self, engine: Engine) -> None:
        """Records that an engine leads to this database, and makes its pool follow a switchover."""
        self.known_engines.append(engine)
        renewal_of(engine, self.dialect)
        read_all_results(engine)

    async def close(self) -> None:
        self._extra_lock = asyncio.Lock()  # The database can be opened again on another event loop.
        if self._is_own_engine:
            await self.engine.dispose()
        if self.on_close is not None:
            await self.on_close()

    async def connect(self, *, timeout: float, sessions: Sessions | None = None, engine: AsyncEngine | None = None) -> AsyncConnection:
        """Returns a connection, or raises Unavailable with the reason. With `sessions`, the connection suits that factory's sessions."""
        try:
            async with asyncio.timeout(timeout):
                if sessions is None:
                    connection = await self.connection_class(engine or self.engine)
                else:
                    connection = await sessions.connect(self.engine, self.connection_class)
                try:
                    if self._guard is not None and connection.sync_connection is not None:
                        await self._guard.claim(connection.sync_connection)
                    if self.check_first is not None:
                        await self.check_first(connection)
                except BaseException:
                    await discard(connection)
                    raise
                self.check_first = None
                return connection
        except QuorateError:
            raise
        except TimeoutError, PoolTimeout:
            raise Unavailable(
                f"{self}: timed out after {timeout:g} s waiting for a connection; the database is unreachable, or all connections "
                "are in use"
            ) from None
        except Exception as error:
            raise Unavailable(f"{self} cannot be reached: {self._redacted_message(error)}") from None

    async def begin(
        self, branch: BranchId | None, *, isolation: str | None, timeout: float, for_application: bool = False
    ) -> OpenTransaction:
        """Begins a transaction. With `for_application`, its session uses the application's session class, options and listeners."""
        sessions = self.sessions if for_application else None
        make_session = plain_session if sessions is None else sessions.joining
        for is_last in (False, True):
            connection = await self.connect(timeout=timeout, sessions=sessions)
            try:
                await self._check(connection)
                return await OpenTransaction.begin(
                    self.dialect, connection, branch, isolation=isolation, timeout=timeout, make_session=make_session
                )
            except Exception as error:
                if is_last or self.dialect.failure(error) is not Failure.LOST:
                    raise self.explained(error) from None
        raise AssertionError("unreachable")

    async def _check(self, connection: AsyncConnection) -> None:
        if self.check_each is not None:
            try:
                await self.check_each(connection)
            except BaseException:
                await discard(connection)
                raise

    async def isolation(self) -> str | None:
        """Returns the engine's default isolation level, or None if the dialect does not need to specify it when beginning a transaction."""
        connection = await self.connect(timeout=CONNECT_TIMEOUT_S)
        try:
            return await self.dialect.isolation(connection)
        except Exception as error:
            raise self.explained(error) from None
        finally:
            await _release(connection)

    async def _connect_for_control(self, cleanup: AsyncExitStack) -> AsyncConnection:
        """Bypasses an exhausted pool, because all of its connections may be waiting for the locks of the branch that is to be finished."""
        pool = self.engine.pool
        if self.engine.name == "sqlite" or not isinstance(pool, QueuePool) or not 0 < pool.size() <= pool.checkedout():
            return await self.connect(timeout=CONNECT_TIMEOUT_S)
        with suppress(Unavailable):
            return await self.connect(timeout=POOL_WAIT_S)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await cleanup.enter_async_context(self._extra_lock)
        except TimeoutError as error:
            raise self.explained(error) from None
        return await self.connect_outside_pool(cleanup)

    async def connect_outside_pool(self, cleanup: AsyncExitStack) -> AsyncConnection:
        """Returns a connection that does not count against the application's pool. Close it before `cleanup` exits."""
        extra = AsyncEngine(Engine(self.engine.pool.recreate(), self.engine.dialect, self.engine.url))
        extra.update_execution_options(**self.engine.get_execution_options())
        cleanup.push_async_callback(extra.dispose)
        self.dialect.install(extra)
        return await self.connect(timeout=CONNECT_TIMEOUT_S, engine=extra)

    @asynccontextmanager
    async def control(self) -> AsyncIterator[AsyncConnection]:
        """Yields a connection for statements outside any application transaction, and translates errors into QuorateErrors."""
        options: dict[str, Any] = {**self.dialect.control_options, CONTROL_OPTION: True}
        async with AsyncExitStack() as cleanup:
            connection = await self._connect_for_control(cleanup)
            try:
                async with asyncio.timeout(CONTROL_TIMEOUT_S):
                    await self._try_out(connection, options)
                    await connection.rollback()
                    if connection.invalidated:
                        await connection.execution_options(**options)  # This reconnects, and restores autocommit mode.
                    if self.check_each is not None:
                        await self.check_each(connection)
                    yield connection
                    await connection.commit()
            except BaseException as error:
                await discard(connection)
                if isinstance(error, Exception):
                    raise self.explained(error) from None
                raise
            await _release(connection)

    async def _try_out(self, connection: AsyncConnection, options: dict[str, Any]) -> None:
        """Applies the options and records the location, or invalidates the connection and its pool if the server has restarted."""
        try:
            await connection.execution_options(**options)
        except Exception as error:  # On MariaDB, the driver sends a statement for autocommit mode, whose failure SQLAlchemy does not see.
            if self.dialect.failure(error) is not Failure.LOST:
                raise
            await notice_loss(connection)
            await connection.invalidate()
        else:
            with suppress(DBAPIError):
                self.location = await connection.run_sync(locate)

    async def check_durability(self, connection: AsyncConnection) -> None:
        """Raises BadRequest if a crash of the database process can lose commits, and logs the remedy if only a power failure can."""
        if (durability := await self.dialect.durability(connection)).remedy:
            application_logger().info("database does not flush commits to disk", database=self.name, reason=str(durability))

    async def tables(self, connection: AsyncConnection) -> Tables:
        """Returns Quorate's tables in the schema of these connections, whether or not the tables exist."""
        return Tables(self.dialect, await self.dialect.schema(connection), await self.dialect.grantee(connection))

    # Errors

    def bad(self, message: str) -> BadRequest:
        return BadRequest(f"database {self.name}: {message}")

    def explained(self, error: Exception) -> QuorateError:
        """Translates a database error into a QuorateError that the caller can act on. A read-only error also renews the pools."""
        if isinstance(error, QuorateError):
            return error
        if isinstance(error, TimeoutError):
            return Unavailable(f"a request to {self} timed out")
        if (failure := self.dialect.failure(error)) is Failure.READ_ONLY:
            for engine in self.known_engines:
                renewal_of(engine, self.dialect).renew()
        if failure in (Failure.LOST, Failure.BLOCKED, Failure.READ_ONLY):
            return Unavailable(f"{self}: {self._redacted_message(error)}")
        return own_refusal(f"{self} returned an error: {self._redacted_message(error)}")

    def __str__(self) -> str:
        url = self.engine.url
        if not url.host and "host" in url.query:
            return f"database {self.name} at {','.join(url.normalized_query['host'])}"
        return f"database {self.name} at {url.host}:{url.port or '(default port)'}" if url.host else f"database {self.name}"

    def _redacted_message(self, error: Exception) -> str:
        """Masks the password only where it is quoted as one. Masking the same letters in a known text would reveal them."""
        line = first_line(error)
        password = self.engine.url.password
        return re.sub(rf"(password=['\"]?|://[^:/]*:){re.escape(password)}", r"\1***", line) if password else line


def replace_inherited_connections(engine: AsyncEngine) -> None:
    """Makes the pool replace connections that belong to another process or to a closed event loop. The call is idempotent.

    An application that uses its engine at import time, for example with `asyncio.run` under `gunicorn --preload`, leaves such connections
    in the pool. Worker processes that shared such a connection would interleave their statements on its socket. Source: SQLAlchemy's
    manual, "Using Connection Pools with Multiprocessing or os.fork()".
    """
    if isinstance(engine.pool, StaticPool):
        return  # The pool's only connection might hold an in-memory database.
    if engine.sync_engine in _watched:
        return
    _watched.add(engine.sync_engine)
    dialect = engine.dialect
    declared_by = _current_owner()  # This is the presumed owner of the connections that are already in the pool.

    @event.listens_for(engine.sync_engine, "connect")
    def on_connect(connection: object, entry: ConnectionPoolEntry) -> None:
        entry.info[OWNER] = _current_owner()

    @event.listens_for(engine.sync_engine, "checkout")
    def on_checkout(connection: object, entry: ConnectionPoolEntry, proxy: PoolProxiedConnection) -> None:
        pid, loop = entry.info.get(OWNER, declared_by)
        if pid != os.getpid():
            _inherited.append(connection)
        elif loop is not None and not loop.is_closed():
            _restore_autocommit(dialect, proxy)
            return
        entry.dbapi_connection = proxy.dbapi_connection = None  # type: ignore[misc]  # The pool must not try to close it.
        raise DisconnectionError("this connection was opened by another process or event loop")


def _restore_autocommit(dialect: Dialect, pooled: PoolProxiedConnection) -> None:
    """Turns a driver's own `autocommit` option on again. SQLAlchemy turns it off when it resets an isolation level that Quorate has set."""
    is_on = dialect.name != "sqlite" and is_autocommit(dialect.driver, pooled)
    if pooled.info.setdefault("quorate_autocommit", is_on) and not is_on and pooled.dbapi_connection is not None:
        try:
            dialect.set_isolation_level(pooled.dbapi_connection, "AUTOCOMMIT")
        except Exception as error:
            raise DisconnectionError(first_line(error)) from error


def _current_owner() -> tuple[int, asyncio.AbstractEventLoop | None]:
    try:
        return os.getpid(), asyncio.get_running_loop()
    except RuntimeError:
        return os.getpid(), None


async def _release(connection: AsyncConnection) -> None:
    closing = asyncio.create_task(connection.close())
    try:
        await asyncio.shield(closing)
    except asyncio.CancelledError:
        await asyncio.wait([closing], timeout=RELEASE_WAIT_S)
        closing.cancel()
        raise
