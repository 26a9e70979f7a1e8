"""Behind PgBouncer, an abandoned statement causes no cancel request, and still ends and releases its locks."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from quorate.sql_engines import WITHOUT_PREPARED_STATEMENTS
from quorate.transactions import Outbox, OutboxMessage, RolledBack
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.databases import PostgreSQL, Server, running
from tests.support.pgbouncer import pgbouncer, pgbouncer_for
from tests.support.relay import Relay, relay
from tests.support.transactions.outbox.backlog import send
from tests.support.transactions.sql.ledger import WAYS, Ledger, new_ledger, spend
from tests.support.waiting import until

__all__ = ["pgbouncer"]

CANCEL_REQUEST = (80877102).to_bytes(4)
"""The code with which a cancel request begins, after its length."""
SLEEP = "SELECT pg_sleep(3600)"
each_source = pytest.mark.parametrize("source", ["url", "engine"], indirect=True)


@pytest.fixture(params=["asyncpg", "psycopg"])
async def ledger(request: pytest.FixtureRequest, postgresql: Server, tmp_path: Path) -> AsyncIterator[Ledger]:
    async with new_ledger(postgresql, tmp_path, request.param) as made:
        yield made


@pytest.fixture
async def tap(pgbouncer: Server) -> AsyncIterator[Relay]:
    async with relay(pgbouncer.port) as made:
        made.requests = []
        yield made


@pytest.fixture
async def source(request: pytest.FixtureRequest, ledger: Ledger, tap: Relay) -> AsyncIterator[str | AsyncEngine]:
    """What the application passes. Its engine already has a connection."""
    url = make_url(ledger.url).set(port=tap.port)
    if request.param == "url":
        yield url.render_as_string(hide_password=False)
        return
    engine = create_async_engine(url, connect_args=dict(WITHOUT_PREPARED_STATEMENTS[url.get_driver_name()]))
    await (await engine.connect()).close()
    yield engine
    await engine.dispose()


def cancel_requests(tap: Relay) -> int:
    return sum(each[4:8] == CANCEL_REQUEST for each in tap.requests)


async def sleep_with_a_lock(session: AsyncSession) -> None:
    await spend(session)
    await session.execute(text(SLEEP))


async def until_sleeping(ledger: Ledger, count: int) -> None:
    async def is_reached() -> bool:
        return count == await ledger.scalar(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
        )

    await until(is_reached)


async def abandon(ledger: Ledger, work) -> None:
    """Cancels the work during its statement, and waits until the statement has ended and the row is free."""
    task = asyncio.create_task(work)
    await until_sleeping(ledger, 1)
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    await until_sleeping(ledger, 0)
    await ledger.execute("UPDATE account SET balance = balance")


@each_source
@pytest.mark.parametrize("way", WAYS)
async def test_a_cancelled_transaction_releases_its_locks(ledger: Ledger, tap: Relay, source, way: str) -> None:
    async with ledger.application(way, source) as application:
        await abandon(ledger, application.commit(sleep_with_a_lock, timeout=3600))
        await application.commit(spend)

    assert (0, 90) == (cancel_requests(tap), await ledger.balance())


@each_source
async def test_a_transaction_that_times_out_releases_its_locks(ledger: Ledger, tap: Relay, source) -> None:
    async with ledger.application("xa", source) as application:
        with pytest.raises(RolledBack):
            await application.commit(sleep_with_a_lock, timeout=1)
        await until_sleeping(ledger, 0)

    assert 0 == cancel_requests(tap)


@each_source
@pytest.mark.parametrize("path", ["statement", "send"])
async def test_a_statement_of_quorate_ends(ledger: Ledger, tap: Relay, source, path: str) -> None:
    async def work() -> None:
        async with connections.control() as connection:
            if path == "statement":
                await connection.exec_driver_sql(SLEEP)
            sender = await connections.dialect.sender_of(connection)
            await connections.dialect.begin(sender, None, isolation=None, timeout=3600)
            await sender(SLEEP)

    connections = Connections("bank", source)
    await abandon(ledger, work())
    await connections.close()

    assert 0 == cancel_requests(tap)


@pytest.mark.parametrize(
    ("source", "isolation", "sends_request"),
    [("url", "READ COMMITTED", False), ("url", "AUTOCOMMIT", True), ("engine", "READ COMMITTED", True)],
    indirect=["source"],
)
async def test_an_ordinary_statement_of_the_application_ends(ledger: Ledger, tap: Relay, source, isolation: str, sends_request) -> None:
    async def work() -> None:
        async with application.database.engine.execution_options(isolation_level=isolation).begin() as connection:
            await connection.exec_driver_sql(SLEEP)

    async with ledger.application("xa", source) as application:
        await abandon(ledger, work())

    assert sends_request == bool(cancel_requests(tap))


@pytest.mark.parametrize("driver", PostgreSQL.drivers)
async def test_pgbouncer_survives_a_relay_whose_database_is_paused(driver: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def publish(topic: str, message: OutboxMessage) -> None:
        published.append(message.body)

    published: list[object] = []
    with running(PostgreSQL, "") as server, running(pgbouncer_for(server), uuid.uuid4().hex) as pooler:
        async with new_ledger(server, tmp_path, driver) as ledger, relay(pooler.port) as tap:
            connections = Connections("bank", make_url(ledger.url).set(port=tap.port))
            outbox = Outbox(connections, publish, RelaySettings(attempts=1, lease_s=60, backoff_s_max=1))
            await outbox.start()
            tap.requests, count = [], len(tap.connections)
            with monkeypatch.context() as patch:
                for name in "CONTROL_TIMEOUT_S", "CONNECT_TIMEOUT_S":
                    patch.setattr(f"quorate.transactions.application.sql.connections.{name}", 0.2)
                server.pause()
                try:
                    await until(lambda: len(tap.connections) > count + 2, "further connections")
                    await outbox.stop()
                finally:
                    server.resume()
            assert 0 == cancel_requests(tap)
            outbox = Outbox(connections, publish, RelaySettings(attempts=1, lease_s=60, backoff_s_max=1))
            await outbox.start()
            await send(outbox, connections, 7)
            await until(lambda: published)
            await outbox.stop()
            await connections.close()
