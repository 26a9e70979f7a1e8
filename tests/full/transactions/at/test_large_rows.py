"""AT mode near max_allowed_packet: a session is undone exactly or refused with the size, and no rollback is left pending."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from secrets import token_hex

import pytest
from sqlalchemy import text

from quorate.transactions import Outcome
from tests.support.databases import MariaDB, MySQL, MySQL8, Server, running
from tests.support.transactions.at.shop import Shop, Stop, run
from tests.support.waiting import PATIENCE_S

LIMIT = 2**20
TOO_LARGE = rf"takes [\d,]+ bytes, but max_allowed_packet is {LIMIT:,}"
TABLES = (
    "CREATE TABLE file (id INT PRIMARY KEY, n INT, data LONGBLOB, note LONGTEXT)",
    "CREATE TABLE journal (line MEDIUMTEXT, KEY (line(10)))",
    "CREATE TABLE plain (line TEXT)",
    "CREATE TABLE number (n INT PRIMARY KEY)",
    f"INSERT INTO number VALUES {', '.join(f'({n})' for n in range(1, 101))}",
    "INSERT INTO file SELECT n, 0, REPEAT('a', 20000), '' FROM number",
)


@pytest.fixture(scope="module", params=[MariaDB, MySQL, MySQL8])
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    with running(request.param, token_hex(4)) as server:
        yield server


async def set_limit(server: Server, shop: Shop, limit: int) -> None:
    await server.execute(f"SET GLOBAL max_allowed_packet = {limit}")
    await shop.database.engine.dispose()
    await shop.close()


@pytest.fixture(params=MariaDB.drivers)
async def shop(request: pytest.FixtureRequest, server: Server, tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop(server.kind, server.url(await server.new_database(), request.param), tmp_path / "log")
    await set_limit(server, shop, LIMIT)
    await shop.execute(*TABLES)
    yield shop
    await shop.close()


@pytest.mark.exhaustive(keep=2)
async def test_sessions_just_below_the_limit_are_undone(shop: Shop) -> None:
    async with shop.tx:
        await shop.assert_undone("file", "UPDATE file SET data = REPEAT('b', 490000) WHERE id = 1")
        await shop.assert_undone("file", *(f"DELETE FROM file WHERE id % 4 = {rest}" for rest in range(4)))
        await shop.assert_undone("plain", "INSERT INTO plain SELECT CONCAT(n, REPEAT('c', 5000)) FROM number")
        await shop.assert_undone("journal", "INSERT INTO journal VALUES (REPEAT('c', 500000))")


async def test_a_larger_session_is_refused_before_it_commits(shop: Shop) -> None:
    await shop.execute("INSERT INTO plain SELECT CONCAT(n, REPEAT('c', 20000)) FROM number")
    async with shop.tx:
        for statement in (
            "UPDATE file SET data = REPEAT('b', 600000) WHERE id = 1",
            "DELETE FROM file",
            "DELETE FROM plain",
            "INSERT INTO journal SELECT line FROM plain",
        ):
            await shop.assert_refused(TOO_LARGE, statement)

    assert [(2_000_000, 100, 0)] == await shop.rows(
        "SELECT SUM(LENGTH(data)), (SELECT COUNT(*) FROM plain), (SELECT COUNT(*) FROM journal) FROM file"
    )


async def test_a_batch_that_the_driver_would_split_is_split(shop: Shop) -> None:
    rows = [{"id": id, "note": "x" * 20_000} for id in range(1, 101)]
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
        await session.execute(text("INSERT INTO file (id, note) VALUES (:id, :note) ON DUPLICATE KEY UPDATE id = id"), rows[:20])
        await session.execute(text("INSERT IGNORE INTO file (id, note) VALUES (:id, :note)"), rows)


@pytest.mark.exhaustive(keep=4)
@pytest.mark.parametrize("column", ["data", "note"])
async def test_a_stored_value_above_the_limit_is_neither_truncated_nor_lost(server: Server, shop: Shop, column: str) -> None:
    await set_limit(server, shop, 4 * LIMIT)
    await shop.execute(f"UPDATE file SET {column} = REPEAT('a', {2 * LIMIT}) WHERE id = 1")
    await set_limit(server, shop, LIMIT)
    async with shop.tx:
        await shop.assert_undone("file", "UPDATE file SET n = 1 WHERE id = 1")
        await shop.assert_refused(TOO_LARGE, "DELETE FROM file WHERE id = 1")
        await shop.assert_refused(TOO_LARGE, f"UPDATE file SET {column} = LEFT({column}, {LIMIT}) WHERE id = 1")
        await shop.assert_refused("max_allowed_packet", f"INSERT IGNORE INTO file (id) VALUES (1) ON DUPLICATE KEY UPDATE {column} = ''")


@pytest.mark.exhaustive(keep=4)
@pytest.mark.parametrize(("size", "outcome"), [(20_000, Outcome.ROLLED_BACK), (900_000, Outcome.MIXED)])
async def test_a_rollback_ends_although_the_limit_has_been_lowered(server: Server, shop: Shop, size: int, outcome: Outcome) -> None:
    await set_limit(server, shop, 16 * LIMIT)
    await shop.execute(f"UPDATE file SET data = REPEAT('a', {size}) WHERE id = 1")
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    await run(session, "DELETE FROM file")
                await set_limit(server, shop, LIMIT)
                raise Stop

    assert outcome is deal.outcome
    assert (outcome is Outcome.MIXED) == ("max_allowed_packet" in str(deal.differences))
    assert [(0 if outcome is Outcome.MIXED else 100,)] == await shop.rows("SELECT COUNT(*) FROM file")


async def test_a_batch_can_be_larger_than_one_packet(shop: Shop) -> None:
    before = await shop.rows("SELECT * FROM file")
    batch = [{"id": id, "note": "b" * 30_000} for id in range(1, 101)]
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    result = await session.execute(text("UPDATE file SET n = LENGTH(:note) WHERE id = :id"), batch)
                assert (100, [(30_000,)]) == (result.rowcount, await shop.rows("SELECT DISTINCT n FROM file"))
                raise Stop

    assert (Outcome.ROLLED_BACK, before) == (deal.outcome, await shop.rows("SELECT * FROM file"))
