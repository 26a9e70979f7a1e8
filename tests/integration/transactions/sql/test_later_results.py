"""An error in any result of a statement reaches the application or prevents the commit, in every mode and with every driver."""

from contextlib import suppress

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError, IntegrityError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest, QuorateError
from tests.support.transactions.sql.ledger import SPEND, Ledger, on, spend

DUPLICATE = "INSERT INTO account VALUES (2, 0)"
ROUTINES = (
    f"CREATE PROCEDURE report_and_fail() BEGIN SELECT 1; {DUPLICATE}; END",
    "CREATE PROCEDURE report_twice() BEGIN SELECT 7 AS first; UPDATE account SET balance = 1 WHERE id = 2; SELECT 8; END",
)
FAILS_IN_LAST_ROW = "SELECT a.id, (SELECT b.id FROM account b WHERE b.id <= 1 + (a.id = 20)) FROM account a ORDER BY a.id"
MYSQL = "mariadb:xa,local,action mariadb-aiomysql:xa,local,action mysql:xa,local,action mysql8-aiomysql:xa,local,action"


async def close_unread(session: AsyncSession, sql: str) -> None:
    await (await session.stream(text(sql))).close()


async def read_all(session: AsyncSession, sql: str) -> None:
    await (await session.stream(text(sql))).all()


USES = {
    "stacked": lambda session: session.execute(text(f"{SPEND}; {DUPLICATE}")),
    "after rows": lambda session: session.execute(text(f"SELECT 1; {DUPLICATE};")),
    "third": lambda session: session.execute(text(f"{SPEND}; {SPEND}; {DUPLICATE}")),
    "many": lambda session: session.execute(text(f"{SPEND}; INSERT INTO account VALUES (:id, 0)"), [{"id": 30}, {"id": 2}]),
    "procedure": lambda session: session.execute(text("CALL report_and_fail()")),
    "streamed stack": lambda session: read_all(session, f"SELECT 1; {DUPLICATE}"),
    "streamed procedure": lambda session: read_all(session, "CALL report_and_fail()"),
    "closed stream": lambda session: close_unread(session, FAILS_IN_LAST_ROW),
    "abandoned stream": lambda session: session.stream(text(FAILS_IN_LAST_ROW)),
}


@on("mariadb:xa", f"{MYSQL.replace('mariadb:xa,', 'mariadb:')} mariadb:at mysql:at")
@pytest.mark.filterwarnings("ignore:Previous unbuffered result")
async def test_no_error_of_a_later_result_is_lost(ledger: Ledger, way: str) -> None:
    await ledger.execute(*ROUTINES)
    committed = []
    async with ledger.application(way) as application:
        for name, use in USES.items():

            async def work(session: AsyncSession, use=use) -> None:
                await spend(session)
                await use(session)

            with suppress(QuorateError, DBAPIError):
                await application.commit(work)
                committed.append(name)
        await application.commit(spend)

    assert ([], 90) == (committed, await ledger.balance())


@on("", "postgresql postgresql-psycopg sqlite:local,action,at")
async def test_stacked_statements_fail_as_a_whole_in_other_databases(ledger: Ledger, way: str) -> None:
    async with ledger.application(way) as application:
        with pytest.raises((DBAPIError, BadRequest)):
            await application.commit(USES["stacked"])

    assert 100 == await ledger.balance()


@on("mariadb:action", MYSQL.replace("mariadb:xa,local,action", "mariadb:xa,local"))
async def test_a_statement_returns_its_first_result_and_raises_a_later_error_itself(ledger: Ledger, way: str) -> None:
    await ledger.execute(*ROUTINES, "CREATE TABLE note (id INT AUTO_INCREMENT PRIMARY KEY, body TEXT)")

    async def work(session: AsyncSession) -> None:
        assert [{"first": 7}] == (await session.execute(text("CALL report_twice()"))).mappings().all()
        inserted = await session.execute(text("INSERT INTO note (body) VALUES ('a; b'), (''); DO 0"))
        assert (2, 1) == (inserted.rowcount, inserted.lastrowid)
        with pytest.raises(IntegrityError, match="Duplicate"):
            async with session.begin_nested():
                await USES["stacked"](session)
        with pytest.raises(Exception, match="more than 1 row"):
            await read_all(session, FAILS_IN_LAST_ROW)
        await spend(session)

    async with ledger.application(way) as application:
        await application.commit(work)

    assert (90, 1) == (await ledger.balance(), await ledger.scalar("SELECT balance FROM account WHERE id = 2"))


@on("mariadb:local", "mariadb-aiomysql:local mysql:local")
@pytest.mark.filterwarnings("ignore:Previous unbuffered result")
async def test_no_error_is_lost_on_an_ordinary_connection_which_steps_and_the_outbox_use(ledger: Ledger, way: str) -> None:
    await ledger.execute(*ROUTINES)
    committed = []
    async with ledger.application(way) as application:
        for name, use in (*USES.items(), ("no error", lambda session: read_all(session, "SELECT 1; SELECT 2"))):
            with suppress(SQLAlchemyError):
                async with AsyncSession(application.database.engine) as session, session.begin():
                    await spend(session)
                    await use(session)
                committed.append(name)

    assert (["no error"], 90) == (committed, await ledger.balance())
