"""Lets a thread use a SQLAlchemy `Connection` whose driver is asynchronous.

Invariant: the driver is used only on the loop. The public methods of the connection and of its transactions run there, in the task of the
thread's transaction, together with their event listeners. The ORM and the results stay in the thread, and a result reaches the driver only
through DBAPI objects that pass its calls to the loop. Any other path to the driver raises SQLAlchemy's MissingGreenlet.

The exception is psycopg outside AT mode, whose statements and their listeners run in the thread. See direct.py.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import closing
from functools import partial, partialmethod, wraps
from typing import Any, cast
from weakref import ref

from sqlalchemy.engine import Connection, CursorResult, Engine, NestedTransaction, RootTransaction
from sqlalchemy.exc import SQLAlchemyError, StatementError
from sqlalchemy.pool import PoolProxiedConnection

from quorate.errors import BadRequest
from quorate.interruptions import is_interruption
from quorate.loops import running_loop
from quorate.sync.bridge.calls import clean_up, shared_channel
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.bridge.threads import SystemThreads
from quorate.sync.transactions.direct import DirectCursor
from quorate.sync.transactions.transaction import in_transaction, interrupted
from quorate.transactions.application.sql.cursors import BufferedCursor
from quorate.transactions.application.sql.open_transaction import OpenTransaction, SessionStage, transaction_of
from quorate.transactions.application.sql.sqlalchemy_internals import greenlet_spawn, replace_cursor

INHERITED = "this session was opened before fork() and belongs to the parent process; open another one"
CLEANUP = ("close", "invalidate", "rollback")
"""The methods that still run after the transaction's timeout, because SQLAlchemy calls them while it handles an error."""
STATEMENTS = ("execute", "exec_driver_sql", "scalar")


class _Bridge:
    """Runs the calls of one connection on the loop, one at a time. No single call can take longer than `timeout_s`."""

    def __init__(self, connection: Connection, driver: str, timeout_s: float) -> None:
        self.in_use = asyncio.Lock()
        self.connection = ref(connection)
        self._runtime = current_runtime()
        self._timeout_s = timeout_s
        self.can_be_direct = driver == "psycopg" and type(self._runtime.threads) is SystemThreads  # gevent must not be blocked.
        self._threads: dict[str, int] = {}

    def _is_first_thread(self) -> bool:
        return self._threads.setdefault("first", threading.get_ident()) == threading.get_ident()

    def is_direct(self, transaction: OpenTransaction | None) -> bool:
        """Returns True if the calling thread may run a statement itself. Otherwise, the loop runs or refuses it."""
        if not self.can_be_direct or running_loop() is not None or self._runtime.is_inherited or self._runtime.is_exiting:
            return False
        if transaction is None or transaction.stage is not SessionStage.OPEN or transaction.recorder is not None:
            return False
        return transaction.user.is_lent and self._is_first_thread() and not self.in_use.locked() and not shared_channel().is_cancelled

    async def recall(self) -> None:
        """Makes the loop the only user of the driver."""
        if (connection := self.connection()) is not None and (transaction := transaction_of(connection)) is not None:
            await transaction.user.recall()

    def run[T](self, call: Callable[[], T], *, is_cleanup: bool = False) -> T:
        if self._runtime.is_inherited:
            raise BadRequest(INHERITED)
        if running_loop() is self._runtime.loop:
            return call()
        work = partial(self._work, call, is_shared=not self._is_first_thread())
        return shared_channel().run_even_if_cancelled(work, cancelled=interrupted) if is_cleanup else in_transaction(work)

    def run_statement[T](self, transaction: OpenTransaction, call: Callable[[], T]) -> T:
        """Runs a statement whose listeners have run in the thread. The transaction may have ended since."""

        def checked() -> T:
            transaction.check()
            transaction.user.on_statement()
            return call()

        return self.run(checked)

    def clean_up(self, call: Callable[[], object]) -> None:
        """Works like `run` after an interruption, so it waits only briefly and raises nothing."""
        clean_up(self._runtime, partial(self._work, call, is_shared=False), shared_channel())

    async def _work[T](self, call: Callable[[], T], *, is_shared: bool) -> T:
        async with asyncio.timeout(self._timeout_s):
            if is_shared:
                await self.recall()
            async with self.in_use:
                return await greenlet_spawn(self._for_thread, call)

    def _for_thread[T](self, call: Callable[[], T]) -> T:
        """Makes the call, and ensures that the thread can read and close its result."""
        result = call()
        if isinstance(result, CursorResult):
            is_stream = result.context.execution_options.get("stream_results")
            replace_cursor(result, partial(_StreamingCursor, self, result.context.root_connection) if is_stream else _buffered)
        return result


def _buffered(cursor: Any) -> BufferedCursor:
    with closing(cursor):
        return BufferedCursor(cursor.fetchall(), cursor.description)


class _DbapiProxy:
    """A pooled connection or a cursor that SQLAlchemy can clean up in a thread, as it does after an error in the middle of a stream."""

    def __init__(self, bridge: _Bridge, target: Any) -> None:
        self._bridge = bridge
        self._target = target

    def __getattr__(self, name: str) -> object:
        value = getattr(self._target, name)
        if name not in CLEANUP:
            return value
        return lambda *args, **kwargs: self._bridge.run(partial(value, *args, **kwargs), is_cleanup=True)


class _PooledProxy(_DbapiProxy):
    def cursor(self, *args: object, **kwargs: object) -> object:
        bridge, connection = self._bridge, self._bridge.connection()
        transaction = transaction_of(connection) if bridge.can_be_direct and running_loop() is None and connection is not None else None
        if connection is None or transaction is None or transaction.recorder is not None:
            return self._target.cursor(*args, **kwargs)
        if args or kwargs:
            return _StreamingCursor(bridge, connection, bridge.run_statement(transaction, partial(self._target.cursor, *args, **kwargs)))
        return DirectCursor(bridge, connection, transaction)


class _StreamingCursor(_DbapiProxy):
    """A server-side cursor, which fetches its rows on the loop."""

    def __init__(self, bridge: _Bridge, connection: Connection, cursor: Any) -> None:
        super().__init__(bridge, cursor)
        self._connection = connection

    def execute(self, *args: object) -> None:
        transaction = transaction_of(self._connection)
        assert transaction is not None, "the statement's listeners have found the transaction"
        self._bridge.run_statement(transaction, partial(self._target.execute, *args))

    def _fetch(self, name: str, *args: object) -> object:
        connection = self._connection

        def fetch() -> object:
            try:
                return getattr(self._target, name)(*args)
            except Exception as error:
                if (transaction := transaction_of(connection)) is not None:
                    transaction.on_error(connection, error)
                if connection.dialect.driver == "asyncpg":  # SQLAlchemy converts its errors to DBAPI errors, except in a stream.
                    converted: Any = connection.dialect.loaded_dbapi.Error(str(error))
                    converted.orig = error
                    converted.sqlstate = converted.pgcode = getattr(error, "sqlstate", None)  # Only the server's errors have a code.
                    raise converted from error
                raise

        return self._bridge.run(fetch)

    fetchone = partialmethod(_fetch, "fetchone")
    fetchmany = partialmethod(_fetch, "fetchmany")
    fetchall = partialmethod(_fetch, "fetchall")


def _on_loop[T](*names: str) -> Callable[[type[T]], type[T]]:
    """Returns a class decorator that overrides public methods of a connection or a transaction, so that they can reach the driver."""

    def override(base: type, name: str) -> Callable[..., object]:
        @wraps(getattr(base, name))
        def method(self: Any, /, *args: object, **kwargs: object) -> object:
            connection = self if base is Connection else self.connection
            # The method is looked up on each call, because tracing libraries replace it.
            call = partial(getattr(base, name), self, *args, **kwargs)
            return self._run_statement(call) if name in STATEMENTS else connection._bridge.run(call, is_cleanup=name in CLEANUP)

        return method

    def decorate(cls: type[T]) -> type[T]:
        for name in names:
            setattr(cls, name, override(cls.__bases__[0], name))
        return cls

    return decorate


@_on_loop("commit", "rollback", "close")
class _RootTransaction(RootTransaction):
    """The transaction of a `ThreadConnection`."""


@_on_loop("commit", "rollback", "close")
class _NestedTransaction(NestedTransaction):
    """A savepoint of a `ThreadConnection`."""


@_on_loop(*STATEMENTS, "execution_options", "get_isolation_level", "close", "invalidate", "detach")
@_on_loop("begin_twophase", "recover_twophase", "commit_prepared", "rollback_prepared")
class ThreadConnection(Connection):
    """The connection of a transaction's session. It is opened on the loop, and any thread can then use it."""

    def __init__(self, engine: Engine, timeout_s: float) -> None:
        self._bridge = _Bridge(self, engine.dialect.driver, timeout_s)
        super().__init__(engine, cast(PoolProxiedConnection, _PooledProxy(self._bridge, engine.raw_connection())))

    def _run_statement[T](self, call: Callable[[], T]) -> T:
        transaction = transaction_of(self)
        if transaction is None or self.invalidated or not self._bridge.is_direct(transaction):
            return self._bridge.run(call)
        try:
            return call()
        except SQLAlchemyError as error:
            if isinstance(error, StatementError) and error.orig is not None and is_interruption(error.orig):
                raise error.orig from None  # SQLAlchemy takes a time limit for the error of a type decorator.
            self._bridge.run(partial(transaction.on_error, self, error))  # After the transaction's timeout, this raises RolledBack.
            raise

    def begin(self) -> RootTransaction:
        if self.get_transaction() is not None:
            return super().begin()  # This raises SQLAlchemy's usual error.
        return self._bridge.run(partial(_RootTransaction, self))

    def begin_nested(self) -> NestedTransaction:
        if self.get_transaction() is None:
            self.begin()
        return self._bridge.run(partial(_NestedTransaction, self))

    async def _time_out(self) -> None:
        """Releases the database locks. A running statement ends first, because the driver needs the connection to cancel it."""
        await self._bridge.recall()
        async with self._bridge.in_use:
            if (transaction := transaction_of(self)) is not None:
                await transaction.time_out()
