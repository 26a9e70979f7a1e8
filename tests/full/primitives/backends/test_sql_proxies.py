"""The SQL backend behind Pgpool-II with a delayed standby, and behind a PgBouncer whose server or pool is in trouble."""

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext, suppress

import pytest
from sqlalchemy import URL, BigInteger, Column, MetaData, NullPool, Table, make_url, select
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import Lock, LockLost, OncePerPeriod, Skipped, SqlBackend, claim_token
from quorate.primitives.backends.sql import dispatcher, lane
from quorate.sql_engines import make_engine
from tests.contracts.backends import CENTURY, BackendContract, lock, name
from tests.support.databases import PostgreSQL, Server, postgresql, running
from tests.support.pgbouncer import pgbouncer_for
from tests.support.pgpool import SplitReads, pgpool
from tests.support.primitives.backends import entered
from tests.support.primitives.sql_backends import SqlWorld
from tests.support.waiting import until

__all__ = ["entered", "name", "pgpool", "postgresql"]

CANCEL_REQUEST = (80877102).to_bytes(4)
"""The code with which a cancel request begins, after its length."""
ACCOUNT = Table("account", MetaData(), *(Column(each, BigInteger, primary_key=each == "id") for each in ("id", "balance", "fence")))
each_driver = pytest.mark.parametrize("driver", PostgreSQL.drivers)


@pytest.fixture(scope="module")
def split_database(pgpool: SplitReads) -> str:
    """A database whose standby has the tables, but never gets their rows."""

    async def create() -> str:
        database = await pgpool.primary.new_database()
        async with SqlBackend(pgpool.primary.url(database, "psycopg")) as backend, Lock("first", on=backend):
            await pgpool.primary.execute("CREATE TABLE account (id bigint PRIMARY KEY, balance bigint, fence bigint)", database=database)
        await pgpool.catch_up()
        return database

    return asyncio.run(create())


@pytest.fixture(scope="module")
def pooled_pgpool(pgpool: SplitReads) -> Iterator[Server]:
    """Pgpool-II looks like a pooler or like a server, depending on the standby that it chooses. With PgBouncer, it is always a pooler."""
    with running(pgbouncer_for(pgpool.proxy, "default_pool_size = 4"), "") as server:
        yield server


@pytest.fixture(params=["pgpool-asyncpg", "pgpool-psycopg", "pooled-asyncpg", pytest.param("pooled-psycopg", marks=pytest.mark.exhaustive)])
def split_url(request: pytest.FixtureRequest, pgpool: SplitReads, split_database: str) -> URL:
    kind, _, driver = request.param.partition("-")
    url = make_url(pgpool.proxy.url(split_database, driver))
    return url.set(port=request.getfixturevalue("pooled_pgpool").port) if kind == "pooled" else url


class TestBehindPgpool(BackendContract):
    @pytest.fixture
    def world(self, entered, split_url):
        return SqlWorld(entered, split_url)


async def test_a_job_runs_once_although_the_standby_has_no_record_of_it(split_url, entered, name):
    world = SqlWorld(entered, split_url)
    jobs = [OncePerPeriod(name, period=CENTURY, timezone="UTC", on=await world.backend()) for _ in range(3)]

    assert [False, True, True] == [isinstance(await job(asyncio.sleep)(0), Skipped) for job in jobs]
    assert "succeeded" == (await jobs[0].last_run()).state
    assert await jobs[1].reset()
    assert not isinstance(await jobs[2](asyncio.sleep)(0), Skipped)


async def test_a_claim_and_the_reads_after_it_see_the_primary(split_url, pgpool, entered):
    await pgpool.primary.execute("DELETE FROM account", "INSERT INTO account VALUES (1, 100, 7)", database=split_url.database)
    engine = make_engine(split_url)
    entered.push_async_callback(engine.dispose)
    with pytest.raises(LockLost, match="token 6 is stale"):
        async with engine.begin() as db:
            await claim_token(select(ACCOUNT), token=6, on=db)

    async with engine.begin() as db:
        await claim_token(select(ACCOUNT), token=8, on=db)
        assert [(1, 100, 8)] == (await db.execute(select(ACCOUNT))).all()


@each_driver
async def test_the_tables_are_created_through_pgpool(pgpool, driver):
    database = await pgpool.new_database()
    async with SqlBackend(pgpool.proxy.url(database, driver)) as backend:
        assert not isinstance(await OncePerPeriod("job", period=CENTURY, timezone="UTC", on=backend)(asyncio.sleep)(0), Skipped)


async def behind_pgbouncer(entered, server: Server, driver: str, settings: str) -> SqlWorld:
    pooler = entered.enter_context(running(pgbouncer_for(server, settings), ""))
    return SqlWorld(entered, make_url(server.url(await server.new_database(), driver)).set(port=pooler.port))


@each_driver
@pytest.mark.parametrize("interruption", ["timeout", "exit", "start"])
async def test_pgbouncer_gets_no_cancel_request_while_its_server_is_paused(driver, interruption, entered, monkeypatch):
    for module in dispatcher, lane:
        monkeypatch.setattr(module, "ATTEMPT_S_MIN", 0.2)
    server = entered.enter_context(running(PostgreSQL, ""))
    world = await behind_pgbouncer(entered, server, driver, "")
    backend = await world.backend()
    await (await (await world.backend() if interruption == "start" else backend).acquire(lock("first"))).release()
    [relay] = world.relays[backend]
    relay.requests, count = [], len(relay.connections)
    server.pause()
    try:
        acquiring = asyncio.create_task(backend.acquire(lock("a")))
        if interruption == "exit":
            await until(lambda: relay.requests)
            for task in asyncio.all_tasks():  # asyncio.run ends like this.
                if "primitives/backends/sql/" in task.get_coro().cr_code.co_filename:
                    task.cancel()
            await asyncio.wait([acquiring])
        await until(lambda: len(relay.connections) > count + 1 + (interruption != "exit"), "further connections")
    finally:
        server.resume()

    assert [] == [each for each in relay.requests if each[4:8] == CANCEL_REQUEST]
    with suppress(asyncio.CancelledError):
        await (await acquiring).release()


@each_driver
async def test_a_lock_is_kept_while_every_renewal_waits_for_a_server_connection_longer_than_an_attempt(driver, postgresql, entered):
    world = await behind_pgbouncer(entered, postgresql, driver, "default_pool_size = 1")
    backend, engine = await world.backend(), create_async_engine(world.url, poolclass=NullPool, connect_args=world.connect_args)

    async def keep_busy() -> None:
        async with engine.connect() as connection:
            while True:
                await connection.exec_driver_sql(f"SELECT pg_sleep({lane.ATTEMPT_S_MIN + 0.25})")
                await connection.rollback()

    async with Lock("a", on=backend, ttl=15) as grant, asyncio.TaskGroup() as group:
        application, first_deadline_ms = [group.create_task(keep_busy()) for _ in range(2)], grant.hold.entry.valid_until_ms
        await until(lambda: grant.hold.entry.valid_until_ms > first_deadline_ms + 5_000, "two renewals")
        for each in application:
            each.cancel()


@each_driver
async def test_an_exhausted_pool_is_named_as_the_cause_of_a_loss(driver, postgresql, entered):
    world = await behind_pgbouncer(entered, postgresql, driver, "default_pool_size = 1")
    backend = await world.backend()
    async with create_async_engine(world.url, poolclass=NullPool, connect_args=world.connect_args).connect() as application:
        with pytest.raises(LockLost, match="raise default_pool_size, or give the locks a database user of their own"):
            async with Lock("a", on=backend, ttl=5):
                await application.exec_driver_sql("SELECT 1")
                await until(lambda: False, "the block is cancelled")


@each_driver
@pytest.mark.parametrize("settings", ["", "server_login_retry = 1"])
async def test_a_lock_outlasts_a_restart_or_the_error_names_the_setting_with_which_it_does(driver, settings, entered):
    server = entered.enter_context(running(PostgreSQL, ""))
    backend = await (await behind_pgbouncer(entered, server, driver, settings)).backend()
    with nullcontext() if settings else pytest.raises(LockLost, match=r"server_login_retry.*set that to 1"):
        async with Lock("a", on=backend) as grant:
            first_deadline_ms = grant.hold.entry.valid_until_ms
            server.kill()
            await until(lambda: "login" in grant.hold._dispatcher.failure, "PgBouncer has failed to connect")
            await asyncio.to_thread(server.start)
            await until(lambda: grant.hold.entry.valid_until_ms > first_deadline_ms, "a renewal")
