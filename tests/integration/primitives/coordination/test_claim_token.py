"""A claimed fencing token loses no update on any database, wherever an earlier holder is paused."""

import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import with_loader_criteria

from quorate import BadRequest, LockLost, claim_token
from tests.support.databases import mariadb, postgresql
from tests.support.primitives import depositor
from tests.support.primitives.depositor import ROW, Account
from tests.support.waiting import until

__all__ = ["mariadb", "postgresql"]

TOKEN = 1 << 40


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def server(request):
    return request.param != "sqlite" and request.getfixturevalue(request.param)


@pytest.fixture
async def engine(server, tmp_path):
    url = server.url(await server.new_database(), server.drivers[0]) if server else f"sqlite+aiosqlite:///{tmp_path}/bank.db"
    engine = create_async_engine(url, poolclass=sa.NullPool)
    async with engine.begin() as db:
        await db.run_sync(Account.metadata.create_all)
        await db.execute(sa.insert(Account).values(id=1, cents=0))
    return engine


async def test_only_the_newest_token_can_be_claimed_and_a_claim_that_protects_nothing_is_refused(engine):
    async def claim(token, rows=ROW, **options):
        async with engine.execution_options(**options).begin() as db:
            await claim_token(rows, token=token, on=db)

    for token in TOKEN - 1, TOKEN, TOKEN:
        await claim(token)
    with pytest.raises(LockLost, match=f"with token {TOKEN}"):
        await claim(TOKEN - 1)
    with pytest.raises(BadRequest, match="no row"):
        await claim(TOKEN, ROW.where(Account.id == 2))
    with pytest.raises(BadRequest, match="AUTOCOMMIT"):
        await claim(TOKEN, isolation_level="AUTOCOMMIT")


async def test_a_claim_changes_and_reloads_only_the_selected_rows(engine):
    everything = sa.select(Account).order_by(Account.id)
    selections = [
        everything.limit(1),
        everything.options(with_loader_criteria(Account, Account.id == 1)),
        everything.where(Account.id == sa.bindparam("key")).params(key=1),
        Account.__table__.select().where(Account.__table__.c.id == 1),
    ]
    async with AsyncSession(engine) as session:
        await session.execute(sa.insert(Account), [{"id": number} for number in range(2, 1200)])
        first, second = await session.scalars(everything.limit(2))
        for token, rows in enumerate(selections, TOKEN):
            await claim_token(rows, token=token, on=session)
            assert (token, None, 1) == (first.fence, second.fence, await session.scalar(sa.func.count(Account.fence)))
        await claim_token(everything, token=token, on=session)
        assert 1199 == await session.scalar(sa.func.count(Account.fence))
        if engine.name != "sqlite":  # All of its integers have 64 bits.
            with pytest.raises(BadRequest, match="64 bits"):
                await claim_token(ROW, token=1, on=session, column="cents")


@pytest.mark.full
@pytest.mark.parametrize("api", ["sqlalchemy", "django"])
async def test_a_holder_that_is_paused_before_its_claim_fails_and_one_that_is_paused_after_its_read_counts(engine, api):
    command = [sys.executable, "-m", depositor.__name__, api, engine.url.render_as_string(hide_password=False)]
    with ExitStack() as stack:
        start = partial(subprocess.Popen, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        first, second, third = holders = [stack.enter_context(start([*command, str(TOKEN + n)])) for n in range(3)]
        for each in holders:
            stack.callback(each.kill)
            assert "ready\n" == each.stdout.readline()
        second.stdin.write("\n")
        assert "read\n" == second.stdout.readline()
        first.stdin.write("\n")
        third.stdin.write("\n")
        if engine.name == "postgresql":
            async with engine.connect() as db:
                await until(lambda: db.scalar(sa.text("SELECT count(*) = 2 FROM pg_locks WHERE NOT granted")))
        assert ["", "read\n", "stale\n"] == [each.communicate("\n")[0] for each in (second, third, first)]
    async with engine.connect() as db:
        assert [(1, 20, TOKEN + 2, 1)] == list(await db.execute(ROW))
