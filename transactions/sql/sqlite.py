"""SQLite: local transactions only.

Python's module begins a transaction at its first write, by when others may have changed what was read; of concurrent increments most are
lost. So its own transactions are switched off, and each begins with BEGIN IMMEDIATE: one writes at a time, the others wait.
"""

import sqlite3
from collections.abc import Awaitable
from typing import Protocol, cast

from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.transactions.resources import BranchId
from quorate.transactions.sql.dialect import Dialect, Failure, Send, verbatim
from quorate.transactions.sql.statements import standard_ending

FAILURES = {
    sqlite3.SQLITE_BUSY: Failure.BLOCKED,
    sqlite3.SQLITE_LOCKED: Failure.BLOCKED,
    sqlite3.SQLITE_READONLY: Failure.FORBIDDEN,
    sqlite3.SQLITE_PERM: Failure.FORBIDDEN,
}
PRIMARY_CODE = 0xFF
"""The low byte of an error's number; the others tell it more precisely."""


class _Aiosqlite(Protocol):
    in_transaction: bool

    def execute(self, sql: str) -> Awaitable[object]: ...


class _Adapted(Protocol):
    isolation_level: str | None


class SQLite(Dialect):
    label = "SQLite"
    drivers = {"aiosqlite": "aiosqlite"}
    has_xa = False
    has_one_writer = True
    engine_options = {}

    def sender(self, driver: str, connection: object) -> Send:
        aiosqlite = cast(_Aiosqlite, connection)

        async def send(statement: str) -> str:
            if statement != "ROLLBACK" or aiosqlite.in_transaction:  # SQLite rolls back by itself after some errors.
                await aiosqlite.execute(statement)
            return ""

        return send

    def has_left_transaction(self, driver: str, connection: object) -> bool:
        try:
            return not cast(_Aiosqlite, connection).in_transaction
        except (ValueError, sqlite3.ProgrammingError):  # The connection is closed, which its next use reports.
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

    async def rehearse(self, connection: AsyncConnection, statement: str) -> None:
        await verbatim(connection, f"EXPLAIN {statement}")

    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        """Done by the engine, as for every transaction of it."""

    async def commit(self, send: Send, last: str = "") -> None:
        if last:
            await send(last)
        await send("COMMIT")

    def install(self, engine: AsyncEngine) -> None:
        event.listen(engine.sync_engine, "begin", _begin)


def _begin(connection: Connection) -> None:
    pooled = connection.connection
    if "quorate_begins" not in pooled.info:  # not when it connects: an engine that we are given may have done so before
        cast(_Adapted, pooled.dbapi_connection).isolation_level = None
        pooled.info["quorate_begins"] = True
    connection.exec_driver_sql("BEGIN IMMEDIATE")
