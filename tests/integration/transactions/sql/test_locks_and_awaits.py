"""In every mode, the next holder of a lock reads what was committed under it, and a statement without `await` prevents the commit."""

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from quorate import BadRequest, InMemoryBackend, Lock
from quorate.transactions import RolledBack
from tests.support.transactions.sql.ledger import SPEND, on

BALANCE = text("SELECT balance FROM account WHERE id = 1")


@on("postgresql:action", "postgresql:xa,local,at mariadb")
async def test_no_update_under_a_lock_is_lost(ledger, way):
    @Lock("account", on=InMemoryBackend())
    async def deposit(session):
        await session.execute(text("UPDATE account SET balance = :new WHERE id = 1"), {"new": await session.scalar(BALANCE) + 10})

    async def request(session):
        await deposit(session)
        await session.execute(text("SELECT 1"))  # The next holder gets the time to read.

    async with ledger.application(way) as application:
        await asyncio.gather(*(application.commit(request) for _ in range(5)))

    assert 150 == await ledger.balance()


@pytest.mark.parametrize("level", ["REPEATABLE READ", "READ COMMITTED"])
@on("", "mariadb postgresql")
async def test_a_lock_is_refused_after_a_read_that_hides_the_commits_of_its_earlier_holders(ledger, way, level):
    refusals = []

    async def work(session):
        await session.execute(BALANCE)
        try:
            async with Lock("account", on=InMemoryBackend()):
                await session.execute(SPEND)
        except BadRequest as error:
            refusals.append(str(error))

    engine = create_async_engine(ledger.url, isolation_level=level)
    async with ledger.application(way, engine) as application:
        await application.commit(work)
    await engine.dispose()

    assert ((1, 100) if level == "REPEATABLE READ" else (0, 90)) == (len(refusals), await ledger.balance())


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("has_sessionmaker", [False, True])
@on("sqlite:action", "postgresql")
async def test_a_statement_without_await_prevents_the_commit(ledger, way, has_sessionmaker):
    async def work(session):
        await session.execute(SPEND)
        session.execute(text("UPDATE account SET balance = balance + 10 WHERE id = 2"))

    async with ledger.application(way, **{"sessionmaker": async_sessionmaker()} if has_sessionmaker else {}) as application:
        with pytest.raises((BadRequest, RolledBack), match=r"AsyncSession\.execute was called but never ran"):
            await application.commit(work)

    assert 100 == await ledger.balance()
