"""Lets a thread use a SQLAlchemy `Connection` whose driver is asynchronous.

Invariant: the driver is used only on the loop. The public methods of the connection and of its transactions run there, in the task of the
thread's transaction, together with their event listeners. The ORM and the results stay in the thread, and a result reaches the driver only
through DBAPI objects that pass its calls to the loop. Any other path to the driver raises SQLAlchemy's MissingGreenlet.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial, partialmethod, wraps
from typing import Any, cast

from sqlalchemy.engine import Connection, CursorResult, Engine, NestedTransaction, RootTransaction
from sqlalchemy.pool import PoolProxiedConnection

from quorate.errors import BadRequest
from quorate.loops import running_loop
from quorate.sync.bridge.calls import shared_channel
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions.transaction import in_transaction, interrupted
from quorate.transactions.application.sql.cursors import BufferedCursor
from quorate.transactions.application.sql.open_transaction import transaction_of
from quorate.transactions.application.sql.sqlalchemy_internals import greenlet_spawn, replace_cursor

INHERITED = "this session was opened before fork() and belongs to the parent process; open another one"
CLEANUP = ("close", "invalidate", "rollback")
"""The methods that still run after the transaction's timeout, because SQLAlchemy calls them while it handles an error."""


class _Bridge:
    """Runs the calls of one connection on the loop, one at a time. No single call can take longer than `timeout_s`."""

    def __init__(self, timeout_s: float) -> None:
        self.in_use = asyncio.Lock()
        self._runtime = current_runtime()
        self._timeout_s = timeout_s

    def run[T](self, call: Callable[[], T], *, is_cleanup: bool = False) -> T:
        if self._runtime.is_inherited:
            raise BadRequest(INHERITED)
        if running_loop() is self._runtime.loop:
            return call()

        async def work() -> T:
            async with asyncio.timeout(self._timeout_s), self.in_use:
                return await greenlet_spawn(self._for_thread, call)

        return shared_channel().run_even_if_cancelled(work, cancelled=interrupted) if is_cleanup else in_transaction(work)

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


class _StreamingCursor(_DbapiProxy):
    """A server-side cursor, which fetches its rows on the loop."""

    def __init__(self, bridge: _Bridge, connection: Connection, cursor: Any) -> None:
        super().__init__(bridge, cursor)
        self._connection = connection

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
    """Returns a class decorator that overrides public methods of a connection or a transaction, so that they run on the loop."""

    def override(base: type, name: str) -> Callable[..., object]:
        @wraps(getattr(base, name))
        def method(self: Any, /, *args: object, **kwargs: object) -> object:
            connection = self if base is Connection else self.connection
            # The method is looked up on each call, because tracing libraries replace it.
            return connection._bridge.run(partial(getattr(base, name), self, *args, **kwargs), is_cleanup=name in CLEANUP)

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


@_on_loop("execute", "exec_driver_sql", "scalar", "execution_options", "get_isolation_level", "close", "invalidate", "detach")
@_on_loop("begin_twophase", "recover_twophase", "commit_prepared", "rollback_prepared")
class ThreadConnection(Connection):
    """The connection of a transaction's session. It is opened on the loop, and any thread can then use it."""

    def __init__(self, engine: Engine, timeout_s: float) -> None:
        self._bridge = _Bridge(timeout_s)
        super().__init__(engine, cast(PoolProxiedConnection, _DbapiProxy(self._bridge, engine.raw_connection())))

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
        async with self._bridge.in_use:
            if (transaction := transaction_of(self)) is not None:
                await transaction.time_out()
