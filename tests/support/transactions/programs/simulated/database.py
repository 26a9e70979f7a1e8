"""A SQL server in virtual time, with concurrent and prepared transactions, behind an ordinary SQLAlchemy engine.

Programs therefore run Quorate's real sessions, savepoints, undo log, outbox and inbox. SQLite executes the statements. It has one writer,
so an open transaction is a list of statements, which is replayed whenever that transaction has its turn.

Invariant: a transaction sees the committed rows and its own. A write waits if another transaction's commit would change its result.
"""

import asyncio
import re
import sqlite3
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from sqlalchemy import AsyncAdaptedQueuePool
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.application.sql.sqlite import SQLite

LATENCY_S = (0.0001, 0.0008)
DELAYED_SHARE = 0.2
"""The share of the requests, and of the responses, that take time. A timer costs more than a statement."""
LOCK_TIMEOUT_S = 30.0
GID = re.compile(r"[0-9a-f]{32}")
"""Programs write only their own rows, so only Quorate's records of one global transaction can conflict."""
WRITES = ("INSERT", "UPDATE", "DELETE")


class UnknownBranch(sqlite3.OperationalError): ...


class LockTimeout(sqlite3.OperationalError): ...


class Blocked(Exception):
    """The statement must be tried again when another transaction has ended."""


class Result(NamedTuple):
    rows: tuple = ()
    description: tuple | None = None
    rowcount: int = -1
    lastrowid: int | None = None


@dataclass(eq=False)
class Transaction:
    statements: list[tuple[str, tuple]] = field(default_factory=list)
    change_count: int = 0
    gid: str = ""


class Server:
    """One database. With `is_serial`, transactions run one at a time, because AT mode takes no row locks on SQLite."""

    def __init__(self, name: str, rng: Random, *, is_serial: bool) -> None:
        self.name, self.rng = name, rng
        self.open: list[Transaction] = []
        self.prepared: dict[str, Transaction] = {}
        self.misuses: list[str] = []
        self.ended = asyncio.Event()
        self._is_serial = is_serial
        self._applied: Transaction | None = None
        self._sqlite = sqlite3.connect(":memory:", isolation_level=None)
        self._sqlite.create_function("total_changes", 0, lambda: self._applied.change_count)
        self._sqlite.create_function("sleep", 1, lambda seconds: 0)

    def begin(self) -> Transaction:
        if self._is_serial and self.open:
            raise Blocked
        self.open.append(transaction := Transaction())
        return transaction

    def end(self, transaction: Transaction, *, commit: bool) -> None:
        if commit:
            self._apply(transaction)
            self._sqlite.commit()
        self._apply(None)
        self.open.remove(transaction)
        self.ended.set()
        self.ended = asyncio.Event()

    def execute(self, sql: str, parameters: tuple = (), transaction: Transaction | None = None) -> Result:
        is_write = transaction is not None and sql.startswith(WRITES)
        if is_write and (gid := GID.search(f"{sql} {parameters}")):
            transaction.gid = gid[0]
            others = [statement for each in self.open if each is not transaction and each.gid == gid[0] for statement in each.statements]
            own = [*transaction.statements, (sql, parameters)]
            if others and self._trial(own) != self._trial(others + own):
                raise Blocked
        self._apply(transaction)
        cursor = self._sqlite.execute(sql, parameters)
        result = Result(tuple(cursor), cursor.description, cursor.rowcount, cursor.lastrowid)
        if is_write or "SAVEPOINT" in sql:
            transaction.statements.append((sql, parameters))
            transaction.change_count += max(0, result.rowcount)
        return result

    def _trial(self, statements: list[tuple[str, tuple]]) -> int | None:
        """Returns the number of rows that the last statement would change, or None if it would violate a constraint."""
        try:
            self._apply(Transaction(statements))
        except sqlite3.IntegrityError:
            return None
        return self._sqlite.execute("SELECT changes()").fetchone()[0]

    def _apply(self, transaction: Transaction | None) -> None:
        if transaction is not self._applied:
            self._sqlite.rollback()
            self._applied = transaction
            for statement in [("BEGIN", ()), *transaction.statements] if transaction else ():
                self._sqlite.execute(*statement).fetchall()


class Connection:
    """Stands in for a connection of aiosqlite. Like a network driver, it cannot run two statements at once."""

    isolation_level = ""

    def __init__(self, server: Server, connections: list[Connection]) -> None:
        self._server = server
        self._connection = True  # SQLAlchemy reads this attribute of aiosqlite to see whether the connection is open.
        self._transaction: Transaction | None = None
        self._running = ""
        self._connections = connections
        connections.append(self)

    @property
    def in_transaction(self) -> bool:
        if not self._connection:
            raise ValueError("no active connection")
        return self._transaction is not None

    def cursor(self) -> Cursor:
        return Cursor(self)

    async def execute(self, sql: str, parameters: tuple = ()) -> Result:
        server, sql = self._server, sql.strip()
        if self._running and self._connection:
            server.misuses.append(f"a busy connection was used: {server.name} received {sql!r} during {self._running!r}")
        self._running = sql
        try:
            if sql.startswith("SELECT sleep("):
                await asyncio.sleep(float(sql.removeprefix("SELECT sleep(").rstrip(")")))
            # A cancellation or a crash can come before or after the statement takes effect.
            latency_s, draw = server.rng.uniform(*LATENCY_S), server.rng.random()
            if draw < DELAYED_SHARE:
                await asyncio.sleep(latency_s)
            result = await self._when_unblocked(sql, parameters)
            if draw > 1 - DELAYED_SHARE:
                await asyncio.sleep(latency_s)
            return result
        finally:
            self._running = ""

    async def _when_unblocked(self, sql: str, parameters: tuple) -> Result:
        while self._connection:
            try:
                return self._execute(sql, parameters) or Result()
            except Blocked:
                try:
                    async with asyncio.timeout(LOCK_TIMEOUT_S):
                        await self._server.ended.wait()
                except TimeoutError:
                    raise LockTimeout("lock wait timeout") from None
        raise ValueError("Connection closed")

    def _execute(self, sql: str, parameters: tuple) -> Result | None:
        server = self._server
        if self._transaction is None and sql.startswith(("BEGIN", "SAVEPOINT", *WRITES)):
            self._transaction = server.begin()
        match sql.split(maxsplit=2):
            case ["BEGIN"]:
                pass
            case ["COMMIT" | "ROLLBACK"]:
                self._end(commit=sql == "COMMIT")
            case ["PREPARE", name]:
                server.prepared[name], self._transaction = self._transaction, None
            case ["SHOW", "PREPARED"]:
                return Result(tuple((name,) for name in server.prepared), (("name", *[None] * 6),))
            case [verb, "PREPARED", name]:
                if name not in server.prepared:
                    raise UnknownBranch(name)
                server.end(server.prepared.pop(name), commit=verb == "COMMIT")
            case _:
                return server.execute(sql, parameters, None if sql.startswith("CREATE") else self._transaction)
        return None

    def _end(self, *, commit: bool) -> None:
        if self._transaction is not None:
            self._server.end(self._transaction, commit=commit)
        self._transaction = None

    async def commit(self) -> None:
        if self.in_transaction:
            await self.execute("COMMIT")

    async def rollback(self) -> None:
        if self.in_transaction:
            await self.execute("ROLLBACK")

    def stop(self) -> None:
        if self._connection:
            self._connection = False
            self._connections.remove(self)
            self._end(commit=False)

    async def close(self) -> None:
        self.stop()

    async def create_function(self, *arguments, **options) -> None: ...


class Cursor:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._rows, self.description, self.rowcount, self.lastrowid = Result()

    async def __aenter__(self) -> Cursor:
        return self

    def __await__(self):  # SQLAlchemy 2.0 awaits a new cursor instead of entering it.
        return self.__aenter__().__await__()

    async def execute(self, sql: str, parameters: tuple = ()) -> None:
        self._rows, self.description, self.rowcount, self.lastrowid = await self._connection.execute(sql, parameters)

    async def executemany(self, sql: str, rows: list[tuple]) -> None:
        self.rowcount = sum([(await self._connection.execute(sql, each)).rowcount for each in rows])

    async def fetchall(self) -> tuple:
        return self._rows

    async def close(self) -> None: ...


class SimulatedDialect(SQLite):
    """Quorate's dialect for `Server`, which replaces that of SQLite during a simulation."""

    has_xa = True
    has_one_writer = False

    def install(self, engine) -> None: ...

    async def check_xa(self, connection) -> None: ...

    def _failure(self, error: BaseException) -> Failure:
        return {UnknownBranch: Failure.UNKNOWN_BRANCH, LockTimeout: Failure.BLOCKED}.get(type(error)) or super()._failure(error)

    async def begin(self, send, branch, **options) -> None:
        await send("BEGIN")

    async def prepare(self, send, branch, marker: str) -> None:
        await send(marker)
        await send(f"PREPARE {branch}")

    async def finish(self, send, branch, *, commit: bool, is_own: bool) -> str:
        return await send(f"{'COMMIT' if commit else 'ROLLBACK'} PREPARED {branch}")

    async def prepared(self, connection) -> list[str]:
        return list((await connection.exec_driver_sql("SHOW PREPARED")).scalars())


def engine_for(server: Server, connections: list[Connection]) -> AsyncEngine:
    """Returns an engine that keeps its open connections in the list, so that a crash can close them."""

    async def connect() -> Connection:
        return Connection(server, connections)

    return create_async_engine(f"sqlite+aiosqlite:///{server.name}", async_creator=connect, poolclass=AsyncAdaptedQueuePool, pool_size=64)
