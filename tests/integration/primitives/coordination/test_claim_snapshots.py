"""A claim that has waited sees what it waited for, or fails: forms of query, databases and isolation levels, with a paused holder."""

import asyncio
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import with_loader_criteria

from quorate import BadRequest, claim_token
from tests.support.databases import mariadb, mysql, mysql8, postgresql
from tests.support.primitives.depositor import ROW, Account
from tests.support.transactions.sql.ledger import ledger, on
from tests.support.waiting import until

__all__ = ["ledger", "mariadb", "mysql", "mysql8", "postgresql"]

TOKEN = 1 << 40
LINE = sa.Table("line", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("account_id", sa.Integer))
VIEW = sa.table("busy", sa.column("account_id"))
OWNERS = sa.select(LINE.c.account_id)
GROUPED, NAMED = OWNERS.group_by(LINE.c.account_id).subquery(), OWNERS.distinct().cte()
ALL = sa.select(Account)
FORMS = {
    "key": ROW,
    "limit": ALL.order_by(Account.id).limit(1),
    "exists": ALL.where(OWNERS.where(LINE.c.account_id == Account.id).exists()),
    "in": ALL.where(Account.id.in_(OWNERS)),
    "scalar": ALL.where(Account.id == OWNERS.scalar_subquery()),
    "text": ALL.where(sa.text("account.id IN (SELECT account_id FROM line WHERE 'a%' LIKE 'a%')")),
    "join": ALL.join(LINE, LINE.c.account_id == Account.id),
    "derived table": ALL.join(GROUPED, GROUPED.c.account_id == Account.id),
    "with": ALL.join(NAMED, NAMED.c.account_id == Account.id),
    "view": ALL.join(VIEW, VIEW.c.account_id == Account.id),
    "loader criteria": ALL.options(with_loader_criteria(Account, Account.id.in_(OWNERS))),
}
WAITING = {
    "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
    # InnoDB's own list of waits is refreshed too rarely.
    "mariadb": "SELECT 1 FROM information_schema.processlist WHERE db = database() AND id <> connection_id() "
    "AND info LIKE '%FOR UPDATE%' AND time_ms > 20",
    "mysql": "SELECT 1 FROM performance_schema.data_locks WHERE object_schema = database() AND lock_status = 'WAITING'",
}
CASES = [
    pytest.param(kind, level, marks=[] if (kind, level) == ("mariadb", "REPEATABLE READ") else pytest.mark.full)
    for kind in ("postgresql", "mariadb", "mysql", "mysql8")
    for level in ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
]


async def new_engine(server, **options):
    engine = create_async_engine(server.url(await server.new_database(), server.drivers[0]), **options)
    async with engine.begin() as db:
        for metadata in Account.metadata, LINE.metadata:
            await db.run_sync(metadata.create_all)
        await db.execute(sa.insert(Account).values(id=1, cents=0))
        await db.execute(LINE.insert().values(id=7, account_id=1))
        await db.execute(sa.text("CREATE VIEW busy AS SELECT DISTINCT account_id FROM line"))
    return engine


@pytest.mark.parametrize(("kind", "level"), CASES)
async def test_no_form_of_query_loses_the_update_of_a_paused_holder(request, kind, level):
    engine = await new_engine(request.getfixturevalue(kind), isolation_level=level)
    cents = sa.select(Account.cents)

    async def deposit(rows, has_claimed: asyncio.Event, may_go_on: asyncio.Event) -> int:
        with suppress(sa.exc.DBAPIError if kind == "postgresql" and level != "READ COMMITTED" else ()):
            async with AsyncSession(engine) as session, session.begin():
                await claim_token(rows, token=TOKEN, on=session)
                balance = await session.scalar(cents)
                has_claimed.set()
                await may_go_on.wait()
                await session.execute(sa.update(Account).values(cents=balance + 1))
            return 1
        return 0

    async def scalar(statement):
        async with engine.connect() as db:
            return await db.scalar(statement)

    lost = {}
    for name, rows in FORMS.items():
        before, has_claimed, may_go_on = await scalar(cents), asyncio.Event(), asyncio.Event()
        first = asyncio.create_task(deposit(rows, has_claimed, may_go_on))
        await until(lambda: has_claimed.is_set() or first.done())  # noqa: B023
        second = asyncio.create_task(deposit(rows, has_claimed, may_go_on))
        await until(lambda: first.done() or scalar(sa.text(WAITING[engine.name])), f"the second claim with {name} waits")  # noqa: B023
        may_go_on.set()
        if missing := before + sum(await asyncio.gather(first, second)) - await scalar(cents):
            lost[name] = missing
    await engine.dispose()

    assert {} == lost


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("kind", ["postgresql", *(pytest.param(each, marks=pytest.mark.full) for each in ("mariadb", "mysql"))])
async def test_a_claim_includes_the_rows_that_the_awaited_holder_has_inserted(request, kind, is_replaced):
    engine = await new_engine(request.getfixturevalue(kind), isolation_level="READ COMMITTED")

    async def scalars(statement):
        async with engine.connect() as db:
            return list(await db.scalars(statement))

    async def claim_next():
        async with engine.begin() as db:
            await claim_token(ALL, token=TOKEN + 1, on=db)

    async with engine.begin() as db:
        await claim_token(ALL, token=TOKEN, on=db)
        second = asyncio.create_task(claim_next())
        await until(lambda: scalars(sa.text(WAITING[engine.name])), "the second claim waits")
        await db.execute(sa.insert(Account).values(id=2, cents=0, fence=TOKEN))
        await db.execute(sa.delete(Account).where(Account.id == int(is_replaced)))
    await second
    fences = await scalars(sa.select(Account.fence))
    await engine.dispose()

    assert [TOKEN + 1] * (1 if is_replaced else 2) == fences


@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.full)])
async def test_a_stored_function_is_refused_only_if_it_can_read_a_table(request, kind):
    engine = await new_engine(request.getfixturevalue(kind))
    bodies = {
        "reading": "BEGIN DECLARE found INT; SELECT account_id INTO found FROM line; RETURN found; END",
        "indirect": "RETURN reading ()",
        "pure": "RETURN 1",
    }
    async with engine.begin() as db:
        for name, body in bodies.items():
            await db.exec_driver_sql(f"CREATE FUNCTION {name}() RETURNS INT DETERMINISTIC {body}")
    async with engine.begin() as db:
        await claim_token(ALL.where(Account.id == sa.func.pure()), token=TOKEN, on=db)
        for function in sa.func.reading(), sa.func.indirect():
            with pytest.raises(BadRequest, match="stored routine reading"):
                await claim_token(ALL.where(Account.id == function), token=TOKEN, on=db)
    await engine.dispose()


@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.full)])
async def test_a_stored_function_of_another_database_counts_only_if_the_query_can_call_it(request, kind):
    engine, other = [await new_engine(request.getfixturevalue(kind)) for _ in range(2)]
    async with other.begin() as db:
        await db.exec_driver_sql("CREATE FUNCTION owner_id() RETURNS INT DETERMINISTIC RETURN (SELECT MIN(account_id) FROM line)")
        await db.exec_driver_sql("CREATE FUNCTION delegate() RETURNS INT DETERMINISTIC RETURN owner_id()")
    async with engine.begin() as db:
        await db.exec_driver_sql("CREATE FUNCTION owner_id() RETURNS INT DETERMINISTIC RETURN 1")
        await db.exec_driver_sql(f"CREATE FUNCTION abroad() RETURNS INT DETERMINISTIC RETURN owner_id() * {other.url.database}.delegate()")
    async with engine.begin() as db:
        await claim_token(ALL.where(Account.id == sa.func.owner_id()), token=TOKEN, on=db)
        for function in getattr(sa.func, other.url.database).owner_id(), sa.func.owner_id() * sa.func.abroad():
            with pytest.raises(BadRequest, match="stored routine owner_id"):
                await claim_token(ALL.where(Account.id == function), token=TOKEN, on=db)
    await engine.dispose()
    await other.dispose()


@on("mariadb:at", "mariadb:xa,local,action mysql postgresql sqlite:local,action,at")
async def test_a_claim_works_in_the_session_of_every_mode(ledger, way):
    await ledger.execute("ALTER TABLE account ADD fence BIGINT")
    account = sa.Table("account", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("fence", sa.BigInteger))

    async with ledger.application(way) as application:
        await application.commit(lambda session: claim_token(account.select().where(account.c.id == 1), token=TOKEN, on=session))

    assert TOKEN == await ledger.scalar("SELECT fence FROM account WHERE id = 1")
