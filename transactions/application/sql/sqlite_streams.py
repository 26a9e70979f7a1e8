"""Ends the unfinished streams of a SQLite transaction, such as the results of `session.stream()` and `yield_per`.

SQLite keeps a statement's lock until its cursor is exhausted or closed, even after a COMMIT and after the connection has been closed.

Invariant: a transaction's connection has no open cursor when it returns to its pool or is discarded. A stream that has lost rows in this
way raises an error instead of ending early.
"""

import asyncio
import sqlite3
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.pool import ConnectionPoolEntry, PoolResetState

from quorate.errors import own_refusal
from quorate.transactions.application.sql.cursors import BufferedCursor
from quorate.transactions.application.sql.open_transaction import transaction_of

BUFFERED_ROWS_MAX = 100_000
"""The number of unread rows that remain readable after the transaction. It limits the memory that an abandoned stream costs."""
BUFFERING_S_MAX = 2.0
"""The time after which a slow query is interrupted and its unread rows are discarded, so that it does not delay the end of its block. The
limit is a tenth of the transaction's timeout if that is shorter.
"""
STREAMS = "quorate_streams"
"""The key under which a connection's `info` stores its open streams."""


class _Stream:
    """A server-side cursor that can outlive its transaction."""

    def __init__(self, cursor: Any, open_streams: WeakSet[_Stream], timeout_s: float) -> None:
        self.buffering_s = min(BUFFERING_S_MAX, timeout_s / 10)
        self._cursor = self._driver_cursor = cursor
        self._open_streams = open_streams
        open_streams.add(self)

    def __getattr__(self, name: str) -> object:
        return getattr(self._cursor, name)

    def close(self) -> None:
        self._cursor.close()
        self._open_streams.discard(self)

    def end(self, *, keeps_rows: bool) -> None:
        """Closes the driver's cursor. With `keeps_rows`, the unread rows are first moved to memory."""
        cursor = self._driver_cursor
        lost = own_refusal("the remaining rows of this stream were discarded when its transaction ended; read them inside the transaction")
        buffer = self._cursor = BufferedCursor(description=cursor.description, error=lost)
        try:
            if keeps_rows:
                buffer.rows.extend(cursor.fetchmany(BUFFERED_ROWS_MAX + 1))
                buffer.error = lost if len(buffer.rows) > BUFFERED_ROWS_MAX else None
        except sqlite3.Error as error:
            buffer.error = lost if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_INTERRUPT else error
        # After a cancellation, the pool invalidates the connection, which calls this method again.
        with suppress(ValueError, sqlite3.ProgrammingError):  # The driver's connection is already closed.
            cursor.close()
        self._open_streams.discard(self)


def end_streams_with_transactions(engine: Engine) -> None:
    """Installs the listeners that maintain the invariant. This function is idempotent."""
    event.listen(engine, "after_cursor_execute", _on_executed)
    event.listen(engine, "reset", _on_reset)
    event.listen(engine, "invalidate", _on_invalidate)


def _on_executed(connection: Connection, cursor: object, sql: str, parameters: object, context: Any, many: bool) -> None:
    is_stream = context is not None and context.execution_options.get("stream_results")
    if is_stream and not isinstance(context.cursor, _Stream | BufferedCursor) and (transaction := transaction_of(connection)):
        context.cursor = _Stream(context.cursor, connection.info.setdefault(STREAMS, WeakSet()), transaction.timeout)


def _on_reset(connection: object, entry: ConnectionPoolEntry | None, state: PoolResetState) -> None:
    if entry is not None and state.asyncio_safe:
        _end_streams(entry, keeps_rows=True)


def _on_invalidate(connection: object, entry: ConnectionPoolEntry, error: object) -> None:
    _end_streams(entry, keeps_rows=False)


def _end_streams(entry: ConnectionPoolEntry, *, keeps_rows: bool) -> None:
    if not (streams := list(entry.info.get(STREAMS, ()))):
        return
    interrupting = asyncio.create_task(_interrupt(entry.driver_connection, streams[0].buffering_s if keeps_rows else 0))
    try:
        for stream in streams:
            stream.end(keeps_rows=keeps_rows)
    finally:
        interrupting.cancel()


async def _interrupt(driver_connection: Any, delay_s: float) -> None:
    await asyncio.sleep(delay_s)
    await driver_connection.interrupt()
