"""When the server or a statement ends the local transaction, the reported outcome is still true."""

import asyncio
import uuid
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.errors import BadRequest, QuorateError, Refused
from quorate.transactions import Coordinator, DuplicateTransaction, Mixed, Outcome, allow_writes
from tests.support.databases import MariaDB, running
from tests.support.transactions.sql.ledger import SPEND, Application, Ledger, Work, new_ledger, on, spend
from tests.support.transactions.sql.lock_waits import has_lock_wait
from tests.support.waiting import until

SECOND = text("UPDATE account SET balance = balance + 10 WHERE id = 2")
MYSQL = "mysql:xa,local,action mysql8-aiomysql:xa,local,action"


async def lose_a_deadlock(ledger: Ledger, session: AsyncSession) -> None:
    """Spends, and then catches the error of a deadlock. InnoDB spares the other transaction, which has changed more rows."""
    await spend(session)
    async with allow_writes(), ledger.engine.connect() as other:
        await other.execute(text("UPDATE account SET balance = 0 WHERE id >= 2"))
        waiting = asyncio.create_task(other.execute(SPEND))
        await until(lambda: has_lock_wait(ledger.engine), "the other transaction waits")
        with pytest.raises(OperationalError, match="Deadlock"):
            await session.execute(SECOND)
        await waiting


@on("mariadb:action", f"mariadb:xa,local,at mariadb-aiomysql:action,xa {MYSQL}")
@pytest.mark.parametrize("retries", [True, pytest.param(False, marks=pytest.mark.full)])
async def test_a_caught_deadlock_rolls_the_transaction_back(ledger: Ledger, way: str, retries: bool) -> None:
    """With autocommit on, a retried statement would even commit by itself."""

    async def work(session: AsyncSession) -> None:
        await lose_a_deadlock(ledger, session)
        if retries:
            await session.execute(SECOND)

    engine = create_async_engine(ledger.url, isolation_level="AUTOCOMMIT")
    async with ledger.application(way, engine) as application:
        with pytest.raises(Refused, match="rolled back the whole transaction after this error: Deadlock"):
            await application.commit(work)
        await application.commit(spend)
    await engine.dispose()

    assert (90, 100) == (await ledger.balance(), await ledger.scalar("SELECT balance FROM account WHERE id = 2"))


@pytest.mark.full
@pytest.mark.parametrize("way", ["xa", "action"])
@pytest.mark.parametrize("rolls_back", [True, False])
async def test_a_caught_lock_timeout_ends_the_transaction_only_if_the_server_says_so(tmp_path: Path, way: str, rolls_back: bool) -> None:
    class Configured(MariaDB):
        def _command(self) -> list[str]:
            return [*super()._command(), f"--innodb-rollback-on-timeout={int(rolls_back)}"]

    async def work(session: AsyncSession) -> None:
        await spend(session)
        async with allow_writes(), ledger.engine.connect() as other:
            await other.execute(SECOND)
            with pytest.raises(OperationalError, match="Lock wait timeout"):
                await session.execute(text("SELECT balance FROM account WHERE id = 2 FOR UPDATE NOWAIT"))

    with running(Configured, uuid.uuid4().hex) as server:
        async with new_ledger(server, tmp_path) as ledger, ledger.application(way) as application:
            has_committed = False
            with suppress(QuorateError):
                await application.commit(work)
                has_committed = True

            assert (not rolls_back, 100 if rolls_back else 90) == (has_committed, await ledger.balance())


@on("sqlite:action", "sqlite:local,at")
async def test_a_caught_error_after_which_sqlite_rolls_back_ends_the_transaction(ledger: Ledger, way: str) -> None:
    await ledger.execute("CREATE TABLE receipt (id INTEGER PRIMARY KEY, total INT NOT NULL ON CONFLICT ROLLBACK)")

    async def work(session: AsyncSession) -> None:
        await spend(session)
        with suppress(IntegrityError):
            await session.execute(text("INSERT INTO receipt (id, total) VALUES (1, NULL)"))
        await spend(session)

    async with ledger.application(way) as application:
        with pytest.raises(QuorateError, match="rolled back the whole transaction"):
            await application.commit(work)

    assert 100 == await ledger.balance()


@pytest.mark.full
@on("postgresql:xa mariadb:action sqlite:local", f"postgresql:local,action postgresql-psycopg:xa mariadb:xa,local {MYSQL}")
async def test_a_statement_that_would_end_the_transaction_is_refused_before_it_runs(ledger: Ledger, way: str) -> None:
    statements = ["COMMIT", "/* done */ rollback"]
    if ledger.engine.name in ("mariadb", "mysql"):
        statements += ["CREATE TABLE other (n INT)", "TRUNCATE account", "BEGIN", "DO 1; COMMIT", "SET autocommit = 1"]

    async def work(session: AsyncSession) -> None:
        await spend(session)
        for statement in statements:
            with pytest.raises(BadRequest, match="would end the database transaction"):
                await session.execute(text(statement))
        assert 100 == await ledger.balance()
        await session.execute(text("SAVEPOINT part"))
        await spend(session)
        await session.execute(text("ROLLBACK TO SAVEPOINT part"))

    async with ledger.application(way) as application:
        await application.commit(work)

    assert 90 == await ledger.balance()


@on("mariadb:local", f"mariadb:xa,action {MYSQL}")
async def test_a_stored_procedure_cannot_commit_the_transaction(ledger: Ledger, way: str) -> None:
    await ledger.execute(
        f"CREATE PROCEDURE spend() {SPEND}",
        "CREATE PROCEDURE commits() BEGIN IF 1 THEN COMMIT; END IF; END",
        "CREATE PROCEDURE spend_and_commit() BEGIN CALL spend(); CALL commits(); END",
    )
    async with ledger.application(way) as application:
        await application.commit(lambda session: session.execute(text("CALL spend()")))
        with pytest.raises((BadRequest, DBAPIError), match=r"COMMIT in the procedure commits|XAER_RMFAIL"):
            await application.commit(lambda session: session.execute(text("CALL spend_and_commit()")))

    assert 90 == await ledger.balance()


@on("postgresql:xa", "postgresql:local,action,at postgresql-psycopg:local mariadb:action,local,at mysql:local,action")
async def test_a_rollback_on_the_drivers_own_connection_is_detected(ledger: Ledger, way: str) -> None:
    async def work(session: AsyncSession) -> None:
        await spend(session)
        driver = (await (await session.connection()).get_raw_connection()).driver_connection
        if ledger.engine.name == "postgresql":
            await driver.execute("ROLLBACK")
        else:  # The server's status shows an open transaction afterwards, but it is another one.
            await driver.rollback()
            await driver.begin()
        await spend(session)

    async with ledger.application(way) as application:
        with pytest.raises(QuorateError, match=r"could not be checked beforehand|a dry run of its undo failed"):
            await application.commit(work)

    assert 100 == await ledger.balance()


@on("postgresql:xa", "postgresql:local,action mariadb:xa,local,action sqlite:local")
async def test_a_savepoint_that_is_left_open_commits_with_the_transaction(ledger: Ledger, way: str) -> None:
    async def work(session: AsyncSession) -> None:
        await session.begin_nested()
        await spend(session)

    async with ledger.application(way) as application:
        await application.commit(work)

    assert 90 == await ledger.balance()


async def outcome_after_failure(application: Application, work: Work) -> tuple[Outcome, str]:
    with pytest.raises(LookupError):
        async with application.tx.begin() as deal:
            await application.work(work)
            raise LookupError
    return deal.outcome, "; ".join(deal.differences)


@on("mariadb:xa", "mariadb:local mariadb-aiomysql:xa,local mysql8:xa,local")
async def test_a_rollback_that_leaves_a_write_to_a_myisam_table_is_mixed(ledger: Ledger, way: str) -> None:
    await ledger.execute("CREATE TABLE audit (n INT) ENGINE = MyISAM")

    async def audited(session: AsyncSession) -> None:
        await spend(session)
        await session.execute(text("INSERT INTO audit VALUES (1)"))

    async def with_temporary_table(session: AsyncSession) -> None:
        await session.execute(text("CREATE TEMPORARY TABLE scratch (n INT)"))
        await session.execute(text("INSERT INTO scratch VALUES (1)"))
        await session.execute(text("DROP TEMPORARY TABLE scratch"))

    async with ledger.application(way) as application:
        outcome, differences = await outcome_after_failure(application, audited)
        assert (Outcome.ROLLED_BACK, "") == await outcome_after_failure(application, spend)
        if (ledger.engine.name, way) != ("mysql", "xa"):  # MySQL refuses temporary tables there.
            assert (Outcome.ROLLED_BACK, "") == await outcome_after_failure(application, with_temporary_table)

    assert (Outcome.MIXED, 100, 1) == (outcome, await ledger.balance(), await ledger.scalar("SELECT count(*) FROM audit"))
    assert differences.startswith("bank: its writes to non-transactional tables")


@on("", "mariadb:xa mysql:xa")
async def test_a_prepared_branch_that_has_written_to_a_myisam_table_is_mixed(ledger: Ledger, way: str) -> None:
    await ledger.execute("CREATE TABLE audit (n INT) ENGINE = MyISAM")
    application = Application(Coordinator(data=ledger.data, service="shop"), way, ledger.url)
    other = application.tx.database("other", ledger.url, mode="xa")
    async with application.tx:
        with pytest.raises(Mixed, match="non-transactional"):
            async with application.tx.begin() as tx, other.session() as failing:
                await application.work(lambda session: session.execute(text("INSERT INTO audit VALUES (1)")))
                await failing.execute(SECOND)
                await failing.invalidate()  # This branch votes no while the first one is prepared.
        assert Outcome.MIXED == await application.tx.outcome(tx.gid)


@on("mariadb:xa", "mysql8:xa")
async def test_a_write_to_a_myisam_table_that_remains_keeps_the_idempotency_key(ledger: Ledger, way: str) -> None:
    await ledger.execute("CREATE TABLE audit (n INT) ENGINE = MyISAM")
    async with ledger.application(way) as application:
        with pytest.raises(LookupError):
            async with application.tx.begin(idempotency_key="7") as tx:
                await application.work(lambda session: session.execute(text("INSERT INTO audit VALUES (1)")))
                raise LookupError
        with pytest.raises(DuplicateTransaction, match="mixed"):
            async with application.tx.begin(idempotency_key="7"):
                pass

        assert (Outcome.MIXED, 1) == (await application.tx.outcome(tx.gid), len(tx.differences))


@on("mariadb:local", "postgresql:xa,local postgresql-psycopg:local mysql:local sqlite:local")
async def test_a_rollback_after_a_commit_that_could_not_be_refused_is_mixed(ledger: Ledger, way: str) -> None:
    is_mysql = ledger.engine.name in ("mariadb", "mysql")

    async def work(session: AsyncSession) -> None:
        await spend(session)
        driver = (await (await session.connection()).get_raw_connection()).driver_connection
        await (driver.commit() if is_mysql else driver.execute("COMMIT"))
        if is_mysql:
            await driver.begin()

    async with ledger.application(way) as application:
        outcome, differences = await outcome_after_failure(application, work)
        with pytest.raises(Mixed, match="could not be checked beforehand"):
            await application.commit(work)

    assert (Outcome.MIXED, 80) == (outcome, await ledger.balance())
    assert "could not be checked beforehand" in differences
