"""One open transaction in a database, with an ordinary session in it. It begins and ends by us alone.

The application may call `commit` on the session: it flushes, and what it wrote takes effect with the transaction. `rollback` gives the
whole transaction up, since nobody else would know that a part of it is missing; `begin_nested` rolls back parts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import cast
from weakref import ref

from sqlalchemy import event
from sqlalchemy.engine import AdaptedConnection, Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.cluster.wire.errors import BadRequest, Refused
from quorate.transactions.databases.dialect import Dialect, Failure, Send
from quorate.transactions.resources import BranchId

OPTION = "quorate_transaction"
"""The execution option by which a connection's events find their transaction. A weak reference: in a cycle, each session and connection
would be left to the garbage collector."""


ANSWER_S = 1.0
"""For what needs no lock. A database that stands still for longer loses the connection, and rolls back by itself what was open on it."""


class Stage(Enum):
    OPEN = "open"
    GIVEN_UP = "rolled back by its application: session.rollback() ends it, begin_nested() rolls back parts"
    REVOKED = "rolled back by its coordinator"
    PREPARED = "prepared"
    ENDED = "ended"


class OpenTransaction:
    """Made by `begin`; ended by its owner with `dialect` and `send`, and then `release` or `discard`."""

    def __init__(self, dialect: Dialect, connection: AsyncConnection, send: Send, branch: BranchId | None, timeout: float) -> None:
        self.stage = Stage.OPEN
        self.connection = connection
        self.send = send
        self.details: Mapping[str, str | int] = {}
        """What another process needs to finish the branch."""
        self.recorder: object | None = None
        """Of the AT mode: takes the application's statements."""
        self.session = AsyncSession(bind=connection, expire_on_commit=False)
        self._dialect = dialect
        self._branch = branch
        self.timeout = timeout
        self._is_used = False

    @classmethod
    async def begin(
        cls, dialect: Dialect, connection: AsyncConnection, branch: BranchId | None, *, isolation: str | None, timeout: float
    ) -> "OpenTransaction":
        """On a fresh connection, which is the transaction's from now on."""
        try:
            async with asyncio.timeout(timeout):
                assert connection.sync_connection is not None, "it has connected"
                driver = connection.sync_connection.connection.driver_connection
                self = cls(dialect, connection, dialect.sender(connection.dialect.driver, driver), branch, timeout)
                if branch is not None:
                    self.details = await dialect.details(connection)

                def begin(connection: Connection) -> None:
                    """Both at once: each call from asyncio into SQLAlchemy costs as much as a statement."""
                    connection.execution_options(**{OPTION: ref(self)}, **dialect.transaction_options)
                    connection.begin()  # for SQLAlchemy only: the session joins it, and does not end it

                await connection.run_sync(begin)
                await dialect.begin(self.send, branch, isolation=isolation, timeout=timeout)
        except BaseException as error:
            if isinstance(error, Exception) and dialect.failure(error) is Failure.LOST:
                await _notice_loss(connection)
            await discard(connection)
            raise
        return self

    async def rollback(self) -> None:
        """Never raises: a transaction whose connection is lost is rolled back by its database."""
        if self.stage in (Stage.ENDED, Stage.PREPARED):
            return
        was_open, self.stage = self.stage is Stage.OPEN, Stage.ENDED
        try:
            async with asyncio.timeout(ANSWER_S):
                if was_open:
                    await self._dialect.rollback(self.send, self._branch)
                await self.release()
        except Exception:
            await discard(self.connection)
        except BaseException:
            await discard(self.connection)
            raise

    async def release(self) -> None:
        """Nothing of the application is open on the connection any more: it goes back to its pool."""
        try:
            await self.connection.run_sync(self._close)
        except Exception:
            await discard(self.connection)

    def _close(self, connection: Connection) -> None:
        if self.session.in_transaction():
            self.session.sync_session.close()
        connection.close()

    async def lose(self) -> None:
        """The connection is lost."""
        await _notice_loss(self.connection)
        self.stage = Stage.ENDED
        await discard(self.connection)

    async def revoke(self) -> None:
        """Somebody else has decided, whatever the application is doing."""
        if self.stage is Stage.OPEN:
            self.stage = Stage.REVOKED
            await discard(self.connection)

    def check(self) -> None:
        """Refused unless the application may still work here."""
        if self.stage is not Stage.OPEN:
            raise Refused(f"this transaction is {self.stage.value}")

    # What SQLAlchemy tells of the connection

    def on_commit(self) -> None:
        if self.stage is Stage.OPEN:
            raise BadRequest("this connection belongs to a transaction, which commits it: leave out the connection's own commit()")

    def on_rollback(self, connection: Connection) -> None:
        if self.stage is Stage.OPEN:
            self.stage = Stage.GIVEN_UP
            if not connection.invalidated:
                self._now(connection, lambda send: self._dialect.rollback(send, self._branch))

    def on_options(self, connection: Connection, options: dict[str, object]) -> None:
        """An isolation level for the session: begin again with it."""
        level = options.get("isolation_level")
        if level is None or self.stage is not Stage.OPEN:
            return
        if self._is_used:
            raise BadRequest("the isolation level is set before the first statement of a session")
        del options["isolation_level"]

        async def again(send: Send) -> None:
            await self._dialect.rollback(send, self._branch)
            await self._dialect.begin(send, self._branch, isolation=str(level), timeout=self.timeout)

        self._now(connection, again)

    def _now(self, connection: Connection, work: Callable[[Send], Awaitable[None]]) -> None:
        """Events are synchronous, in a greenlet that can wait."""
        cast(AdaptedConnection, connection.connection.dbapi_connection).run_async(lambda _: work(self.send))

    def on_statement(self) -> None:
        self.check()
        self._is_used = True


async def _notice_loss(connection: AsyncConnection) -> None:
    """SQLAlchemy finds out by itself, and drops the connections of the same age too."""
    with suppress(Exception):
        async with asyncio.timeout(ANSWER_S):
            await connection.exec_driver_sql("SELECT 1")


async def discard(connection: AsyncConnection) -> None:
    """Cut a connection in an unknown state. What it had open and not prepared, the database rolls back."""
    with suppress(Exception):
        await connection.invalidate()
    with suppress(Exception):
        await connection.close()


def install(engine: AsyncEngine) -> None:
    """Pass the engine's events to the connection's OpenTransaction, if it has one. A second call for the same engine changes nothing."""
    for name, listener in _LISTENERS.items():
        event.listen(engine.sync_engine, name, listener)


def transaction_of(connection: Connection) -> OpenTransaction | None:
    found: ref[OpenTransaction] | None = connection.get_execution_options().get(OPTION)
    return found() if found is not None else None


def _on_begin(connection: Connection) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.check()
    elif OPTION in connection.get_execution_options():
        raise Refused(f"this transaction is {Stage.ENDED.value}")


def _on_commit(connection: Connection) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_commit()


def _on_rollback(connection: Connection) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_rollback(connection)


def _on_options(connection: Connection, options: dict[str, object]) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_options(connection, options)


def _on_statement(connection: Connection, *_: object) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_statement()


_LISTENERS: dict[str, Callable[..., None]] = {
    "begin": _on_begin,
    "commit": _on_commit,
    "rollback": _on_rollback,
    "set_connection_execution_options": _on_options,
    "before_cursor_execute": _on_statement,
}
