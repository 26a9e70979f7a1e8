"""Runs the statements of a psycopg connection in the application's thread, which saves two thread switches for each of them.

The connection is the asynchronous one that the loop begins and commits. A statement is a coroutine that the thread starts itself. If the
response is slow, the thread's task runs the rest, so timeouts, interruptions and cancel requests work as for any other call.

Invariants:

- The thread and the loop never use the driver at the same time. See `ConnectionUser`.
- A statement that is left unfinished is cancelled, and its connection is closed.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, Self

from sqlalchemy.engine import Connection

from quorate.transactions.application.sql.cursors import BufferedCursor
from quorate.transactions.application.sql.open_transaction import RESPONSE_TIMEOUT_S, OpenTransaction
from quorate.transactions.application.sql.psycopg_internals import execute_blocking, is_mid_statement
from quorate.transactions.application.sql.sqlalchemy_internals import await_only

DIRECT_WAIT_S = 0.02
"""How long a thread waits for a response itself. It notices no timeout meanwhile, and a thread switch adds little to a slower statement."""


class Bridge(Protocol):
    """What a cursor needs from the bridge of its connection. connection.py implements and documents it."""

    def is_direct(self, transaction: OpenTransaction | None) -> bool: ...
    def run_statement[T](self, transaction: OpenTransaction, call: Callable[[], T]) -> T: ...
    def clean_up(self, call: Callable[[], object]) -> None: ...


class DirectCursor(BufferedCursor):
    """The DBAPI cursor that SQLAlchemy gets in a thread."""

    def __init__(self, bridge: Bridge, connection: Connection, transaction: OpenTransaction) -> None:
        super().__init__()
        self._bridge = bridge
        self._connection = connection
        self._transaction = transaction
        self._driver: Any = transaction.driver[1]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return iter(self.fetchone, None)

    def close(self) -> None:
        super().close()
        self.rowcount = -1  # As psycopg does. SQLAlchemy can read it later.

    def execute(self, sql: str, parameters: object = None) -> None:
        user = self._transaction.user
        if self._bridge.is_direct(self._transaction):
            try:
                user.is_in_thread = True
                if user.is_lent:
                    self._start(self._collect(lambda cursor: execute_blocking(cursor, sql, parameters, wait_s=DIRECT_WAIT_S)))
                    return
            finally:
                user.is_in_thread = False
        self._run_on_loop(lambda: self._collect(lambda cursor: cursor.execute(sql, parameters)))

    def executemany(self, sql: str, rows: object) -> None:
        self._run_on_loop(lambda: self._collect(lambda cursor: cursor.executemany(sql, rows)))

    async def _collect(self, execute: Callable[[Any], Coroutine[Any, Any, object]]) -> None:
        async with self._driver.cursor() as cursor:
            await execute(cursor)
            self.description, self.rowcount = cursor.description, cursor.rowcount
            self.rows = deque(() if self.description is None else await cursor.fetchall())

    def _start(self, statement: Coroutine[Any, Any, None]) -> None:
        user = self._transaction.user

        def take_over() -> _Started:
            user.is_in_thread = False  # `run_statement` has made the task the connection's user.
            return _Started(statement)

        try:
            try:
                statement.send(None)
            except StopIteration:
                return
            self._run_on_loop(take_over)
        except BaseException:
            if user.is_in_thread and is_mid_statement(self._driver):
                self._bridge.clean_up(partial(self._abort, statement))
            raise

    def _run_on_loop(self, statement: Callable[[], Any]) -> None:
        def run() -> None:
            try:
                await_only(statement())
            except asyncio.CancelledError:
                self._connection.invalidate()  # As SQLAlchemy does if it sees the cancellation.
                raise

        self._bridge.run_statement(self._transaction, run)

    def _abort(self, statement: Coroutine[Any, Any, None]) -> None:
        """Ends a statement that no task has taken over. Without a cancel request, it would keep its locks while it waits for another."""
        statement.close()
        try:
            with suppress(Exception):
                await_only(self._driver.cancel_safe(timeout=RESPONSE_TIMEOUT_S))
        finally:
            self._connection.invalidate()


class _Started:
    """The rest of a coroutine. `await` refuses one that has been started elsewhere."""

    def __init__(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Any:
        return self._coroutine.__await__()
