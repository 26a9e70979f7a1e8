"""Whatever Quorate has reported is still true after the database server has crashed, or the server's settings are refused."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from types import SimpleNamespace
from typing import Any

import pymysql
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.django.durability import exists_durably
from quorate.errors import BadRequest, QuorateError
from quorate.transactions import Outcome
from quorate.transactions.application.outbox.administration import OutboxAdministration
from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from tests.support.databases import MariaDB, MySQL, MySQL8, PostgreSQL, Server, running
from tests.support.transactions.at.shop import Stop
from tests.support.transactions.sql.ledger import WAYS, new_ledger, spend
from tests.support.waiting import PATIENCE_S


class AsynchronousPostgreSQL(PostgreSQL):
    """Writes its log as rarely as possible, so that a crash loses the asynchronous commits."""

    def _command(self) -> list[str]:
        lazy = ["--wal_writer_delay=10s", "--wal_writer_flush_after=1GB", "--bgwriter_lru_maxpages=0", "--autovacuum=off"]
        return [*super()._command(), "--synchronous_commit=off", *lazy]


class LoggingMariaDB(MariaDB):
    def _command(self) -> list[str]:
        return [*super()._command(), "--log-bin=binlog", "--sync-binlog=0"]


INNODB = [MariaDB, LoggingMariaDB, MySQL, MySQL8]


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    with running(request.param, token_hex(4)) as server:
        yield server


async def crash(server: Server) -> None:
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)


@pytest.mark.exhaustive(keep=5)
@pytest.mark.parametrize("server", [AsynchronousPostgreSQL, *INNODB], indirect=True)
@pytest.mark.parametrize("commits", [True, False])
async def test_an_outcome_survives_a_crash(server: Server, tmp_path: Path, commits: bool) -> None:
    ledgers = {}
    for way in WAYS:
        async with new_ledger(server, tmp_path / way) as ledger, ledger.application(way) as application:
            ledgers[way] = ledger
            with suppress(Stop):
                async with application.tx.begin(timeout=PATIENCE_S) as deal:
                    await application.work(spend)
                    if server.kind == "postgresql":
                        await server.execute("CHECKPOINT")  # Phase one is on disk.
                    if not commits:
                        raise Stop
            assert (Outcome.COMMITTED if commits else Outcome.ROLLED_BACK) is deal.outcome
            if server.kind == "postgresql" or way == WAYS[-1]:  # InnoDB takes seconds to restart.
                await crash(server)
    for way, ledger in ledgers.items():
        assert (way, 90 if commits else 100) == (way, await ledger.balance())
        await ledger.engine.dispose()


@pytest.mark.parametrize("server", [AsynchronousPostgreSQL], indirect=True)
@pytest.mark.parametrize("driver", PostgreSQL.drivers)
async def test_the_rows_of_an_opened_database_survive_a_crash(server: Server, tmp_path: Path, driver: str) -> None:
    async with new_ledger(server, tmp_path, driver) as ledger, ledger.application("local"):
        await crash(server)
        await ledger.engine.dispose()

        assert 1 == await ledger.scalar("SELECT count(*) FROM quorate_coordinator")


@pytest.mark.parametrize("server", [AsynchronousPostgreSQL], indirect=True)
async def test_the_transaction_of_a_claimed_message_survives_a_crash(server: Server, tmp_path: Path) -> None:
    async with new_ledger(server, tmp_path) as ledger:
        connections = Connections("bank", ledger.engine)
        store = OutboxStore(connections)
        await store.create()
        async with AsyncSession(ledger.engine) as session, session.begin():
            await spend(session)
            await store.add(await session.connection(), OutboxMessage("1", "orders", b"1"), 0)
        assert 1 == len(await store.claim(1, PATIENCE_S))
        await crash(server)
        await ledger.engine.dispose()

        assert 90 == await ledger.balance()


@pytest.mark.parametrize("server", INNODB, indirect=True)
@pytest.mark.parametrize("way", WAYS)
async def test_nothing_commits_while_innodb_does_not_write_its_log(server: Server, tmp_path: Path, way: str) -> None:
    async with new_ledger(server, tmp_path) as ledger:
        try:
            async with ledger.application(way) as application:
                await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
                with pytest.raises(QuorateError, match="SET GLOBAL innodb_flush_log_at_trx_commit = 1"):
                    await application.commit(spend, timeout=3)
            with pytest.raises(BadRequest, match="database bank: innodb_flush_log_at_trx_commit is 0"):
                async with ledger.application(way):
                    pass
        finally:
            await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 2")

        assert 100 == await ledger.balance()


@pytest.mark.parametrize("server", [MariaDB], indirect=True)
async def test_a_rollback_and_the_relay_wait_until_innodb_writes_its_log_again(server: Server, tmp_path: Path) -> None:
    async with new_ledger(server, tmp_path) as ledger, ledger.application("at") as application:
        connections = Connections("bank", ledger.engine)
        store = OutboxStore(connections)
        await store.create()
        async with ledger.engine.begin() as connection:
            await store.add(connection, OutboxMessage("1", "orders", b"1"), 0)
        try:
            with suppress(Stop):
                async with application.tx.begin(timeout=3) as deal:
                    await application.work(spend)
                    await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
                    raise Stop
            assert Outcome.ROLLING_BACK is deal.outcome
            with pytest.raises(QuorateError, match="innodb_flush_log_at_trx_commit is 0"):
                await store.claim(1, PATIENCE_S)
            assert 1 == (await OutboxAdministration(connections).status()).waiting
        finally:
            await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 2")

        assert Outcome.ROLLED_BACK is await application.tx.outcome(deal.gid, timeout=PATIENCE_S)
        assert 100 == await ledger.balance()


@pytest.mark.parametrize("server", [MariaDB], indirect=True)
async def test_the_last_statement_of_a_django_action_checks_innodbs_log(server: Server) -> None:
    with pymysql.connect(host="127.0.0.1", port=server.port, user="admin", password="secret") as driver:
        connection: Any = SimpleNamespace(vendor="mysql", cursor=driver.cursor)
        assert exists_durably(connection, "SELECT %s", (1,))
        await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
        try:
            with pytest.raises(QuorateError, match="innodb_flush_log_at_trx_commit is 0"):
                exists_durably(connection, "SELECT %s", (1,))
        finally:
            await server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 2")


@pytest.mark.parametrize("server", [LoggingMariaDB, MySQL8], indirect=True)
async def test_settings_that_only_a_power_failure_exposes_are_reported(server: Server) -> None:
    connections = Connections("bank", server.url(await server.new_database(), server.drivers[0]))
    async with connections.control() as connection:
        found = await connections.dialect.durability(connection)
    await connections.close()

    assert "set innodb_flush_log_at_trx_commit = 1 and sync_binlog = 1" == found.remedy
