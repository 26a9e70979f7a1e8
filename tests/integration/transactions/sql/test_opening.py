"""An unusable database is reported clearly when it is declared or opened."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.clock import unix_ms
from quorate.cluster.local.ports import free_ports
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.transactions import Coordinator
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.records import ROW_RETENTION_MS
from quorate.transactions.model.resources import BranchResult, Operation
from quorate.transactions.node.coordinator.decisions import TIMEOUT_MS_MAX
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.support.databases import PostgreSQL, Server, running
from tests.support.transactions.sql.account import Account, new_account
from tests.support.waiting import PATIENCE_S, until


@pytest.fixture
async def account(server: Server) -> AsyncIterator[Account]:
    async with new_account(server) as account:
        yield account


@pytest.mark.parametrize(
    ("name", "address", "mode", "output"),
    [
        ("two words", "sqlite+aiosqlite://", "local", "name must be"),
        ("bank", "no address with secret", "xa", "cannot be parsed"),
        ("bank", "oracle://ada:secret@host/bank", "xa", "not supported; use one of postgresql, .*postgresql\\+asyncpg"),
        ("bank", "postgresql+psycopg2://ada:secret@host/bank", "xa", "not supported"),
        ("bank", "sqlite+aiosqlite:///bank.db", "xa", 'mode="local"'),
    ],
)
def test_a_declaration_that_cannot_work_is_refused(name: str, address: str, mode: str, output: str) -> None:
    with pytest.raises(BadRequest, match=output) as refusal:
        SqlDatabase(name, address, mode=mode)

    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(("address", "driver"), [("postgresql://host/bank", "asyncpg"), ("mariadb://host/bank", "asyncmy")])
def test_an_address_without_a_driver_gets_the_fastest_driver(address: str, driver: str) -> None:
    assert driver == SqlDatabase("bank", address).engine.dialect.driver


async def test_a_server_that_does_not_answer_is_named_without_its_password(tmp_path: Path) -> None:
    for scheme in ("postgresql+asyncpg", "postgresql+psycopg", "mariadb+asyncmy"):
        port = free_ports(1, tmp_path)[0]
        database = SqlDatabase("bank", f"{scheme}://ada:secret@127.0.0.1:{port}/bank")
        with pytest.raises(Unavailable, match=f"database bank at 127.0.0.1:{port} cannot be reached") as error:
            await database.open(COORDINATOR)

        assert "secret" not in f"{error.value} {error.value!r} {database!r}"
        await database.close()


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("refused for user ada", "refused for user ada"),
        ("invalid dsn: user=bob password='ada'", "invalid dsn: user=bob password='***'"),
        ("cannot parse postgresql://bob:ada@host/bank", "cannot parse postgresql://bob:***@host/bank"),
    ],
)
async def test_a_password_is_masked_only_where_it_is_quoted_as_one(message: str, shown: str) -> None:
    async def connect() -> None:
        raise OSError(message)

    database = SqlDatabase("bank", create_async_engine("postgresql+asyncpg://bob:ada@host/bank", async_creator=connect))
    with pytest.raises(Unavailable) as error:
        await database.open(COORDINATOR)
    await database.close()

    assert shown in str(error.value)


async def test_a_database_that_does_not_exist_is_named(server: Server) -> None:
    database = SqlDatabase("bank", server.url("nowhere", server.drivers[0]))
    with pytest.raises(QuorateError, match="nowhere"):
        await database.open(COORDINATOR)
    await database.close()


async def test_missing_privileges_are_reported_with_the_statements_to_run(server: Server, account: Account) -> None:
    """Running the suggested statements must be sufficient."""
    user, name = f"u{uuid.uuid4().hex[:8]}", account.url.rpartition("/")[2]
    if server.kind == "postgresql":
        await server.execute(f"CREATE USER {user}")
    else:
        await server.execute(f"CREATE USER {user} IDENTIFIED BY 'secret'", f"GRANT SELECT, UPDATE ON {name}.account TO {user}")
    database = SqlDatabase("bank", server.url(name, server.drivers[0], user))
    with pytest.raises(BadRequest, match="As an administrator, run: CREATE TABLE") as refusal:
        await database.open(COORDINATOR)
    await account.execute(*str(refusal.value).partition("run: ")[2].strip(";").split("; "))
    await database.open(COORDINATOR)
    branch = new_branch()
    work = await database.begin(branch, timeout=PATIENCE_S)
    await work.prepare()

    assert BranchResult.COMMITTED == await database.finish(branch, commit=True, details=work.details)
    await database.close()


async def test_concurrently_starting_processes_all_open_the_database(account: Account) -> None:
    await asyncio.gather(*(account.manager() for _ in range(8)))


async def test_a_database_opens_while_another_process_has_created_only_the_first_table(postgresql: Server) -> None:
    """PostgreSQL lets the second CREATE TABLE IF NOT EXISTS wait for the first, and then fails it."""
    async with new_account(postgresql) as account:
        other = SqlDatabase("bank", account.url)
        async with other.engine.begin() as creating:
            await creating.exec_driver_sql((await other.connections.tables(creating)).create()[0])
            opening = asyncio.create_task(account.manager())
            is_waited_for = text("SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))")
            await until(lambda: creating.scalar(is_waited_for), "the other process waits for the table")
        await other.close()
        database = await opening
        work = await database.begin(branch := new_branch(), timeout=PATIENCE_S)
        await work.prepare()

        assert BranchResult.COMMITTED == await database.finish(branch, commit=True, details=work.details)


@pytest.fixture
def unprepared() -> Iterator[Server]:
    class Unprepared(PostgreSQL):
        prepared_count_max = 0

    with running(Unprepared, uuid.uuid4().hex) as server:
        yield server


@pytest.mark.full
async def test_postgresql_without_prepared_transactions_names_the_setting(unprepared: Server) -> None:
    database = SqlDatabase("bank", unprepared.url("", "asyncpg"))
    with pytest.raises(BadRequest, match="set max_prepared_transactions"):
        await database.open(COORDINATOR)
    await database.close()


async def test_a_user_supplied_engine_stays_open(account: Account) -> None:
    engine = create_async_engine(account.url, pool_size=1, max_overflow=0)
    async with engine.connect() as connection:
        await connection.execute(text("SELECT 1"))
        pooled = (await connection.get_raw_connection()).driver_connection
    database = SqlDatabase("bank", engine)
    await database.open(COORDINATOR)
    branch = new_branch()
    work = await database.begin(branch, timeout=PATIENCE_S)
    await work.prepare()
    await database.finish(branch, commit=True, details=work.details)
    await database.close()
    async with engine.connect() as connection:
        is_same = pooled is (await connection.get_raw_connection()).driver_connection
        await connection.execute(text("UPDATE account SET balance = 7"))
        await connection.rollback()  # it is no longer in the driver's autocommit mode
        balance = await connection.scalar(text("SELECT balance FROM account"))
    await engine.dispose()

    assert (True, 0) == (is_same, balance)


async def test_expired_rows_are_removed(account: Account) -> None:
    """Rows that the longest transaction may still need are kept."""
    database = await account.manager()
    old, recent = (
        branch._replace(gid=f"{unix_ms() - age_ms - 86_400_000:012x}{branch.gid[12:]}")
        for branch, age_ms in ((new_branch(), ROW_RETENTION_MS), (new_branch(), TIMEOUT_MS_MAX))
    )

    async def nothing(session: object) -> None: ...

    async def gids() -> list[str]:
        async with database.engine.connect() as connection:
            return list((await connection.execute(text("SELECT gid FROM quorate_branches ORDER BY gid"))).scalars())

    for branch in (old, recent):
        await database.run(branch, Operation.TRY, nothing)
    await database.remove_old(unix_ms())

    assert [recent.gid, "identity"] == await gids()


async def test_an_engine_keeps_the_autocommit_option_of_its_driver(account: Account, tmp_path: Path) -> None:
    url = make_url(account.url)
    url = url.set(drivername=url.drivername.replace("asyncpg", "psycopg"))  # asyncpg has no such option.
    engine = create_async_engine(url, pool_size=1, max_overflow=0, connect_args={"autocommit": True})
    coordinator = Coordinator(data=tmp_path)
    coordinator.database("bank", engine, mode="local")
    async with coordinator, engine.connect() as connection:
        await connection.execute(text("UPDATE account SET balance = 7"))
    async with engine.connect() as connection:
        balance = await connection.scalar(text("SELECT balance FROM account"))
    await engine.dispose()

    assert 7 == balance
