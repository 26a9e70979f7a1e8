"""The undocumented members of psycopg that Quorate uses. A release that removes one causes an AttributeError or an ImportError.

Relies on internals of psycopg: the name of `waiting.wait`, to warn that the driver blocks gevent. That function, and a connection's `wait`
and `lock`, let a thread run a statement without an event loop. After a change: `AttributeError` or `RuntimeError`. Tested by
tests/integration/transactions/sql/test_library_internals.py and tests/integration/sync/transactions/test_direct_statements.py.
"""

import asyncio
from collections.abc import Generator
from math import inf
from typing import Any

lazy from psycopg import waiting
lazy from psycopg.pq import TransactionStatus

from quorate.clock import monotonic

CHECK_INTERVAL_S = 0.01
"""The interval at which a blocked statement returns to the interpreter. Only then does it read the clock and run signal handlers."""

type _Steps = Generator[Any, Any, Any]
"""The protocol of one statement. It yields the socket events that it needs, and receives those that have occurred."""


def waits_in_c() -> bool:
    """Returns True if psycopg waits for the server in C code, which gevent cannot patch. psycopg decides that when it is imported."""
    return bool(waiting.wait.__name__ == "wait_c")  # type: ignore[attr-defined]


async def execute_blocking(cursor: Any, sql: str, parameters: object, *, wait_s: float) -> None:
    """Executes a statement on an asynchronous cursor, but blocks for the response, so that the coroutine needs no event loop.

    If the response takes longer than `wait_s`, the coroutine is suspended once, and an event loop must run the rest of it.
    """
    connection = cursor.connection

    async def wait(steps: _Steps) -> None:
        if needed := waiting.wait(_until(steps, None, monotonic() + wait_s), connection.pgconn.socket, interval=CHECK_INTERVAL_S):
            await asyncio.sleep(0)
            await type(connection).wait(connection, _until(steps, needed, inf))

    connection.wait = wait
    try:
        await cursor.execute(sql, parameters)
    finally:
        del connection.wait


def _until(steps: _Steps, needed: object, until: float) -> _Steps:
    """Continues a statement that needs the given events. Returns None at its end, or the events that it needs at the time `until`."""
    try:
        needed = needed or next(steps)
        while monotonic() < until:
            needed = steps.send((yield needed))
    except StopIteration:
        return None
    return needed


def is_mid_statement(connection: Any) -> bool:
    """Returns True if an asynchronous connection has begun a statement and has not finished it."""
    return bool(connection.pgconn.transaction_status == TransactionStatus.ACTIVE or connection.lock.locked() or "wait" in vars(connection))
