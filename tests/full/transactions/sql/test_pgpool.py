"""PostgreSQL behind Pgpool-II, which sends every read that it may to a standby that has applied nothing since the set-up."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import sessionmaker

from quorate.sync import Lock, SqlBackend
from quorate.sync.transactions import Coordinator as SyncCoordinator
from quorate.transactions import RolledBack, WriteOutsideAction
from quorate.transactions.application.doctor import examine
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.model.administration import OutcomeLookup
from quorate.transactions.model.encoding import ResultTag
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.resources import Operation
from tests.contracts.resource_manager import COORDINATOR, ResourceManagerContract, new_branch
from tests.support.databases import as_administrator
from tests.support.pgpool import SplitReads, pgpool
from tests.support.transactions.outbox.proxied import assert_relayed_on_notification
from tests.support.transactions.sql.account import Account, add
from tests.support.transactions.sql.ledger import WAYS, Ledger, new_ledger, spend
from tests.support.waiting import PATIENCE_S, until

__all__ = ["pgpool"]


class Stop(Exception):
    pass


@pytest.fixture(params=["asyncpg", "psycopg"])
async def ledger(request: pytest.FixtureRequest, pgpool: SplitReads, tmp_path: Path) -> AsyncIterator[Ledger]:
    """It reads the primary directly. The standby has its accounts, but none of Quorate's tables."""
    async with new_ledger(pgpool.primary, tmp_path, request.param) as made:
        await pgpool.catch_up()
        yield made
    await pgpool.drop_database(make_url(made.url).database)


@pytest.fixture
def proxied(ledger: Ledger, pgpool: SplitReads) -> str:
    return make_url(ledger.url).set(port=pgpool.proxy.port).render_as_string(hide_password=False)


class ProxiedAccount(Account):
    direct: Account

    async def read(self) -> int:
        engine = create_async_engine(self.direct.url, poolclass=NullPool)
        async with engine.connect() as connection:
            return (await connection.execute(text("SELECT balance FROM account"))).scalar_one()


@pytest.fixture(params=["asyncpg", "psycopg"])
async def world(request: pytest.FixtureRequest, pgpool: SplitReads) -> AsyncIterator[ProxiedAccount]:
    """The standby has Quorate's tables, so a stale read returns a wrong answer instead of an error."""
    name = await pgpool.primary.new_database()
    account = ProxiedAccount(pgpool.proxy.url(name, request.param))
    account.direct = Account(pgpool.primary.url(name, request.param))
    await account.direct.create()
    await (await account.direct.manager()).results.prepare()
    await account.direct.close()
    await pgpool.catch_up()
    yield account
    await account.close()
    with suppress(DBAPIError):  # The test has left a branch prepared.
        await pgpool.drop_database(name)


class TestXa(ResourceManagerContract):
    """Covers preparing, listing and recovering branches."""


async def test_the_phases_of_an_action_take_effect_once_and_keep_its_result(world: ProxiedAccount) -> None:
    world.mode = "local"
    database, branch = await world.manager(), new_branch()

    async def work(session: AsyncSession) -> bytes:
        await add(session, 1)
        return b"receipt"

    assert [b"receipt"] * 2 == [await database.try_once(branch, work, bytes) for _ in range(2)]
    assert [b"receipt", None] == [await database.run(branch, Operation.CONFIRM, work) for _ in range(2)]
    assert 2 == await world.read()


async def test_the_outcome_of_a_local_transaction_is_found(world: ProxiedAccount) -> None:
    world.mode = "local"
    database, branch = await world.manager(), new_branch()
    work = await database.begin(branch, timeout=PATIENCE_S)
    await work.prepare()
    await work.commit()

    assert (True, True) == (await database.recorded_commit(branch), await database.settle(branch))


async def test_the_doctor_commits_an_orphan_whose_other_branch_has_committed(world: ProxiedAccount) -> None:
    class RestoredLog:
        id = COORDINATOR

        async def known(self, gid: str) -> OutcomeLookup:
            return OutcomeLookup(ResultTag.UNKNOWN, Outcome.UNKNOWN)

    database, orphan = await world.manager(), new_branch()
    for branch in (other := orphan._replace(branch="2"), orphan):
        work = await database.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 1)
        await work.prepare()
        if branch is other:
            await database.finish(other, commit=True, details={})
    findings = await examine("bank", world.url, RestoredLog(), finish=True, all_addresses={"bank": world.url})

    assert ([], 2) == ([each for each in findings if not each.is_fine], await world.read())


@pytest.mark.parametrize("way", WAYS)
async def test_transactions_read_the_latest_commit_and_roll_back(ledger: Ledger, proxied: str, pgpool: SplitReads, way: str) -> None:
    async def work(session: AsyncSession) -> None:
        balance = await session.scalar(text("SELECT balance FROM account WHERE id = 1"))
        await session.execute(text("UPDATE account SET balance = :balance WHERE id = 1"), {"balance": balance - 10})
        with suppress(IntegrityError):
            async with session.begin_nested():
                await session.execute(text("INSERT INTO account VALUES (1, 0)"))

    async def leaves_standby_idle() -> bool:
        return [] == await as_administrator(pgpool.standby, "SELECT 1 FROM pg_stat_activity WHERE state LIKE 'idle in%'")

    async def is_settled() -> bool:
        return 20 == await ledger.balance()

    async with ledger.application(way, proxied) as application:
        for _ in range(8):  # psycopg prepares a statement after its fifth use.
            await application.commit(work)
        with pytest.raises(Stop):
            async with application.tx.begin():
                await application.work(work)
                raise Stop
        await until(is_settled)
        await until(leaves_standby_idle)


@pytest.mark.parametrize("way", ["xa", "local"])
async def test_a_serializable_transaction_can_fail_at_its_end_without_harm_to_the_next(ledger: Ledger, proxied: str, way: str) -> None:
    async def break_constraint(session: AsyncSession) -> None:
        assert "serializable" == await session.scalar(text("SELECT current_setting('transaction_isolation')"))
        await session.execute(text("INSERT INTO once VALUES (1), (1)"))

    await ledger.execute("CREATE TABLE once (id INT UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    engine = create_async_engine(proxied, isolation_level="SERIALIZABLE", pool_size=2, max_overflow=0)
    async with ledger.application(way, engine) as application:
        for _ in range(3):
            with pytest.raises(RolledBack, match="duplicate key"):
                await application.commit(break_constraint)
            await application.commit(spend)
    await engine.dispose()

    assert 70 == await ledger.balance()


@pytest.mark.parametrize("hint", ["", "/*+ SeqScan(account) */ "])
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "AUTOCOMMIT"])
async def test_reading_sessions_see_the_latest_commit(ledger: Ledger, proxied: str, isolation: str, hint: str) -> None:
    query = text(f"{hint}SELECT balance FROM account WHERE id = 1")

    def read_synchronously() -> list[int]:
        engine = create_engine(make_url(proxied).set(drivername="postgresql+psycopg"), poolclass=NullPool, isolation_level=isolation)
        coordinator = SyncCoordinator(service="shop", data=ledger.data)
        bank = coordinator.database("bank", engine, mode="xa")
        with coordinator, bank.reading_session() as session:
            first = session.scalar(query)
            session.rollback()
            return [first, session.scalar(query)]

    engine = create_async_engine(proxied, isolation_level=isolation)
    await ledger.execute("UPDATE account SET balance = 90")
    async with ledger.application("xa", engine) as application, application.database.reading_session() as session:
        found = [await session.scalar(query) for _ in range(2)]
    await engine.dispose()

    assert [90] * 4 == found + await asyncio.to_thread(read_synchronously)


async def test_a_write_through_another_address_of_the_database_is_noticed(ledger: Ledger, proxied: str) -> None:
    for declared, other in (proxied, ledger.url), (ledger.url, proxied):
        engine = create_async_engine(other, poolclass=NullPool)
        async with ledger.application("xa", declared) as application:
            with pytest.raises(WriteOutsideAction):
                async with application.tx.begin(), engine.begin() as connection:
                    await spend(connection)


async def test_each_message_is_relayed_and_handled_once(ledger: Ledger, proxied: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await assert_relayed_on_notification(proxied, monkeypatch)


async def test_a_signal_that_waits_in_the_outbox_is_seen(ledger: Ledger, proxied: str, pgpool: SplitReads) -> None:
    """A run would otherwise time out although its signal was sent in time."""
    direct, connections = Connections("bank", ledger.url), Connections("bank", proxied)
    await OutboxStore(direct).create()
    await pgpool.catch_up()
    await ledger.execute(
        "INSERT INTO quorate_outbox (id, topic, ordering_key, headers, content_type, body, created_at, attempts, due_at) "
        "VALUES ('1', 'quorate:saga-signal', 'run', 'null', '', '', 0, 0, 0), ('2-x', 'quorate:saga-start', NULL, 'null', '', '', 0, 0, 0)"
    )
    store = OutboxStore(connections)
    found = set(await store.saga_keys()), await store.has_start("-x"), len(await store.signals("run", after_seq=0))
    await direct.close()
    await connections.close()

    assert ({"run", None}, True, 1) == found


async def test_a_new_connection_finds_the_identity_that_the_standby_lacks(ledger: Ledger, proxied: str) -> None:
    async with ledger.application("xa", proxied) as application:
        await asyncio.gather(*(application.commit(spend) for _ in range(4)))

    assert 60 == await ledger.balance()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_synchronous_engine_is_accepted_whichever_server_answers_its_reads(pgpool: SplitReads, tmp_path: Path, driver: str) -> None:
    name = asyncio.run(pgpool.new_database())
    engine = create_engine(pgpool.proxy.url(name, driver), poolclass=NullPool)
    coordinator = SyncCoordinator(service="shop", data=tmp_path)
    bank = coordinator.database("bank", pgpool.primary.url(name, driver), mode="xa", sessionmaker=sessionmaker(engine))
    with coordinator, coordinator.begin(), bank.session() as session:
        session.execute(text("CREATE TABLE made (id INT)"))
    with SqlBackend(engine) as backend, Lock("a", on=backend):
        pass

    assert [(0,)] == asyncio.run(as_administrator(pgpool.primary, "SELECT count(*) FROM made", database=name))
