"""The SQL backend on databases as teams have them: with few privileges, unusual settings, and an application that uses them too."""

import asyncio
import os
import re
import subprocess
import sys
from contextlib import AsyncExitStack, suppress

import pytest
from sqlalchemy import BigInteger, Column, MetaData, NullPool, Table, create_engine, event, select, text
from sqlalchemy.ext.asyncio import create_async_engine

import quorate.sync
from quorate import (
    BadRequest,
    Busy,
    Forbidden,
    InMemoryBackend,
    Lock,
    LockLost,
    OncePerPeriod,
    ReadWriteLock,
    Refused,
    SqlBackend,
    Unavailable,
    claim_token,
)
from tests.contracts.backends import lock, name, start_waiter
from tests.support.databases import MariaDB, MySQL, PostgreSQL, new_user, running
from tests.support.ports import reserved_port
from tests.support.primitives.sql_backends import SqlWorld, on, sql_url
from tests.support.replication import cancel_waits, configure
from tests.support.waiting import PATIENCE_S, until

__all__ = ["name", "sql_url"]

SERVERS = "^(postgresql|mariadb|mysql)"


async def use(backend, name="a") -> int:
    async with Lock(name, on=backend) as grant:
        return grant.token


async def follow_advice(world, error) -> None:
    await world.execute(*str(error).partition("As an administrator, run: ")[2].removesuffix(";").split("; "))


@on("postgresql-psycopg", "sqlite")
async def test_processes_that_start_together_create_the_tables_once(new_sql_world):
    backends = [await new_sql_world.backend() for _ in range(8)]

    assert 8 == len(set(await asyncio.gather(*map(use, backends))))


@on("sqlite")
async def test_without_create_tables_the_error_has_the_sql_that_creates_them(new_sql_world):
    backend = await new_sql_world.backend(create_tables=False)
    await new_sql_world.execute("SELECT 1")  # This creates SQLite's file.
    assert [] == await backend.contenders("lock", "a")
    with pytest.raises(BadRequest, match="no tables for locks") as refused:
        await use(backend)

    await follow_advice(new_sql_world, refused.value)
    assert await use(backend)


@on("postgresql-psycopg", only=SERVERS)
async def test_a_user_without_privileges_gets_the_statements_that_make_locks_work(new_sql_world, sql_server, entered):
    server, database = sql_server[0], new_sql_world.url.database
    grants = [] if server.kind == "postgresql" else [f"SHOW VIEW ON {database}.*"]
    backend = await SqlWorld(entered, new_sql_world.url.set(username=await new_user(server, *grants))).backend()
    with pytest.raises(Forbidden) as refused:
        await use(backend)

    await follow_advice(new_sql_world, refused.value)
    job = OncePerPeriod("job", period="month", timezone="UTC", on=backend)
    assert await job(use)(backend)
    assert await job.reset()


@on(only=SERVERS)
async def test_a_database_that_does_not_exist_is_not_mistaken_for_an_outage(sql_world):
    async with SqlBackend(sql_world.url.set(database="mistyped")) as backend:
        with pytest.raises(Forbidden, match="rejected the login"):
            await use(backend)


@on(only="^(mariadb|mysql)")
async def test_a_wrong_password_is_refused_without_being_shown(sql_world):
    async with SqlBackend(sql_world.url.set(password="hunter2")) as backend:
        with pytest.raises(Forbidden, match="rejected the login") as refused:
            await use(backend)

    assert "hunter2" not in f"{refused.value} {Lock('a', on=backend)!r}"


@pytest.mark.parametrize("scheme", ["postgres", "postgresql+psycopg", "postgresql+psycopg2", "mysql", "mariadb+pymysql"])
@pytest.mark.parametrize("rest", ["app:hunter2@127.0.0.1:{}/shop", "app@127.0.0.1:{}/shop?password=hunter2"])
async def test_a_server_that_refuses_connections_is_unavailable(scheme, rest):
    port = reserved_port()
    async with SqlBackend(f"{scheme}://{rest.format(port)}") as backend:
        with pytest.raises(Unavailable, match=f"at 127.0.0.1:{port}/shop cannot be reached") as refused:
            await use(backend)

    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: SqlBackend("sqlite://"), "in-memory"),
        (lambda: SqlBackend(create_async_engine("sqlite+aiosqlite:///:memory:")), "in-memory"),
        (lambda: SqlBackend("redis://localhost"), "not supported"),
        (lambda: SqlBackend("postgresql://app:hunter@two/three@db/shop"), "write @ as %40"),
        (lambda: SqlBackend("mysql://app:hunter@two?three@db/shop"), "write @ as %40"),
        (lambda: SqlBackend("shop"), "cannot be parsed"),
        (lambda: SqlBackend(create_engine("sqlite:///a.db")), r"quorate\.sync\.SqlBackend"),
        (lambda: SqlBackend("sqlite:///a.db", create_tables="no"), "create_tables"),
        (lambda: Lock("", on=SqlBackend("sqlite:///a.db")), "non-empty"),
    ],
)
def test_a_wrong_argument_is_refused_where_it_is_declared(make, message):
    with pytest.raises(BadRequest, match=message):
        make()


@pytest.mark.parametrize(
    "url", ["mysql://127.0.0.1:{port}/a?foo=1", "postgresql+psycopg://127.0.0.1:{port}/a?foo=1", "sqlite:///{folder}/foo.db"]
)
async def test_an_unknown_parameter_or_a_missing_file_is_a_bad_request(url, tmp_path):
    async with SqlBackend(url.format(port=reserved_port(), folder=tmp_path), create_tables=False) as backend:
        with pytest.raises(BadRequest, match="foo"):
            await backend.contenders("lock", "a")

    assert [] == list(tmp_path.iterdir())


@pytest.mark.parametrize("api", [quorate, quorate.sync])
def test_a_url_in_place_of_an_object_is_refused_without_its_password(api):
    url = "redis://app:hunter2@127.0.0.1/0"
    for make, advice in (lambda: api.RedisBackend(url), "from_url"), (lambda: api.Lock("a", on=url), "SqlBackend"):
        with pytest.raises(BadRequest, match=advice) as refused:
            make()
        assert "hunter2" not in str(refused.value)


async def test_features_that_need_a_cluster_are_refused(tmp_path):
    backend = SqlBackend(f"sqlite:///{tmp_path}/locks.db")
    for primitive in ReadWriteLock("a", on=backend).read(), Lock("a", on=backend, delay=1):
        with pytest.raises(BadRequest, match="use a Quorate cluster"):
            await primitive.acquire()


@on("mariadb-asyncmy")
async def test_names_and_notes_are_stored_exactly(sql_world, name):
    backend = await sql_world.backend()
    endings = [
        "a",
        "A",
        "a ",
        "ä",
        "a\u0308",
        "'; DROP TABLE quorate_locks; --",
        "\\",
        "\\\\",
        "%s $1 :x %",
        "🔒\n",
        "\\u00e4",
        "x" * 1_000,
    ]
    holds = await asyncio.gather(*(backend.acquire(lock(name + ending, timeout=0)) for ending in endings))
    await asyncio.gather(*(hold.proclaim(ending) for hold, ending in zip(holds, endings)))
    listed = await backend._all_contenders(10_000)

    assert endings == [listed["lock", name + ending][0].note for ending in endings]
    await asyncio.gather(*(hold.release() for hold in holds))


@on("postgresql-psycopg", only="^postgresql")
async def test_a_read_only_postgresql_is_refused(new_sql_world):
    await use(await new_sql_world.backend())
    await new_sql_world.execute(f"ALTER DATABASE {new_sql_world.url.database} SET default_transaction_read_only = on")

    with pytest.raises(Refused, match=r"is read-only.*connect to the primary"):
        await use(await new_sql_world.backend())


@pytest.mark.full
@pytest.mark.parametrize("kind", [MariaDB, MySQL])
async def test_mysql_settings_that_would_break_a_lock_are_refused_even_for_an_administrator(kind, entered):
    with running(kind, "") as server:
        async with AsyncExitStack() as backends, SqlBackend(server.url(await server.new_database(), "asyncmy")) as backend:
            hold = await backend.acquire(lock("held"))
            backends.push_async_callback(hold.release)
            await server.execute("SET GLOBAL read_only = 1")
            with pytest.raises(Refused, match="is read-only"):
                await use(backend)

            await server.execute("SET GLOBAL read_only = 0", "SET GLOBAL innodb_flush_log_at_trx_commit = 0")
            with pytest.raises(Refused, match="SET GLOBAL innodb_flush_log_at_trx_commit = 1"):
                await use(backend)
            await hold.proclaim("a holder can still renew its lock")

            await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 1")
            assert await use(backend)


@pytest.mark.full
@pytest.mark.parametrize("kind", [MariaDB, MySQL])
async def test_a_default_limit_on_the_rows_of_a_query_loses_no_lock(kind):
    with running(kind, "") as server:
        url = server.url(await server.new_database(), "asyncmy")
        await server.execute("SET GLOBAL sql_select_limit = 1")
        async with SqlBackend(url) as backend:
            assert 5 == len(set(await asyncio.gather(*(use(backend) for _ in range(5)))))


@pytest.mark.full
@pytest.mark.parametrize("driver", PostgreSQL.drivers)
async def test_a_lock_is_not_granted_if_an_operator_cancels_the_wait_for_the_synchronous_standby(driver):
    with running(PostgreSQL, "") as server:
        async with SqlBackend(server.url("", driver)) as backend:
            await use(backend)
            await configure(server, "synchronous_standby_names", "absent")

            async def has_ended():
                await cancel_waits(server)
                return acquiring.done()

            await server.execute("CHECKPOINT")  # The checkpointer publishes the setting to the other processes.
            acquiring = asyncio.create_task(backend.acquire(lock("a")))
            await until(has_ended)
            with pytest.raises(Unavailable, match="synchronous standby"):
                await acquiring
            await configure(server, "synchronous_standby_names", "")


async def test_a_read_only_sqlite_file_is_refused(tmp_path):
    await use(SqlBackend(f"sqlite:///{tmp_path}/locks.db"))

    with pytest.raises(Refused, match="is read-only"):
        await use(SqlBackend(f"sqlite:///file:{tmp_path}/locks.db?mode=ro&uri=true"))


@on(only="^(postgresql|pgbouncer)")
async def test_changes_are_durable_and_exclusive_whatever_the_database_defaults_to(new_sql_world):
    await use(await new_sql_world.backend())
    await new_sql_world.execute(
        "CREATE FUNCTION check_commit() RETURNS trigger LANGUAGE plpgsql AS "
        "$$ BEGIN ASSERT current_setting('synchronous_commit') = 'on'; RETURN NEW; END $$",
        *(
            f"CREATE TRIGGER durable AFTER INSERT OR UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION check_commit()"
            for table in ("quorate_locks", "quorate_runs")
        ),
        f"ALTER DATABASE {new_sql_world.url.database} SET synchronous_commit = off",
        f"ALTER DATABASE {new_sql_world.url.database} SET default_transaction_isolation = serializable",
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()",
    )
    inside, tokens = [], []

    async def work(backend):
        for _ in range(10):
            async with Lock("a", on=backend) as grant:
                inside.append(grant)
                await grant.hold.proclaim("renewed")
                tokens.append(grant.token)
                assert [grant] == inside
                inside.clear()

    backends = [await new_sql_world.backend() for _ in range(4)]
    await asyncio.gather(*map(work, backends))
    assert sorted(set(tokens)) == tokens
    assert await OncePerPeriod("job", period="month", timezone="UTC", on=backends[0])(use)(backends[0])


@on("postgresql-asyncpg")
async def test_the_rollback_and_the_exhausted_pool_of_the_application_do_not_affect_a_lock(sql_world, name):
    if sql_world.url.get_backend_name() == "sqlite":
        await use(await sql_world.backend())
    engine = create_async_engine(sql_world.url, pool_size=1, max_overflow=0, connect_args=sql_world.connect_args)
    async with SqlBackend(engine) as backend, engine.connect() as only_connection:
        await only_connection.execute(text("SELECT 1"))
        hold = await backend.acquire(lock(name))
        await only_connection.rollback()
        await hold.proclaim("renewed")

        with pytest.raises(Busy):
            await (await sql_world.backend()).acquire(lock(name, timeout=0))
        await hold.release()
    assert 0 == engine.pool.checkedout()
    await engine.dispose()


@on(only="^postgresql")
async def test_the_settings_of_an_engine_decide_where_the_tables_are(new_sql_world):
    await new_sql_world.execute("CREATE SCHEMA billing", "COMMENT ON SCHEMA billing IS 'quorate: separate'")
    engine = create_async_engine(new_sql_world.url)
    event.listen(engine.sync_engine, "connect", lambda driver, _: driver.cursor().execute("SET search_path = billing"))
    async with SqlBackend(engine) as backend:
        await use(backend)

    assert [("billing",)] == await new_sql_world.execute("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename LIKE 'quorate%'")


@on("sqlite")
async def test_names_that_are_used_once_leave_no_rows(new_sql_world):
    backend = await new_sql_world.backend()
    await asyncio.gather(*(use(backend, f"invoice/{number}") for number in range(300)))

    assert 0 == await new_sql_world.row_count()
    assert 64 >= (await new_sql_world.execute("SELECT COUNT(*) FROM quorate_lock_tokens"))[0][0]


@on("sqlite")
async def test_the_rows_of_dead_holders_are_deleted_although_nobody_uses_their_names_again(new_sql_world):
    hold = await (await new_sql_world.backend()).acquire(lock("alive"))
    rows = ", ".join(f"('{number}', '{number}', 1, 1, 1, 'lock/a', '')" for number in range(450))
    await new_sql_world.execute(f"INSERT INTO quorate_locks VALUES {rows}")
    await use(await new_sql_world.backend(), "another")

    async def are_deleted():
        return await new_sql_world.row_count() == 1

    await until(are_deleted)
    await hold.release()
    assert not hold.lost.is_set()


@on("sqlite")
async def test_tokens_keep_growing_after_the_tables_have_been_lost_and_holders_and_waiters_notice(new_sql_world):
    backend = await new_sql_world.backend()
    hold = await backend.acquire(lock("a"))
    waiting = await start_waiter(await new_sql_world.backend(), lock("a"))
    await new_sql_world.execute("DROP TABLE quorate_locks", "DROP TABLE quorate_lock_tokens")

    with pytest.raises(LockLost, match="position in the wait queue"):
        await asyncio.wait_for(waiting, PATIENCE_S)
    assert await use(backend) > hold.token + 1
    await hold.proclaim("renewed")
    assert hold.lost.is_set()


@on(only=SERVERS)
async def test_a_user_who_cannot_delete_rows_is_warned_and_does_not_wait_in_silence(new_sql_world, sql_server, entered, caplog):
    await use(await new_sql_world.backend())
    grants = [f"SELECT, INSERT, UPDATE ON {table}" for table in ("quorate_locks", "quorate_lock_tokens")]
    user = await new_user(sql_server[0], *grants, database=new_sql_world.url.database)
    backend = await SqlWorld(entered, new_sql_world.url.set(username=user)).backend()
    await (await backend.acquire(lock("a"))).release()
    assert "cannot release a lock yet" in caplog.text
    await new_sql_world.execute("UPDATE quorate_locks SET expires_ms = 0")

    with pytest.raises(Forbidden, match="GRANT SELECT, INSERT, UPDATE, DELETE"):
        await asyncio.wait_for(use(backend), PATIENCE_S)


async def test_after_a_move_to_another_backend_the_error_says_how_to_reset_the_stored_tokens(tmp_path):
    account = Table("account", MetaData(), Column("id", BigInteger, primary_key=True), Column("fence", BigInteger))
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db", poolclass=NullPool)

    async def claim(backend):
        async with Lock("account", on=backend) as grant, engine.begin() as db:
            await claim_token(select(account), token=grant.token, on=db)

    async with engine.begin() as db:
        await db.run_sync(account.create)
        await db.execute(account.insert().values(id=1))
    await claim(SqlBackend(engine))
    with pytest.raises(LockLost, match="set fence to 0"):
        await claim(InMemoryBackend())

    async with engine.begin() as db:
        await db.execute(account.update().values(fence=0))
    await claim(InMemoryBackend())


async def step_clock_back_an_hour(world) -> None:
    """Leaves the tables as a server whose clock was an hour ahead has written them."""
    await world.execute(
        "UPDATE quorate_locks SET expires_ms = expires_ms + 3600000", "UPDATE quorate_lock_tokens SET token = token + 3600000000"
    )


@on("sqlite")
@pytest.mark.parametrize("timeout", [PATIENCE_S, 0])
async def test_a_clock_that_steps_back_neither_keeps_the_lock_of_a_dead_holder_nor_lowers_tokens(new_sql_world, timeout):
    backend = await new_sql_world.backend()
    dead = await backend.acquire(lock("a"))
    await new_sql_world.execute(f"UPDATE quorate_locks SET id = 'dead', ttl_ms = 20, expires_ms = expires_ms - {dead.entry.ttl_ms}")
    await dead.release()
    await step_clock_back_an_hour(new_sql_world)

    async def acquire():
        with suppress(Busy):
            return await backend.acquire(lock("a", timeout=timeout))

    hold = await until(acquire)
    assert hold.token > dead.token + 3_600_000_000
    await hold.release()


@on("sqlite")
async def test_a_living_holder_keeps_a_whole_ttl_after_the_clock_has_stepped_back(new_sql_world):
    hold = await (await new_sql_world.backend()).acquire(lock("a"))
    [(before_ms,)] = await new_sql_world.execute("SELECT expires_ms FROM quorate_locks")
    await step_clock_back_an_hour(new_sql_world)
    await use(await new_sql_world.backend(), "another")  # Its sweep corrects the rows of all locks.

    [(after_ms,)] = await until(
        lambda: new_sql_world.execute(f"SELECT expires_ms FROM quorate_locks WHERE expires_ms < {before_ms + 3600000}")
    )
    assert after_ms >= before_ms
    await hold.proclaim("renewed")
    assert hold.is_valid
    await hold.release()


@on(only="^(mariadb|mysql)")
async def test_the_table_locks_of_a_dump_are_named_as_the_cause_of_a_loss(new_sql_world):
    backend = await new_sql_world.backend()
    await use(backend)
    async with create_async_engine(new_sql_world.url, poolclass=NullPool).connect() as dump:
        with pytest.raises(LockLost, match="mysqldump with --single-transaction"):
            async with Lock("backup", on=backend, ttl=4):
                await dump.exec_driver_sql("LOCK TABLES quorate_locks READ /*!32311 LOCAL */")
                await until(lambda: False, "the block is cancelled")


DUMP = """
import signal, sys, sqlalchemy
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with sqlalchemy.create_engine(sys.argv[1]).connect() as connection:
    connection.exec_driver_sql("LOCK TABLES quorate_locks READ")
    signal.sigwait([signal.SIGTERM])
    expiry = sqlalchemy.text("SELECT MAX(expires_ms) FROM quorate_locks")
    before = connection.scalar(expiry)
    connection.exec_driver_sql("UNLOCK TABLES")
    while connection.scalar(expiry) == before:  # A renewal succeeds before the command has ended.
        connection.rollback()
"""


@on(only="^mariadb-asyncmy")
def test_the_command_line_names_the_table_locks_of_the_dump_that_it_interrupts(sql_url):
    dump = [sys.executable, "-c", DUMP, sql_url.replace("asyncmy", "pymysql")]
    words = [sys.executable, "-m", "quorate.cli.main", "lock", "backup", "--", *dump]
    ended = subprocess.run(words, env=os.environ | {"QUORATE_BACKEND": sql_url}, capture_output=True, text=True, timeout=2 * PATIENCE_S)

    assert 125 == ended.returncode
    assert "mysqldump with --single-transaction" in ended.stderr


@on("mariadb-asyncmy", only="^mariadb")
async def test_no_request_is_one_that_a_read_write_splitter_sends_to_a_replica(sql_world, name):
    """ProxySQL diverts a request that begins with SELECT, and MaxScale one that is a single query."""
    backend = await sql_world.backend()
    await use(backend, name)
    [relay] = sql_world.relays[backend]
    relay.requests = []
    hold = await backend.acquire(lock(name))
    waiting = await start_waiter(backend, lock(name))
    await hold.proclaim("renewed")
    await hold.release()
    await (await waiting).release()
    job = OncePerPeriod(name, period="month", timezone="UTC", on=backend)
    await job(asyncio.sleep)(0)
    await job.reset()

    queries = [each[5:] for each in relay.requests]  # A packet begins with its length, its number and the command.
    assert any(b"SELECT name, record" in each for each in queries)
    assert [] == [each for each in queries if re.match(rb"\s*SELECT", each) or b"; " not in each]
