"""Wakes the relays of other processes with PostgreSQL's LISTEN and NOTIFY.

NOTIFY is sent after the commit, on a separate connection. One notification covers all messages since the previous one. NOTIFY is kept out
of the application's transaction for two reasons: a transaction that contains it cannot be prepared, and the commits of such transactions
block each other. If a notification is lost, the relay finds the messages by polling a second later.

A connection pooler in transaction mode accepts LISTEN, but delivers the notifications to other clients or drops them. Behind a pooler, the
relay therefore polls for new messages instead.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Protocol, cast

from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import QuorateError
from quorate.sql_engines import is_behind_pooler
from quorate.sql_routing import without_cancel_requests
from quorate.transactions.application.outbox.tables import OUTBOX
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.open_transaction import discard

CHANNEL = "quorate_outbox"
RECONNECT_DELAY_S = 5.0
"""The delay before reconnecting after a connection is lost."""
POLL_INTERVAL_S = 0.1
"""The polling interval behind a connection pooler. Each poll reads one index entry."""


class _Asyncpg(Protocol):
    def add_listener(self, channel: str, callback: Callable[..., None]) -> Awaitable[None]: ...

    def add_termination_listener(self, callback: Callable[..., None]) -> None: ...


class _Psycopg(Protocol):
    def notifies(self) -> AsyncIterator[object]: ...


async def notify(connections: Connections, has_sent: asyncio.Event) -> None:
    """Sends a notification whenever `has_sent` is set. Runs until it is cancelled."""
    while True:
        await has_sent.wait()
        has_sent.clear()
        with suppress(QuorateError):
            async with connections.control() as connection:
                await connection.exec_driver_sql(f"NOTIFY {CHANNEL}")


async def listen(connections: Connections, wake: Callable[[], None]) -> None:
    """Calls `wake` for each notification. Runs until it is cancelled, on its own connection, because the pool might have only one."""
    while True:
        with suppress(Exception):  # Drivers raise many different errors for a lost connection.
            async with AsyncExitStack() as cleanup:
                connection = await connections.connect_outside_pool(cleanup)
                cleanup.push_async_callback(discard, connection)
                await connection.execution_options(**connections.dialect.control_options)
                await _listen(connections.engine.dialect.driver, connection, wake)
        await asyncio.sleep(RECONNECT_DELAY_S)


async def _listen(driver: str, connection: AsyncConnection, wake: Callable[[], None]) -> None:
    """Listens or polls until the connection is lost."""
    raw = (await connection.get_raw_connection()).driver_connection
    with without_cancel_requests(driver, raw):
        is_pooled = await is_behind_pooler(driver, raw)
    if is_pooled:
        await _poll(connection, wake)
    elif driver == "asyncpg":
        is_lost = asyncio.Event()
        cast(_Asyncpg, raw).add_termination_listener(lambda *_: is_lost.set())
        await cast(_Asyncpg, raw).add_listener(CHANNEL, lambda *_: wake())
        wake()  # Messages may have been sent before the listener was added.
        await is_lost.wait()
    else:
        await connection.exec_driver_sql(f"LISTEN {CHANNEL}")
        wake()
        async for _ in cast(_Psycopg, raw).notifies():
            wake()


async def _poll(connection: AsyncConnection, wake: Callable[[], None]) -> None:
    """Polls the outbox and calls `wake` whenever its highest sequence number changes. Runs until the connection is lost."""
    known = None
    while True:
        newest = await connection.scalar(select(func.max(OUTBOX.c.seq)))
        if newest != known:
            known = newest
            wake()
        await asyncio.sleep(POLL_INTERVAL_S)
