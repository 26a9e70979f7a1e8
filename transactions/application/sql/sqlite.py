"""The dialect for SQLite, which supports only local transactions.

Python's sqlite3 module begins a transaction only at the first write. By then, other connections may have changed the rows that were read,
so most concurrent increments are lost. This dialect turns off that behaviour and starts each transaction with BEGIN IMMEDIATE, which
serializes writers.
"""

import asyncio
import sqlite3
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from typing import Protocol, cast

from sqlalchemy import event, text
from sqlalchemy.engine import AdaptedConnection, Connection
from sqlalchemy.exc import MissingGreenlet
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry

from quorate.errors import BadRequest
from quorate.transactions.application.sql.dialect import Dialect, Durability, Failure, Send, verbatim
from quorate.transactions.application.sql.sqlite_streams import end_streams_with_transactions
from quorate.transactions.application.sql.statements import standard_ending
from quorate.transactions.model.resources import BranchId

FAILURES = {
    sqlite3.SQLITE_BUSY: Failure.BLOCKED,
    sqlite3.SQLITE_LOCKED: Failure.BLOCKED,
    sqlite3.SQLITE_READONLY: Failure.FORBIDDEN,
    sqlite3.SQLITE_PERM: Failure.FORBIDDEN,
}
PRIMARY_CODE = 0xFF
"""The mask for the primary result code. The higher bytes hold the extended code."""
DURABLE = "quorate_durable"
"""The name of the execution option that marks Quorate's own transactions.

It is also the key under which `Connection.info` keeps the application's value of PRAGMA synchronous while that value is overridden.
"""
CLOSING = "quorate_closing"
"""The key under which `Connection.info` keeps the task that closes the driver's connection."""
EXTRA = 3
"""The strongest value of PRAGMA synchronous. With FULL, a power failure can bring a deleted rollback journal back, undoing its commit."""
SETTINGS = "SELECT synchronous, journal_mode, file FROM pragma_synchronous, pragma_journal_mode, pragma_database_list WHERE name = 'main'"


class _Aiosqlite(Protocol):
    in_transaction: bool

    def execute(self, sql: str) -> Awaitable[object]: ...

    def close(self) -> Coroutine[object, object, None]: ...


class _Adapted(Protocol):
    isolation_level: str | None


class SQLite(Dialect):
    label = "SQLite"
    transaction_options = control_options = {DURABLE: "yes"}
    has_xa = False
    has_replicas = False
    has_one_writer = True

    def sender(self, driver: str, connection: object) -> Send:
        aiosqlite = cast(_Aiosqlite, connection)

        async def send(statement: str) -> str:
            if statement != "ROLLBACK" or aiosqlite.in_transaction:  # SQLite rolls back automatically after some errors.
                await aiosqlite.execute(statement)
            return ""

        return send

    def has_left_transaction(self, driver: str, connection: object) -> bool:
        try:
            return not cast(_Aiosqlite, connection).in_transaction
        except ValueError, sqlite3.ProgrammingError:  # The connection is closed, and its next use will report that.
            return False

    def ending(self, connection: Connection, sql: str, *, is_branch: bool) -> str | None:
        return standard_ending(sql, is_single=True)

    def _failure(self, error: BaseException) -> Failure:
        if not isinstance(error, sqlite3.Error) or not hasattr(error, "sqlite_errorcode"):
            return Failure.LOST
        if "no such table" in str(error):
            return Failure.MISSING
        return FAILURES.get(error.sqlite_errorcode & PRIMARY_CODE, Failure.OTHER)

    async def schema(self, connection: AsyncConnection) -> str:
        return "main."

    async def durability(self, connection: AsyncConnection) -> Durability:
        _, journal_mode, file = (await connection.execute(text(SETTINGS))).one()  # The "begin" listener has refused an unsafe mode.
        return Durability(f"journal_mode = {journal_mode}, synchronous = EXTRA for Quorate's own commits" if file else "in memory")

    async def dry_run(self, connection: AsyncConnection, statement: str) -> None:
        await verbatim(connection, f"EXPLAIN {statement}")

    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        """Does nothing, because the engine's "begin" listener starts every transaction."""

    async def commit(self, send: Send, last: str = "", *, has_written: bool = True) -> None:
        if last:
            await send(last)
        await send("COMMIT")

    def install(self, engine: AsyncEngine) -> None:
        event.listen(engine.sync_engine, "begin", _begin)
        end_streams_with_transactions(engine.sync_engine)
        event.listen(engine.sync_engine, "invalidate", _close_once)


def _close_once(connection: AdaptedConnection, entry: ConnectionPoolEntry, error: object) -> None:
    """Closes an invalidated connection in one task. In aiosqlite, the second of two concurrent calls of `close` never returns."""

    async def close(aiosqlite: _Aiosqlite) -> None:
        if CLOSING not in entry.info:
            entry.info[CLOSING] = asyncio.create_task(aiosqlite.close())
        await asyncio.shield(entry.info[CLOSING])

    with suppress(MissingGreenlet, ValueError, sqlite3.Error):  # The pool closes the connection again, and reports a failure.
        connection.run_async(close)


def check_journal_mode(mode: str, file: str) -> None:
    """Raises BadRequest for a journal mode without atomic commits. Overriding the mode would not help, because a crash during one of the
    application's own transactions could still corrupt the file.
    """
    if mode == "off" or (mode == "memory" and file):
        raise BadRequest(
            f"SQLite's journal_mode is {mode.upper()}, so a crash could corrupt the database; use PRAGMA journal_mode = WAL or DELETE"
        )


def _begin(connection: Connection) -> None:
    pooled = connection.connection
    # A "connect" listener would miss the connections that the application's engine has already opened.
    if "quorate_begins" not in pooled.info:
        cast(_Adapted, pooled.dbapi_connection).isolation_level = None
        pooled.info["quorate_begins"] = True
    # PRAGMA synchronous cannot be changed inside a transaction.
    if DURABLE in connection.get_execution_options():
        synchronous, journal_mode, file = connection.exec_driver_sql(SETTINGS).one()
        check_journal_mode(journal_mode, file)
        if synchronous < EXTRA:
            pooled.info[DURABLE] = synchronous
            connection.exec_driver_sql(f"PRAGMA synchronous = {EXTRA}")
    elif DURABLE in pooled.info:
        connection.exec_driver_sql(f"PRAGMA synchronous = {pooled.info.pop(DURABLE)}")
    connection.exec_driver_sql("BEGIN IMMEDIATE")
