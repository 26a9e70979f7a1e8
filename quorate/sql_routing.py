"""Keeps reads on the primary behind a proxy that sends them to replicas, and keeps cancel requests away from a pooler.

Sources: "Load Balancing" in the Pgpool-II manual, "Readwritesplit routing decisions" in the MaxScale manual, and PgBouncer's pull requests
846 and 927.

Relies on internals of psycopg: a cancelled call sends its cancel request through the public method `cancel_safe`. After a change: PgBouncer
gets cancel requests again. Tested by tests/full/primitives/backends/test_sql_proxies.py.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

ON_PRIMARY = "/*NO LOAD BALANCE*/ "
"""The prefix that makes Pgpool-II send a PostgreSQL statement to the primary. Inside a transaction, the later statements follow it."""
MYSQL_ON_PRIMARY = "DO 0; "
"""The prefix that keeps a MariaDB or MySQL query on the primary. The connection must allow several statements in one message.

MaxScale sends such a message to the primary, and the usual rules of ProxySQL divert only a message that begins with SELECT.
"""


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
        connection.cancel_safe = abort_instead
    try:
        yield
    except asyncio.CancelledError:
        abort(driver, connection)
        raise
    finally:
        if driver != "asyncpg":
            del connection.cancel_safe
