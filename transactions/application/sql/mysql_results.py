"""Reads every result of a statement on MariaDB and MySQL, which report a later error in a result of its own.

Such errors come from stacked statements, from a procedure that has returned rows, and from the unread rows of a stream. The driver raises
them when the cursor is closed, where SQLAlchemy only logs them.

Invariant: an error on a declared database's engine is raised to the application, or prevents the commit. This includes ordinary
connections, because saga steps and the outbox rely on them.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import event
from sqlalchemy.engine import Connection, Dialect, Engine

from quorate.transactions.application.sql.cursors import BufferedCursor
from quorate.transactions.application.sql.open_transaction import transaction_of
from quorate.transactions.application.sql.statements import is_ordinary
from quorate.transactions.application.sql.visibility import check_independent

refusing_stacked: WeakSet[Dialect] = WeakSet()
"""The dialects of the engines that stand in for a driver without stacked statements, which Quorate's own statements need."""
NOT_PREPARABLE = 1295
"""The error for a statement such as EXECUTE, which the server reports after it has parsed the whole text."""
_PLAINLY_SINGLE = re.compile(
    r"""(?: [^'"`;$\[\#/-] | '[^']*' | "[^"]*" | `[^`]*` | /(?!\*) | -(?!-) | /\*[ ][\w ,.;]*\*/ | (?:--[ ]|\#)[^\n]* )*+[;\s]*""",
    re.VERBOSE,
)
"""Matches one statement in every SQL mode and character set, if the text is ASCII and has no backslash or null character."""


class _CheckedCursor:
    """A cursor that passes an error in its unread results to `on_error`."""

    def __init__(self, cursor: Any, on_error: Callable[[Exception], None]) -> None:
        self._cursor = cursor
        self._on_error = on_error

    def __getattr__(self, name: str) -> object:
        return getattr(self._cursor, name)

    def close(self) -> None:
        try:
            self._cursor.close()
        except Exception as error:
            self._on_error(error)


def _execute(method: str, cursor: Any, sql: str, *arguments: Any) -> bool:
    """Replaces the dialect's `method` for a statement that can have several results. Returns False if SQLAlchemy is to run it."""
    *parameters, context = arguments
    if context is None:
        return False
    transaction = transaction_of(context.root_connection)
    if transaction is not None and ";" in sql.rstrip("; \t\r\n") and context.dialect in refusing_stacked:
        values = parameters[0][:1] if method == "do_executemany" else parameters
        context.root_connection.connection.dbapi_connection.run_async(partial(_require_single, sql, values))
    is_stream = cursor.server_side if context.dialect.is_async else context.execution_options.get("stream_results")
    if not is_stream and (is_ordinary(sql) or (transaction is not None and transaction.recorder is not None)):  # AT refuses the others.
        return False
    if is_stream or not context.is_text:
        on_error = partial(_prevent_commit, context.root_connection) if transaction is None else transaction.on_unread_error
        context.cursor = _CheckedCursor(context.cursor, on_error)
        return False
    getattr(context.dialect, method)(cursor, sql, *arguments)
    context.cursor = BufferedCursor(cursor.fetchall() if cursor.description else (), cursor.description)
    context.cursor.rowcount, context.cursor.lastrowid = cursor.rowcount, cursor.lastrowid
    cursor.close()  # This reads the other results, so the statement itself raises their error.
    return True


def _prevent_commit(connection: Connection, error: Exception) -> None:
    if not connection.closed:
        connection.invalidate(error)
    raise error  # SQLAlchemy logs it.


async def _require_single(sql: str, parameters: list[Any], driver: Any) -> None:
    """Raises the server's syntax error for stacked statements. Only the server's parser is exact, and SQL injection exploits any gap."""
    async with driver.cursor() as cursor:
        text = cursor.mogrify(sql, *parameters)
        if text.isascii() and "\\" not in text and "\0" not in text and _PLAINLY_SINGLE.fullmatch(text):
            return
        try:
            await cursor.execute("PREPARE quorate_statement FROM %s", (text,))
        except Exception as error:
            if NOT_PREPARABLE not in error.args:
                raise
    check_independent(sql, "Quorate checks whether this text holds several statements", "pass the text with the semicolon as a parameter")


_LISTENERS = {name: partial(_execute, name) for name in ("do_execute", "do_executemany", "do_execute_no_params")}


def read_all_results(engine: Engine) -> None:
    """Installs the listeners that maintain the invariant. This function is idempotent."""
    if engine.dialect.name in ("mariadb", "mysql"):
        for name, listener in _LISTENERS.items():
            event.listen(engine, name, listener)
