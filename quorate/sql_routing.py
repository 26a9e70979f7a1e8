"""Keeps reads on the primary behind a proxy that sends them to replicas, and keeps cancel requests away from a pooler.

Sources: "Load Balancing" in the Pgpool-II manual, "Readwritesplit routing decisions" in the MaxScale manual, and PgBouncer's pull requests
846 and 927.

Invariant: behind a pooler, Quorate abandons a statement by closing its connection. The pooler then closes the server's connection, and
the server ends the statement, because its transaction has set `client_connection_check_interval`.

Relies on internals of psycopg: a cancelled call sends its cancel request through the public method `cancel_safe`. After a change: PgBouncer
gets cancel requests again. Tested by tests/full/primitives/backends/test_sql_proxies.py.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

lazy from sqlalchemy import event
lazy from sqlalchemy.engine import Connection, Engine, ExceptionContext

ON_PRIMARY = "/*NO LOAD BALANCE*/ "
"""The prefix that makes Pgpool-II send a PostgreSQL statement to the primary. Inside a transaction, the later statements follow it."""
MYSQL_ON_PRIMARY = "DO 0; "
"""The prefix that keeps a MariaDB or MySQL query on the primary. The connection must allow several statements in one message.

MaxScale sends such a message to the primary, and the usual rules of ProxySQL divert only a message that begins with SELECT.
"""
CLIENT_CHECK_INTERVAL_MS = 200
"""How often the server checks whether a running statement still has a client. An abandoned statement keeps its locks for this long."""
CLIENT_CHECK = f"SET LOCAL client_connection_check_interval = {CLIENT_CHECK_INTERVAL_MS}"
WITHOUT_CLIENT_CHECK = ("42704", "22023")
"""The SQLSTATEs with which a server rejects that setting: before PostgreSQL 14, and on Windows."""
CLAIMED = "quorate_claimed"
"""The name of the execution option that marks a connection whose transactions Quorate begins."""

_aborts: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
"""The drivers' connections that lead to a pooler. The value is False while the application needs cancel requests on one."""
_guards: WeakKeyDictionary[object, CancelGuard] = WeakKeyDictionary()


def read_from_primary(session: object) -> None:
    """Keeps the statements of a synchronous SQLAlchemy session on the primary, also in autocommit mode."""
    event.listen(session, "after_begin", _prefix_statements)


def _prefix_statements(session: object, transaction: object, connection: Connection) -> None:
    if connection.dialect.name == "postgresql":
        event.listen(connection, "before_cursor_execute", _with_prefix, retval=True)


def _with_prefix(connection: Connection, cursor: object, statement: str, parameters: object, *_: object) -> tuple[str, object]:
    pooled: Any = connection.connection
    if "/*+" in statement and not pooled.dbapi_connection.autocommit:
        # pg_hint_plan reads only the first comment, so an earlier statement of the transaction carries the prefix.
        with closing(pooled.cursor()) as earlier:
            earlier.execute(f"{ON_PRIMARY}SELECT 1")
        return statement, parameters
    return ON_PRIMARY + statement.removeprefix(ON_PRIMARY), parameters


def abort(driver: str, connection: Any) -> None:
    """Makes the current call on a connection of asyncpg or psycopg fail, without waiting for the server."""
    if driver == "asyncpg":
        connection.terminate()
        return
    with suppress(Exception), socket.socket(fileno=socket.dup(connection.fileno())) as copy:
        copy.shutdown(socket.SHUT_RDWR)


@contextmanager
def without_cancel_requests(driver: str, connection: Any) -> Iterator[None]:
    """Aborts a connection of asyncpg or psycopg if the block is cancelled, so that the driver sends no cancel request.

    PgBouncer 1.18 exits if a client gives up on such a request, as it must when the server is paused.
    """

    async def abort_instead(*, timeout: float = 0) -> None:
        abort(driver, connection)

    if driver != "asyncpg":
        earlier = vars(connection).get("cancel_safe")
        connection.cancel_safe = abort_instead
    try:
        yield
    except asyncio.CancelledError:
        abort(driver, connection)
        raise
    finally:
        if driver != "asyncpg":
            del connection.cancel_safe
            if earlier is not None:
                connection.cancel_safe = earlier


def client_check(connection: object) -> str:
    """Returns the SQL with which a transaction on a driver's connection must begin, so that closing the connection ends its statement."""
    return f"{CLIENT_CHECK}; " if connection in _aborts else ""


def abandon(connection: Any) -> None:
    """Keeps asyncpg from sending the cancel request that it has scheduled. Call it before an interrupted task awaits anything else."""
    if _aborts.get(connection) and hasattr(connection, "terminate"):
        connection.terminate()


class CancelGuard:
    """Makes the connections of an asynchronous PostgreSQL engine close instead of sending a cancel request to a pooler.

    The application's own statements keep their cancel requests where nothing else would end them: on an engine that it has created, and
    in autocommit mode. So do all statements if the server lacks the client check, or behind Pgpool-II, which does not notice a closed
    connection during a statement.
    """

    def __init__(self, engine: Engine, *, is_own: bool) -> None:
        self._driver = engine.dialect.driver
        self._is_own = is_own
        self.is_needed: bool | None = None
        """Whether the engine leads to a pooler, or None until the first connection has shown that."""
        _guards[engine.dialect] = self
        event.listen(engine, "connect", self._on_connect, insert=True)
        event.listen(engine, "begin", self._on_begin)
        event.listen(engine, "checkin", self._on_checkin)
        event.listen(engine, "invalidate", self._on_invalidate)
        event.listen(engine, "handle_error", self._on_error)

    @classmethod
    def of(cls, engine: Engine) -> CancelGuard:
        """Returns the engine's guard. An engine without one is the application's, and gets one."""
        return _guards.get(engine.dialect) or cls(engine, is_own=False)

    async def claim(self, connection: Connection) -> None:
        """Guards a connection that Quorate has checked out. Its transactions must begin with `client_check`."""
        if self.is_needed is not False:
            connection.execution_options(**{CLAIMED: True})
            await self._attach(connection.connection.driver_connection)

    def _on_connect(self, adapted: Any, record: object) -> None:
        if self.is_needed is not False:
            adapted.run_async(self._attach)

    async def _attach(self, connection: Any) -> None:
        if self.is_needed is None:
            with suppress(Exception):  # The next statement reports a lost connection, and the next connection is probed instead.
                self.is_needed = await self._probe(connection)
        if not self.is_needed or connection in _aborts:
            return
        _aborts[connection] = True
        if self._driver != "asyncpg":
            connection.cancel_safe = partial(_cancel_or_abort, ref(connection))

    async def _probe(self, connection: Any) -> bool:
        """Returns True if the connection has a fake process ID, which Pgpool-II does not report, and the server has the client check."""
        query = f"{ON_PRIMARY}SELECT set_config('client_connection_check_interval', '1000', true) WHERE pg_backend_pid() <> "
        with without_cancel_requests(self._driver, connection):
            try:
                if self._driver == "asyncpg":
                    return bool(await connection.execute(f"{query}{connection.get_server_pid()}") == "SELECT 1")
                is_pooled = bool((await connection.execute(f"{query}{connection.pgconn.backend_pid}", prepare=False)).rowcount)
            except Exception as error:
                if self._driver != "asyncpg":
                    await connection.rollback()
                if getattr(error, "sqlstate", None) in WITHOUT_CLIENT_CHECK:
                    return False
                raise
            await connection.rollback()
            return is_pooled

    def _on_begin(self, connection: Connection) -> None:
        if not self.is_needed or CLAIMED in connection.get_execution_options():
            return
        pooled: Any = connection.connection
        if pooled.driver_connection in _aborts:
            _aborts[pooled.driver_connection] = can_check = self._is_own and not pooled.dbapi_connection.autocommit
            if can_check:
                connection.exec_driver_sql(CLIENT_CHECK)

    def _on_checkin(self, adapted: Any, record: object) -> None:
        if self.is_needed and adapted is not None and adapted.driver_connection in _aborts:
            _aborts[adapted.driver_connection] = True

    def _on_invalidate(self, adapted: Any, record: object, error: object) -> None:
        abandon(adapted.driver_connection)

    def _on_error(self, context: ExceptionContext) -> None:
        """Covers the statements with which SQLAlchemy sets up an engine, after which it invalidates nothing."""
        connection = context.connection
        is_interrupted = isinstance(context.original_exception, asyncio.CancelledError | TimeoutError)
        if is_interrupted and connection is not None and not connection.closed and not connection.invalidated:
            adapted: Any = connection.connection.dbapi_connection
            abandon(adapted.driver_connection)


async def _cancel_or_abort(reference: ref[Any], *, timeout: float = 30.0) -> None:
    connection: Any = reference()
    if _aborts[connection]:
        abort("psycopg", connection)
    else:
        await type(connection).cancel_safe(connection, timeout=timeout)
