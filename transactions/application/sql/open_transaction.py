"""One open database transaction with an ordinary session in it. Only Quorate begins and ends the transaction.

The application may call `commit` on the session. That call only flushes the session, and the writes take effect with the global
transaction. `rollback` aborts the whole transaction, because the other participants would not know that some of the transaction's writes
are missing. Use `begin_nested` for a partial rollback.

Nothing else may end the transaction. A statement that would do so is refused before it runs. If the server has ended the transaction, for
example after a deadlock, every later statement and the commit are refused, even if the application has caught the error.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, cast
from weakref import ref

from sqlalchemy import event
from sqlalchemy.engine import AdaptedConnection, Connection, ExceptionContext
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.sql.expression import RollbackToSavepointClause

from quorate.errors import BadRequest, own_refusal
from quorate.logs import warn_once
from quorate.loops import running_loop
from quorate.sql_engines import first_line
from quorate.transactions.application.sql.connection_user import ConnectionUser
from quorate.transactions.application.sql.dialect import ENDED_UNSEEN, Dialect, Failure, Send
from quorate.transactions.application.sql.savepoints import follow_statement
from quorate.transactions.application.sql.session_events import SessionEvents, listeners_of
from quorate.transactions.application.sql.session_writes import SessionWrites
from quorate.transactions.application.sql.statements import is_ordinary
from quorate.transactions.model.resources import BranchId

OPTION = "quorate_transaction"
"""The name of the execution option through which a connection's event listeners find the `OpenTransaction`.

The option holds a weak reference. A strong one would create a reference cycle, so that sessions and connections would be freed only by the
garbage collector.
"""
CONTROL_OPTION = "quorate_own_statements"
"""The name of the execution option that marks a connection which runs only Quorate's own statements."""

RESPONSE_TIMEOUT_S = 1.0
"""The timeout for statements that need no locks. If the database takes longer, the connection is closed, and the database rolls back its
open transaction.
"""
NOT_FLUSHED = (
    "a session with a before_commit listener is not flushed at the end of its block, because the listener might need the pending objects; "
    "call flush() if later code relies on generated ids or on constraints"
)
ALREADY_ENDED = "this transaction has already ended; start a new one"


class SessionStage(Enum):
    OPEN = "open"
    GIVEN_UP = "rolled back by the application; session.rollback() ends the whole transaction, so use begin_nested() for a partial rollback"
    REVOKED = "rolled back by the coordinator"
    PREPARED = "prepared"
    ENDED = "ended"


MakeSession = Callable[[AsyncConnection], AsyncSession]


class OpenTransaction:
    """An open database transaction, created by `begin`.

    The owner ends the transaction by passing `send` to a method of the dialect, and then calls `release` or `discard`.
    """

    events: SessionEvents | None = None
    """Set if the session is the application's."""

    def __init__(
        self, dialect: Dialect, connection: AsyncConnection, make_session: MakeSession, branch: BranchId | None, timeout: float
    ) -> None:
        assert connection.sync_connection is not None, "the connection has not been started"
        self.driver = connection.dialect.driver, connection.sync_connection.connection.driver_connection
        self.stage = SessionStage.OPEN
        self.connection = connection
        self.send = dialect.sender(*self.driver)
        self.details: Mapping[str, str | int] = {}
        """The data that another process needs to finish the branch."""
        self.recorder: object | None = None
        """In AT mode, the recorder that intercepts the application's statements."""
        self.session = make_session(connection)
        self._dialect = dialect
        self._branch = branch
        self.timeout = timeout
        self._until = asyncio.get_running_loop().time() + timeout
        self._is_used = False
        self._has_begun = False
        self._end_reason = ""
        """The reason why the server has ended the transaction, or an empty string.

        Even when a reason is set, `stage` stays `OPEN`, because the connection still needs a rollback.
        """
        self._is_flushed = False
        self._has_reported_rollback = False
        """True if the session has rolled back by itself, which runs its listeners."""
        self.writes = SessionWrites(self.session.sync_session)
        self.user = ConnectionUser()
        self.leftover = ""
        """A description of the changes that the rollback did not undo, or an empty string if there are none."""

    @classmethod
    async def begin(
        cls,
        dialect: Dialect,
        connection: AsyncConnection,
        branch: BranchId | None,
        *,
        isolation: str | None,
        timeout: float,
        make_session: MakeSession,
    ) -> OpenTransaction:
        """Begins a transaction on a fresh connection, which the transaction then owns."""
        try:
            async with asyncio.timeout(timeout):
                self = cls(dialect, connection, make_session, branch, timeout)
                if branch is not None:
                    self.details = await dialect.details(connection)

                def begin(connection: Connection) -> None:
                    """Does all the setup in one call, because each switch from asyncio into SQLAlchemy costs as much as running a
                    statement.
                    """
                    level = isolation or connection.get_execution_options().get("isolation_level") or connection.default_isolation_level
                    self.writes.isolation = str(level)
                    connection.execution_options(**{OPTION: ref(self)}, **dialect.transaction_options)
                    # Quorate's BEGIN comes first, so that a SET LOCAL in the application's "begin" listener runs inside the transaction.
                    self._now(connection, lambda send: dialect.begin(send, branch, isolation=isolation, timeout=timeout))
                    connection.begin()  # This only informs SQLAlchemy, so that the session joins the transaction and does not end it.

                await connection.run_sync(begin)
                self._has_begun = True
        except BaseException as error:
            if isinstance(error, Exception) and dialect.failure(error) is Failure.LOST:
                await notice_loss(connection)
            await discard(connection)
            raise
        return self

    async def rollback(self) -> None:
        """Rolls the transaction back. This method never raises. If the rollback fails, the method closes the connection, which makes the
        database roll back.
        """
        if self.stage in (SessionStage.ENDED, SessionStage.PREPARED):
            return
        was_open, self.stage = self.stage is SessionStage.OPEN, SessionStage.ENDED
        try:
            await self.user.recall()
            await self.user.wait(self._until)
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                if was_open:
                    await self._roll_back(self.send)
                await self.release()
        except Exception:
            await discard(self.connection)
        except BaseException:
            await discard(self.connection)
            raise
        if self.events is not None and not self._has_reported_rollback:
            await self.events.on_ended(has_committed=False)

    async def _roll_back(self, send: Send) -> None:
        # A failed COMMIT or PREPARE also ends the transaction, as does an error that `on_error` has seen. Neither commits anything.
        is_end_explained = self._is_flushed or self._end_reason not in ("", ENDED_UNSEEN)
        if not is_end_explained and (self._end_reason or self._dialect.has_left_transaction(*self.driver)):
            self.leftover = ENDED_UNSEEN
        kept = await self._dialect.rollback(send, self._branch)
        if kept and not (kept == ENDED_UNSEEN and is_end_explained):
            self.leftover = kept

    async def release(self) -> None:
        """Returns the connection to its pool. The transaction must have been prepared or ended."""
        try:
            await self.connection.run_sync(self._close)
        except Exception:
            await discard(self.connection)

    def _close(self, connection: Connection) -> None:
        if self.session.in_transaction():
            self.session.sync_session.close()
        connection.close()

    async def lose(self) -> None:
        """Ends the transaction after its connection has been lost."""
        await notice_loss(self.connection)
        self.stage = SessionStage.ENDED
        await discard(self.connection)

    async def revoke(self) -> None:
        """Aborts the transaction by closing its connection, even if the application is still using the connection.

        It is called when the global transaction has been decided elsewhere.
        """
        if self.stage is SessionStage.OPEN:
            self.stage = SessionStage.REVOKED
            await self.user.recall()
            await discard(self.connection)

    async def time_out(self) -> None:
        """Releases the transaction's locks by closing its connection. This is for a thread that is still busy at the deadline.

        The session is not touched, because the thread may be using it. The owner still has to call `rollback`.
        """
        if self.stage is SessionStage.OPEN:
            self.stage, self._end_reason = SessionStage.GIVEN_UP, "the transaction timed out and was rolled back"
            with suppress(Exception):
                await self.connection.invalidate()

    def check(self) -> None:
        """Raises Refused if the transaction has ended. This check prevents the application from using an ended transaction."""
        if (
            self.stage is SessionStage.OPEN
            and self._has_begun
            and not self._end_reason
            and self._dialect.has_left_transaction(*self.driver)
        ):
            self._end_reason = ENDED_UNSEEN
        if self._end_reason:
            raise own_refusal(self._end_reason)
        if self.stage is SessionStage.ENDED:
            raise own_refusal(ALREADY_ENDED)
        if self.stage is not SessionStage.OPEN:
            raise own_refusal(f"cannot run more statements, because this transaction has been {self.stage.value}")

    async def flush_objects(self) -> None:
        """Sends the changes of the session's ORM objects. An ended transaction is left for `flush` to report."""
        await self.user.wait(self._until)
        own = self.session.sync_session
        if self.stage is SessionStage.OPEN and not self._end_reason and (own.new or (own.identity_map and (own.dirty or own.deleted))):
            if listeners_of(own, "before_commit"):
                warn_once(NOT_FLUSHED, got=repr(type(own)))
            else:
                await self.session.run_sync(lambda session: session.flush())

    async def flush(self, *, closes: bool = False) -> None:
        """Flushes the session and runs its `before_commit` listeners, as `session.commit()` would, but does not send COMMIT.

        Raises Refused if the transaction can no longer commit.
        """
        await self.user.recall()
        await self.user.wait(self._until)
        self.user.reserve()
        self.check()
        if self.session.in_transaction():
            if _may_have_work(self.session.sync_session):
                await self.session.run_sync(_flush, closes)
                self.check()
            elif closes:  # This needs neither the driver nor the application's thread.
                self.session.sync_session.close()
        self._is_flushed = True
        if self.events is not None:
            self.events.on_flushed()

    # SQLAlchemy connection events

    def on_commit(self) -> None:
        if self.stage is SessionStage.OPEN:
            raise BadRequest(
                "commit() is not allowed here, because this connection is committed by its global transaction; remove the call"
            )

    def on_rollback(self, connection: Connection) -> None:
        if self.stage is SessionStage.OPEN:
            self.stage = SessionStage.GIVEN_UP
            self._has_reported_rollback = True
            if not connection.invalidated:
                self._now(connection, self._roll_back)

    def on_options(self, connection: Connection, options: dict[str, object]) -> None:
        """Restarts the transaction if the session sets an isolation level."""
        level = options.get("isolation_level")
        if level is None or self.stage is not SessionStage.OPEN:
            return
        if str(level).upper() == "AUTOCOMMIT":
            raise BadRequest("the session of a transaction cannot use the isolation level AUTOCOMMIT; use the database's engine instead")
        if self._is_used:
            raise BadRequest("the isolation level must be set before the first statement of a session")
        del options["isolation_level"]
        self.writes.isolation = str(level)

        async def again(send: Send) -> None:
            await self._dialect.rollback(send, self._branch)
            await self._dialect.begin(send, self._branch, isolation=str(level), timeout=self.timeout)

        self._now(connection, again)

    def _now(self, connection: Connection, work: Callable[[Send], Awaitable[None]]) -> None:
        """Runs asynchronous work from a synchronous event listener, which is possible because listeners run in a greenlet."""
        cast(AdaptedConnection, connection.connection.dbapi_connection).run_async(lambda _: work(self.send))

    def on_statement(self, connection: Connection, sql: str, statement: object) -> None:
        self.check()
        self.user.on_statement()
        # In AT mode, the recorder refuses these statements itself.
        if self.recorder is None and not is_ordinary(sql):
            ending = self._dialect.ending(connection, sql, is_branch=self._branch is not None)
            if ending is not None:
                raise BadRequest(
                    f"{ending} would end the database transaction before its outcome is decided, so the statement was not run. "
                    "Run it on the database's engine, outside the transaction, or use session.begin_nested() for a partial "
                    "rollback"
                )
        self._is_used = True
        follow_statement(connection, sql, is_final=isinstance(statement, RollbackToSavepointClause))
        self.writes.on_statement(connection, sql)

    def on_unread_error(self, error: BaseException) -> None:
        """Prevents the commit, because the application cannot know that its statement has failed."""
        self._end_reason = self._end_reason or f"a statement failed after the last result that was read: {first_line(error)}"

    def on_error(self, connection: Connection, error: BaseException) -> None:
        """Checks whether the server has rolled back the whole transaction or only the failed statement."""
        if self.stage is not SessionStage.OPEN or self._end_reason or self._dialect.failure(error) is Failure.LOST:
            return
        try:
            self._now(connection, self._dialect.refresh_status)
            has_ended = self._dialect.has_left_transaction(*self.driver)
        except Exception:
            has_ended = True
        if has_ended:
            self._end_reason = (
                f"the database rolled back the whole transaction after this error: {first_line(error)}. "
                "Retry the whole transaction, not the statement"
            )


def _may_have_work(session: Session) -> bool:
    """Returns False if the session has no objects, savepoints, listeners or overridden methods that `_flush` would involve."""
    if session.identity_map or session.new or session.in_nested_transaction():
        return True
    if any(getattr(getattr(session, name), "__func__", None) is not getattr(Session, name) for name in ("flush", "close")):
        return True
    return any(listeners_of(session, name) for name in ("before_commit", "after_transaction_end"))


def _flush(session: Session, closes: bool) -> None:
    while (savepoint := session.get_nested_transaction()) is not None:  # Closing the session would roll it back.
        savepoint.commit()
    for listener in listeners_of(session, "before_commit"):
        listener(session)
    session.flush()
    if closes:
        session.close()


async def notice_loss(connection: AsyncConnection) -> None:
    """Makes SQLAlchemy notice the lost connection, so that it also invalidates the other pooled connections that were opened before the
    loss.
    """
    with suppress(Exception):
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            await connection.exec_driver_sql("SELECT 1")


async def discard(connection: AsyncConnection) -> None:
    """Closes a connection whose state is unknown. The database rolls back any transaction on it that is not prepared."""
    with suppress(Exception):
        await connection.invalidate()
    with suppress(Exception):
        await connection.close()


def install(engine: AsyncEngine) -> None:
    """Installs listeners that forward the engine's events to each connection's `OpenTransaction`, if the connection has one.

    This function is idempotent.
    """
    for name, listener in _LISTENERS.items():
        event.listen(engine.sync_engine, name, listener)


def transaction_of(connection: Connection) -> OpenTransaction | None:
    found: ref[OpenTransaction] | None = connection.get_execution_options().get(OPTION)
    return found() if found is not None else None


def is_quorate_connection(connection: Connection) -> bool:
    """Returns True unless the application decides whether the connection's writes commit."""
    options = connection.get_execution_options()
    return OPTION in options or CONTROL_OPTION in options


def is_autocommit(driver: str, pooled: Any) -> bool | None:
    """Asks the driver, because SQLAlchemy reports a transaction even in autocommit mode. The answer for an unknown driver is None."""
    match driver:
        case "pysqlite" | "aiosqlite":
            return not pooled.driver_connection.in_transaction
        case "asyncpg" | "psycopg" | "psycopg2":
            return bool(pooled.dbapi_connection.autocommit)
        case "pymysql" | "mysqldb" | "asyncmy" | "aiomysql":
            return bool(pooled.driver_connection.get_autocommit())
    return None


def _on_begin(connection: Connection) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.check()
    elif OPTION in connection.get_execution_options():
        raise own_refusal(ALREADY_ENDED)


def _on_commit(connection: Connection) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_commit()


def _on_rollback(connection: Connection) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_rollback(connection)


def _on_options(connection: Connection, options: dict[str, object]) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_options(connection, options)


def _on_statement(connection: Connection, cursor: object, sql: str, parameters: object, context: Any, many: bool) -> None:
    if (transaction := transaction_of(connection)) is not None:
        transaction.on_statement(connection, sql, context and context.compiled and context.compiled.statement)


def _on_error(context: ExceptionContext) -> None:
    connection = context.connection
    if connection is None or context.is_disconnect or context.sqlalchemy_exception is None:
        return
    # `on_error` needs the loop. For an error that a thread handles, quorate.sync calls it there.
    if running_loop() is not None and (transaction := transaction_of(connection)) is not None:
        transaction.on_error(connection, context.sqlalchemy_exception)


_LISTENERS: dict[str, Callable[..., None]] = {
    "begin": _on_begin,
    "commit": _on_commit,
    "rollback": _on_rollback,
    "set_connection_execution_options": _on_options,
    "before_cursor_execute": _on_statement,
    "handle_error": _on_error,
}
