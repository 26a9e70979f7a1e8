"""The settings with which Quorate's commits run. tests/full/transactions/sql/test_crashes.py crashes real servers."""

from pathlib import Path

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from quorate.errors import BadRequest
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from tests.support.transactions.sql.ledger import Ledger, on, spend

REQUIRE_LEVEL = """
    CREATE FUNCTION require() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        ASSERT current_setting('synchronous_commit') = TG_ARGV[0], current_setting('synchronous_commit'); RETURN NULL;
    END $$
"""


def checked_at_commit(table: str, level: str) -> str:
    """Returns a statement that makes the commit of a write to the table fail unless synchronous_commit has the given value."""
    when = f"AFTER INSERT OR UPDATE ON {table} INITIALLY DEFERRED"
    return f"CREATE CONSTRAINT TRIGGER require {when} FOR EACH ROW EXECUTE FUNCTION require('{level}')"


@pytest.mark.full(keep=1)
@on("postgresql:xa,local,action", "postgresql-psycopg:xa,local,action")
@pytest.mark.parametrize(("chosen", "expected"), [("off", "on"), pytest.param("remote_apply", "remote_apply", marks=pytest.mark.full)])
async def test_a_session_can_strengthen_its_commit_but_cannot_turn_it_off(ledger: Ledger, way: str, chosen: str, expected: str) -> None:
    async def work(session: AsyncSession) -> None:
        await spend(session)
        await session.execute(text(f"SET LOCAL synchronous_commit = {chosen}"))

    await ledger.execute(REQUIRE_LEVEL, checked_at_commit("account", expected))
    async with ledger.application(way) as application:
        await application.commit(work)

    assert 90 == await ledger.balance()


@pytest.mark.parametrize("ledger", ["postgresql", "postgresql-psycopg"], indirect=True)
async def test_the_writes_of_a_control_connection_and_of_the_relay_commit_synchronously(ledger: Ledger) -> None:
    turn_off = f"ALTER DATABASE {ledger.engine.url.database} SET synchronous_commit = off"
    await ledger.execute(REQUIRE_LEVEL, checked_at_commit("account", "on"), turn_off)
    connections = Connections("bank", ledger.url)
    for opened in connections.control, OutboxStore(connections).transaction:
        async with opened() as connection:
            await connection.execute(text("UPDATE account SET balance = balance - 10"))
    async with connections.control() as connection:
        assert "synchronous_commit = off (Quorate turns it on" in str(await connections.dialect.durability(connection))
    await connections.close()

    assert 80 == await ledger.balance()


def engine_with(url: str, *pragmas: str) -> AsyncEngine:
    engine = create_async_engine(url)
    event.listen(engine.sync_engine, "connect", lambda connection, _: [connection.cursor().execute(f"PRAGMA {each}") for each in pragmas])
    return engine


@on("sqlite:local", "sqlite:action")
@pytest.mark.parametrize(
    "pragmas",
    [["synchronous = NORMAL", "journal_mode = WAL"], pytest.param(["synchronous = NORMAL"], marks=pytest.mark.full)],
    ids=["WAL", "DELETE"],
)
async def test_sqlite_flushes_quorates_commits_and_keeps_the_applications_setting(ledger: Ledger, way: str, pragmas: list[str]) -> None:
    engine, seen = engine_with(ledger.url, *pragmas), []

    async def work(session: AsyncSession) -> None:
        seen.append(await session.scalar(text("PRAGMA synchronous")))

    async with ledger.application(way, engine) as application:
        await application.commit(work)
        async with AsyncSession(engine) as session:
            await work(session)
    await engine.dispose()

    assert [3, 1] == seen


@pytest.mark.parametrize("mode", ["OFF", pytest.param("MEMORY", marks=pytest.mark.full)])
async def test_sqlite_without_a_journal_on_disk_is_refused(tmp_path: Path, mode: str) -> None:
    ledger = Ledger(f"sqlite+aiosqlite:///{tmp_path}/bank.db", tmp_path / "log")
    engine = engine_with(ledger.url, f"journal_mode = {mode}")
    with pytest.raises(BadRequest, match=f"journal_mode is {mode}.*WAL or DELETE"):
        async with ledger.application("at", engine):
            pass
    await engine.dispose()
