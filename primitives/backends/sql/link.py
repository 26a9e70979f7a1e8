"""The SQL backend's connection to its database: how it is opened, when it is abandoned, and what its errors mean.

Invariant: the connection has the engine's settings but never comes from the engine's pool, so the application can neither use it up nor
include it in a transaction.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from sqlalchemy import Engine, event
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.errors import BadRequest, Forbidden, QuorateError, Unavailable, own_refusal
from quorate.primitives.backends.inactivity import CHECK_COUNT
from quorate.primitives.backends.sql.database import Database, Failure
from quorate.primitives.backends.sql.postgresql import Asyncpg, Psycopg
from quorate.primitives.backends.sql.scripts import MySQL, SQLite
from quorate.sql_engines import first_line, root
from quorate.tasks import BackgroundTasks, cancel_all

CLOSE_S = 1.0
"""How long a connection may take to cancel its statement and to close, before it is aborted."""
DATABASES: dict[str, type[Database]] = {
    "asyncpg": Asyncpg,
    "psycopg": Psycopg,
    "asyncmy": MySQL,
    "aiomysql": MySQL,
    "aiosqlite": SQLite,
}
PRODUCTS = {"postgresql": "PostgreSQL", "mariadb": "MariaDB", "mysql": "MySQL"}
CAUSES = {
    "Lock wait timeout exceeded": "if a dump has locked the tables, run mariadb-dump or mysqldump with --single-transaction",
    "database is locked": "give the locks a file that the application does not write to",
    "server_login_retry": "set that to 1 in PgBouncer, so that locks outlast a short restart",
}
"""The likely cause and remedy of an outage, by a part of the server's message."""
EXHAUSTED_POOL = "if its pooler has no free server connection, raise default_pool_size, or give the locks a database user of their own"

Operation = Callable[[Database], Awaitable[None]]


class Source:
    """Where connections lead, and how they are set up."""

    def __init__(self, engine: AsyncEngine, *, creates_tables: bool) -> None:
        self.engine = engine
        self.creates_tables = creates_tables
        self.check: Callable[[AsyncConnection], Awaitable[None]] | None = None
        """Raises a QuorateError if a new connection reaches the wrong place. It is called until it has succeeded once."""
        self.missing_tables_remedy = ""
        """What to do about missing tables, if the application has a better way than running their SQL."""

    def __str__(self) -> str:
        url = self.engine.url
        if self.engine.dialect.name == "sqlite":
            return f"SQLite at {url.database}"
        host = url.host or ",".join(url.normalized_query.get("host", url.normalized_query.get("unix_socket", ["localhost"])))
        return f"{PRODUCTS[self.engine.dialect.name]} at {host}{f':{url.port}' if url.port else ''}/{url.database or ''}".removesuffix("/")

    async def open(self, on_opened: Callable[[Any], None] | None = None) -> Any:
        """Returns a new connection of the driver, which the caller must close. See `Open`."""
        engine = self.engine.sync_engine
        is_plain_file = engine.dialect.name == "sqlite" and "uri" not in engine.url.query
        if is_plain_file and not self.creates_tables and not os.path.exists(engine.url.database or ""):  # noqa: ASYNC240
            raise BadRequest(f"{self} does not exist")  # SQLite would create the file, perhaps for the wrong owner.
        pool = engine.pool.recreate()
        if on_opened is not None:
            event.listen(pool, "connect", lambda adapter, _: on_opened(adapter.driver_connection), insert=True)
        try:
            connection = await AsyncEngine(Engine(pool, engine.dialect, engine.url)).connect()
        except (TypeError, ProgrammingError) as error:
            if getattr(root(error), "sqlstate", None):
                raise  # The server has sent it.
            raise BadRequest(f"the driver rejected the connection settings for {self}: {first_line(error)}") from None
        try:
            if self.check is not None:
                await self.check(connection)
                self.check = None
        except BaseException:
            await connection.invalidate()
            raise
        pooled = await connection.get_raw_connection()
        driver_connection = pooled.driver_connection
        pooled.detach()
        return driver_connection


class Failed(Exception):
    """An attempt has failed, and its connection is being closed."""

    def __init__(self, error: QuorateError, failure: Failure, *, is_final: bool) -> None:
        self.error, self.failure = error, failure
        self.is_final = is_final
        """True if a new connection has failed in a way that an immediate retry would repeat."""


class Link:
    """Runs one operation at a time, on a connection that is opened on demand."""

    def __init__(self, source: Source, on_connected: Callable[[], None]) -> None:
        self._source = source
        self._on_connected = on_connected
        self._database: Database | None = None
        self._proven: Database | None = None
        """The latest connection that was opened completely, unless an error has followed."""
        self._overdue: dict[asyncio.Task[None], Database] = {}
        """The operations that have been replaced, but have not been stopped yet."""
        self._lacks_tables = False
        self._tasks = BackgroundTasks()

    async def run(self, operation: Operation, limit_s: float, grace_s: float) -> None:
        """Runs an operation, and raises Failed if it fails or takes longer than `limit_s`.

        Behind a pooler, it may then continue for `grace_s`, because it would lose its position in the queue for a server connection.
        """
        is_new, driver = self._database is None, self._source.engine.dialect.driver
        if self._database is None:
            self._database = self._proven.replacement() if self._proven else DATABASES[driver](driver, self._source.open)
        database = self._database
        task = self._tasks.spawn(self._connect_and_run(database, operation, is_new=is_new))
        try:
            for _ in range(CHECK_COUNT):  # A single timeout would mistake a blocked event loop for a silent server.
                if (await asyncio.wait([task], timeout=limit_s / CHECK_COUNT))[0]:
                    break
        finally:
            if is_silent := not task.done() or task.cancelled():
                self._database = None
                self._overdue[task] = database
        if is_silent:
            if database.is_pooled and grace_s:
                task.add_done_callback(self._stop)
                asyncio.get_running_loop().call_later(grace_s, self._stop, task)
            else:
                self._stop(task)
            cause = f"; {EXHAUSTED_POOL}" if database.is_pooled else ""
            raise Failed(Unavailable(f"{self._source} did not respond{cause}"), Failure.SILENT, is_final=False)
        if (error := task.exception()) is not None:
            self._proven = None
            self._discard(task)
            raise self._explain(database, error, is_new=is_new) from error

    async def close(self) -> None:
        for task in list(self._overdue):
            self._stop(task)
        self._discard()
        await self._tasks.wait()

    def _stop(self, task: asyncio.Task[None]) -> None:
        """Cancels an overdue operation with its statement, which would occupy a server process while it waits for a replica or a table."""
        if (database := self._overdue.pop(task, None)) is None:
            return
        if (task.cancel() or task.cancelled()) and not database.can_cancel:
            database.abort()
            if database.grantee:  # It has connected.
                self._tasks.start(_cancel_statement(database))
        self._tasks.start(_close(database, [task]))

    def _discard(self, *tasks: asyncio.Task[None]) -> None:
        database, self._database = self._database, None
        if database is not None:
            self._tasks.start(_close(database, tasks))

    async def _connect_and_run(self, database: Database, operation: Operation, *, is_new: bool) -> None:
        if is_new:
            await database.connect()
            self._proven = database
            if self._lacks_tables:
                self._lacks_tables = False
                await database.create_tables()
            self._on_connected()
        await operation(database)

    def _explain(self, database: Database, error: BaseException, *, is_new: bool) -> Failed:
        if isinstance(error, QuorateError):
            return Failed(error, Failure.OTHER, is_final=True)
        failure, server, text = database.failure(root(error)), self._source, first_line(error)
        text += "".join(f"; {cause}" for part, cause in CAUSES.items() if part in text)
        explained: QuorateError
        match failure:
            case Failure.CONFLICT:
                return Failed(Unavailable(f"{server} is busy: {text}"), failure, is_final=False)
            case Failure.MISSING if server.creates_tables:
                self._lacks_tables = True
                return Failed(Unavailable(f"{server} has no tables for locks yet: {text}"), failure, is_final=False)
            case Failure.MISSING:
                explained = BadRequest(f"{server} has no tables for locks. {server.missing_tables_remedy or database.remedy()}")
            case Failure.FORBIDDEN if database.grantee:
                explained = Forbidden(f"{server} denied a privilege that locks need: {text}. {database.remedy()}")
            case Failure.LOGIN | Failure.FORBIDDEN:
                explained = Forbidden(f"{server} rejected the login: {text}")
            case Failure.READ_ONLY:
                remedy = "make the file and its directory writable" if database.vendor == "sqlite" else "connect to the primary"
                explained = own_refusal(f"{server} is read-only, so it cannot store locks; {remedy}")
            case Failure.NOT_DURABLE:
                explained = own_refusal(
                    f"{server} has innodb_flush_log_at_trx_commit = 0, so a crash could give a held lock to a second process. As an "
                    "administrator, run SET GLOBAL innodb_flush_log_at_trx_commit = 1, and change the option file too"
                )
            case Failure.LOST | Failure.SILENT:
                explained = Unavailable(f"{server} cannot be reached: {text}")
            case Failure.OTHER:
                explained = own_refusal(f"{server} rejected the request: {text}")
        return Failed(explained, failure, is_final=is_new)  # An old connection may have been closed, or may lead to a former primary.


async def _close(database: Database, tasks: Sequence[asyncio.Task[None]]) -> None:
    try:
        with suppress(Exception):  # Drivers raise many different errors for a connection that is already lost.
            async with asyncio.timeout(CLOSE_S):
                if tasks:
                    await asyncio.wait(tasks)
                await database.close()
    finally:
        database.abort()
    await cancel_all(*tasks)
    with suppress(Exception):
        await database.close()


async def _cancel_statement(abandoned: Database) -> None:
    async def cancel() -> None:
        await database.connect()
        await database.cancel_statement(abandoned)

    database = abandoned.replacement()
    task = asyncio.create_task(cancel())
    try:
        await asyncio.wait([task], timeout=CLOSE_S)
    finally:
        if task.cancel() or task.cancelled():
            database.abort()
        await _close(database, [task])
