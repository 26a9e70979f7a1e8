"""PostgreSQL behind PgBouncer in transaction mode, which hands each transaction to another server connection."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchResult
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.support.databases import Server
from tests.support.pgbouncer import pgbouncer
from tests.support.transactions.outbox.proxied import assert_relayed_on_notification
from tests.support.transactions.sql.ledger import Ledger, on, spend
from tests.support.waiting import PATIENCE_S, until

__all__ = ["pgbouncer"]

SERVER_CONNECTION_COUNT = 4
ASYNCPG = {"statement_cache_size": 0, "prepared_statement_cache_size": 0, "prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}"}
"""What SQLAlchemy's manual recommends for PgBouncer."""


class Stop(Exception):
    pass


@pytest.fixture(params=["url", "psycopg url", "engine"])
async def pooled(request: pytest.FixtureRequest, ledger: Ledger, pgbouncer: Server) -> AsyncIterator[Any]:
    """What the application passes. The pooler has several idle server connections, and takes them in turn."""
    url = make_url(ledger.url).set(port=pgbouncer.port)
    engine = create_async_engine(url, connect_args=ASYNCPG)
    async with AsyncExitStack() as stack:
        for _ in range(SERVER_CONNECTION_COUNT):
            await (await stack.enter_async_context(engine.begin())).execute(text("SELECT 1"))
    scheme = "postgresql+psycopg" if request.param == "psycopg url" else "postgres"
    yield engine if request.param == "engine" else url.set(drivername=scheme).render_as_string(hide_password=False)
    await engine.dispose()


@on("postgresql")
async def test_transactions_commit_and_roll_back(ledger: Ledger, way: str, pooled: Any) -> None:
    async def work(session: AsyncSession) -> None:
        await spend(session)
        assert [1, 2] == [number async for number in await session.stream_scalars(text("SELECT generate_series(1, 2)"))]

    async def is_settled() -> bool:
        return 20 == await ledger.balance()

    async with ledger.application(way, pooled) as application:
        for _ in range(8):  # psycopg prepares a statement after its fifth use.
            await application.commit(work)
        with pytest.raises(Stop):
            async with application.tx.begin():
                await application.work(work)
                raise Stop
        await until(is_settled)


@pytest.mark.parametrize("ledger", ["postgresql"], indirect=True)
async def test_another_process_finishes_a_prepared_branch(ledger: Ledger, pooled: Any) -> None:
    first, second = SqlDatabase("bank", pooled), SqlDatabase("bank", pooled)
    await asyncio.gather(first.open(COORDINATOR), second.open(COORDINATOR))
    for commit in (True, False):
        work = await first.begin(branch := new_branch(), timeout=PATIENCE_S)
        await spend(work.session)
        await work.prepare()

        assert [branch] == await second.prepared()
        for _ in range(2):
            assert (BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK) is await second.finish(
                branch, commit=commit, details={}
            )
    await first.close()
    await second.close()

    assert 90 == await ledger.balance()


@pytest.mark.parametrize("ledger", ["postgresql"], indirect=True)
async def test_a_direct_connection_keeps_its_prepared_statements(ledger: Ledger) -> None:
    async def work(session: AsyncSession) -> None:
        assert await session.scalar(text("SELECT count(*) FROM pg_prepared_statements"))

    async with ledger.application("xa") as application:
        await application.commit(work)


@pytest.mark.parametrize("ledger", ["postgresql"], indirect=True)
async def test_a_relay_notices_the_messages_of_other_processes_and_the_inbox_works(pooled: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await assert_relayed_on_notification(pooled, monkeypatch)
