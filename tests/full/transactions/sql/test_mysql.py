"""What is particular to MySQL. The contract suites in tests/integration run on it too, in the full suite."""

import uuid
from contextlib import suppress

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.errors import QuorateError, Unavailable
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchResult
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.support.databases import Server
from tests.support.transactions.sql.ledger import SPEND, Ledger, on, spend
from tests.support.waiting import PATIENCE_S, doubling


async def cipher_of(url: str) -> str:
    connections = Connections("bank", url)
    try:
        async with connections.control() as connection:
            return (await connection.exec_driver_sql("SHOW STATUS LIKE 'Ssl_cipher'")).one()[1]
    finally:
        await connections.close()


@on("mysql:xa,local mysql8-aiomysql:xa,local mariadb:xa")
async def test_the_server_releases_the_locks_of_a_client_that_is_paused(ledger: Ledger, way: str) -> None:
    database = SqlDatabase("bank", ledger.url, mode=way)
    await database.open(COORDINATOR)
    for timeout_s in doubling(1, "the client writes before its transaction times out"):
        work = await database.begin(new_branch(), timeout=timeout_s)
        with suppress(DBAPIError):
            await spend(work.session)
            break
        await work.abandon()
    await ledger.execute(f"SET innodb_lock_wait_timeout = {PATIENCE_S:.0f}", str(SPEND))
    with pytest.raises(QuorateError):
        await work.prepare()
    await work.abandon()
    await database.close()

    assert 90 == await ledger.balance()


@on("mysql:xa,local mysql8:xa")
async def test_a_connection_returns_to_its_pool_with_its_own_wait_timeout(ledger: Ledger, way: str) -> None:
    engine = create_async_engine(ledger.url, pool_size=1, max_overflow=0, connect_args={"init_command": "SET wait_timeout = 4321"})
    async with ledger.application(way, engine) as application:
        await application.commit(spend)
    async with engine.connect() as connection:
        assert 4321 == await connection.scalar(text("SELECT @@wait_timeout"))
    await engine.dispose()


@pytest.mark.parametrize("ledger", ["mysql", "mysql8"], indirect=True)
@pytest.mark.parametrize("detaches", ["ON", "OFF"])
@pytest.mark.parametrize("is_own", [True, False])
async def test_a_branch_is_finished_whatever_xa_detach_on_prepare_is(ledger: Ledger, detaches: str, is_own: bool) -> None:
    engine = create_async_engine(ledger.url, connect_args={"init_command": f"SET xa_detach_on_prepare = {detaches}"})
    first, second = SqlDatabase("bank", engine), SqlDatabase("bank", engine)
    for database in (first, second):
        await database.open(COORDINATOR)
    work = await first.begin(branch := new_branch(), timeout=PATIENCE_S)
    await spend(work.session)
    await work.prepare()

    assert BranchResult.COMMITTED is await (first if is_own else second).finish(branch, commit=True, details=work.details)
    assert BranchResult.COMMITTED is await first.finish(branch, commit=True, details=work.details)
    assert 90 == await ledger.balance()
    for database in (first, second):
        await database.close()
    await engine.dispose()


@pytest.mark.parametrize("ledger", ["mysql", "mysql-aiomysql", "mysql8"], indirect=True)
async def test_a_user_logs_in_for_the_first_time_with_caching_sha2_password(ledger: Ledger) -> None:
    user = f"u{uuid.uuid4().hex[:8]}"
    await ledger.execute(f"CREATE USER {user} IDENTIFIED WITH caching_sha2_password BY 'secret'")

    await cipher_of(make_url(ledger.url)._replace(username=user, database=None).render_as_string(hide_password=False))


@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_ssl_mode_takes_effect(mysql: Server, driver: str) -> None:
    """The server has made its own certificate, which names no host."""
    url, authority = mysql.url("", driver), mysql.folder / "data" / "ca.pem"

    assert "" == await cipher_of(f"{url}?ssl-mode=DISABLED")
    for parameters in ("ssl-mode=PREFERRED", "sslmode=required", f"ssl-mode=VERIFY_CA&ssl-ca={authority}"):
        assert await cipher_of(f"{url}?{parameters}")
    for parameters in ("ssl-mode=VERIFY_CA", "ssl=true", f"ssl-mode=VERIFY_IDENTITY&ssl-ca={authority}"):
        with pytest.raises(Unavailable):
            await cipher_of(f"{url}?{parameters}")
