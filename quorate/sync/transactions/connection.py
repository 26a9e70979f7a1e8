"""Lets a thread use a SQLAlchemy `Connection` whose driver is asynchronous.

Invariant: the driver is used only on the loop. Every method that can reach the driver runs there, in the task of the thread's transaction,
together with the connection's event listeners. The ORM above the connection stays in the thread.
"""

import asyncio
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, TypeVar, cast

from sqlalchemy.engine import Connection, CursorResult
from sqlalchemy.util import greenlet_spawn

from quorate.errors import BadRequest
from quorate.sync.bridge.calls import shared_channel
from quorate.sync.bridge.runtime import Runtime, current_runtime
from quorate.sync.transactions.transaction import in_transaction, interrupted
from quorate.transactions.sql.open_transaction import transaction_of

T = TypeVar("T")

INHERITED = "this session was opened before fork() and belongs to the parent process; open another one"
WORK = (
    *("execute", "exec_driver_sql", "scalar", "execution_options", "get_isolation_level"),
    *("_begin_impl", "_commit_impl", "_savepoint_impl", "_release_savepoint_impl"),
)
"""The methods of `Connection` that are refused after the transaction's timeout. SQLAlchemy's transaction objects call the private ones."""
CLEANUP = ("close", "invalidate", "_rollback_impl", "_rollback_to_savepoint_impl")
"""The methods of `Connection` that still run after the timeout, because SQLAlchemy calls them while it handles an error."""


class ThreadConnection(Connection):
    """The connection of a transaction's session. `adopt` turns an open connection into an instance of this class."""

    _quorate_runtime: Runtime
    _quorate_timeout_s: float
    _quorate_in_use: asyncio.Lock

    @classmethod
    def adopt(cls, connection: Connection, timeout_s: float) -> "ThreadConnection":
        """Makes the connection usable from threads. No single call can then take longer than `timeout_s`."""
        connection.__class__ = cls
        vars(connection).update(_quorate_runtime=current_runtime(), _quorate_timeout_s=timeout_s, _quorate_in_use=asyncio.Lock())
        return cast(ThreadConnection, connection)

    async def _time_out(self) -> None:
        """Releases the database locks. A running statement ends first, because the driver needs the connection to cancel it."""
        async with self._quorate_in_use:
            if (transaction := transaction_of(self)) is not None:
                await transaction.time_out()

    def _on_loop(self, call: Callable[[], T], *, is_cleanup: bool = False) -> T:
        runtime = self._quorate_runtime
        if runtime.is_inherited:
            raise BadRequest(INHERITED)
        if asyncio._get_running_loop() is runtime.loop:
            return call()

        async def work() -> T:
            async with asyncio.timeout(self._quorate_timeout_s), self._quorate_in_use:
                result: T = await greenlet_spawn(call)
                if isinstance(result, CursorResult) and result.cursor is not None:
                    await self._hand_over(result)
            return result

        return shared_channel().run_even_if_cancelled(work, cancelled=interrupted) if is_cleanup else in_transaction(work)

    async def _hand_over(self, result: CursorResult[Any]) -> None:
        """Ensures that the thread can read and close the result."""
        if getattr(result.context, "_is_server_side", False):
            result.cursor = _StreamingCursor(self, result.cursor)  # type: ignore[assignment]
        elif (close := getattr(result.cursor, "_async_soft_close", None)) is not None:  # SQLAlchemy has this method since 2.0.44.
            await close()  # The rows are already buffered, and remain readable.

    def _handle_dbapi_exception(self, error: BaseException, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        """Handles an error on the loop, even if it occurred while a thread was fetching rows. Error listeners can use the driver."""
        handle = partial(super()._handle_dbapi_exception, error, *args, **kwargs)

        def raise_and_handle() -> None:
            try:
                raise error
            except BaseException:  # SQLAlchemy reads the error from `sys.exc_info`.
                handle()

        return handle() if asyncio._get_running_loop() is not None else self._on_loop(raise_and_handle, is_cleanup=True)


def _bridged(name: str, *, is_cleanup: bool) -> Callable[..., object]:
    @wraps(getattr(Connection, name))
    def method(self: ThreadConnection, /, *args: object, **kwargs: object) -> object:
        # The method is looked up on each call, because tracing libraries replace it.
        return self._on_loop(partial(getattr(Connection, name), self, *args, **kwargs), is_cleanup=is_cleanup)

    return method


for _name in (*WORK, *CLEANUP):
    setattr(ThreadConnection, _name, _bridged(_name, is_cleanup=_name in CLEANUP))


class _StreamingCursor:
    """A server-side cursor, which fetches its rows on the loop."""

    def __init__(self, connection: ThreadConnection, cursor: Any) -> None:
        self._connection = connection
        self._cursor = cursor

    def __getattr__(self, name: str) -> object:
        value = getattr(self._cursor, name)
        if not callable(value):
            return value
        return lambda *args, **kwargs: self._connection._on_loop(partial(value, *args, **kwargs), is_cleanup=name == "close")
