"""AT mode takes the database locks that a statement asks for, and no stronger ones."""

import asyncio
from contextvars import Context

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from quorate.errors import Refused
from quorate.transactions import Database
from quorate.transactions.model.records import row_key
from quorate.transactions.model.resources import BranchId
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, KINDS, SERVERS, START, WAITING, Shop, Stop, change, run, set_lock_wait
from tests.support.waiting import PATIENCE_S, until

NEXT = "SELECT id FROM item ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"


async def read(shop: Shop, statement: str, **values: object) -> object:
    """Reads in a transaction of its own. A statement that waits for a lock fails the test by its timeout."""

    async def work() -> object:
        async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
            return await session.scalar(text(statement), values)

    return await asyncio.create_task(work(), context=Context())


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("shop", SERVERS, indirect=True)
async def test_skip_locked_and_nowait_do_not_wait_for_a_database_lock_or_a_global_lock(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S), shop.database.engine.begin() as other:
        await other.execute(text("SELECT id FROM item WHERE id = 1 FOR UPDATE"))
        assert 2 == await read(shop, NEXT)
        with pytest.raises(DBAPIError):
            await read(shop, "SELECT id FROM item WHERE id = 1 FOR UPDATE NOWAIT")
        async with shop.database.session() as session:
            await run(session, "UPDATE item SET n = 0 WHERE id = 2")
        assert 3 == await read(shop, NEXT)
        with pytest.raises(Refused, match="which is undecided"):
            await read(shop, "SELECT id FROM item WHERE id = 2 FOR UPDATE NOWAIT")


@pytest.mark.parametrize("shop", SERVERS, indirect=True)
async def test_a_locking_read_checks_every_table_and_returns_only_its_own_columns(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, "CREATE TABLE part (id INT PRIMARY KEY, item INT)", "INSERT INTO part VALUES (1, 1), (2, 2)")
    joined = "SELECT n + :tip AS total FROM part JOIN item ON item.id = part.item WHERE part.id = :id ORDER BY total FOR UPDATE NOWAIT"
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S):
        async with shop.database.session() as session:
            await run(session, "UPDATE item SET n = 0 WHERE id = 2")
        assert 11 == await read(shop, joined.replace("NOWAIT", "OF part" if shop.kind == "postgresql" else ""), tip=1, id=1)
        for statement in joined, "SELECT count(*) FROM (SELECT id FROM item WHERE id = :id FOR UPDATE NOWAIT) AS locked":
            with pytest.raises(Refused, match="item 2 is locked"):
                await read(shop, statement, tip=1, id=2)


@pytest.mark.full
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)  # In InnoDB, a plain UPDATE waits here too.
async def test_an_update_does_not_wait_for_a_transaction_that_refers_to_the_row(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, "CREATE TABLE line (item int REFERENCES item ON DELETE CASCADE)")
    async with shop.tx, shop.database.engine.begin() as other:
        await other.execute(text("INSERT INTO line VALUES (1)"))
        for statement in (
            "UPDATE item SET n = n - 1 WHERE id = 1",
            "UPDATE item SET n = n - 1 FROM (VALUES (1)) AS sold (id) WHERE sold.id = item.id",
            "INSERT INTO item (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET n = item.n - 1",
        ):
            await change(shop, statement, lock_s=PATIENCE_S)

    assert [(7,)] == await shop.rows("SELECT n FROM item WHERE id = 1")


@pytest.mark.full
@pytest.mark.parametrize("shop", SERVERS, indirect=True)
async def test_upserts_of_neighbouring_new_keys_do_not_wait_for_each_other(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    upsert = "INSERT INTO item (id) VALUES ({}) " + (
        "ON CONFLICT (id) DO UPDATE SET" if shop.kind == "postgresql" else "ON DUPLICATE KEY UPDATE"
    )
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
        await run(session, f"{upsert.format(4)} n = 1")
        await change(shop, f"{upsert.format(5)} n = 1")

    assert [(5,)] == await shop.rows("SELECT count(*) FROM item")


@pytest.mark.full
@pytest.mark.parametrize("shop", SERVERS, indirect=True)
async def test_a_joined_update_does_not_lock_the_rows_that_it_only_reads_exclusively(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, "CREATE TABLE price (id INT PRIMARY KEY, cents INT)", "INSERT INTO price VALUES (1, 5)")
    update = "UPDATE item JOIN price AS p ON p.id = 1 SET item.n = p.cents WHERE item.id = {}"
    if shop.kind == "postgresql":
        update = "UPDATE item SET n = p.cents FROM price AS p WHERE p.id = 1 AND item.id = {}"
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
        await run(session, update.format(1))
        await change(shop, update.format(2))

    assert [(5,), (5,), (30,)] == await shop.rows("SELECT n FROM item ORDER BY id")


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
async def test_the_undo_locks_rows_in_the_order_of_the_statements(shop: Shop) -> None:
    """Another session has the first row and wants the second. An undo that held the second would deadlock with it."""
    await shop.execute(ITEM, ITEMS)
    async with shop.tx, shop.database.engine.connect() as other:

        async def lock_second_row() -> None:
            await until(lambda: shop.rows(WAITING), "the undo waits")
            try:
                await other.execute(text("SELECT id FROM item WHERE id = 2 FOR UPDATE NOWAIT"))
            finally:
                await other.rollback()

        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S):
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = 0 WHERE id = 1", "DELETE FROM item WHERE id = 2", "INSERT INTO item VALUES (2)")
                await other.execute(text("SELECT id FROM item WHERE id = 1 FOR UPDATE"))
                locking = asyncio.create_task(lock_second_row())
                raise Stop
        await locking


@pytest.mark.parametrize("shop", SERVERS, indirect=True)
async def test_two_processes_that_undo_the_same_branch_do_not_deadlock(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        database, both, arrived = shop.database._resource, asyncio.Barrier(2), []
        find = database.undo_table.find

        async def find_together(*arguments):
            arrived.append(True)
            if len(arrived) <= 2:
                await both.wait()
            return await find(*arguments)

        monkeypatch.setattr(database.undo_table, "find", find_together)
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    await run(session, "DELETE FROM item")
                branch = BranchId(deal._life.log.id, deal.gid, "shop.1")
                assert ["", ""] == await asyncio.gather(database.undo(branch), database.undo(branch))
                raise Stop

    assert START == await shop.rows(ALL)


@pytest.mark.full
@pytest.mark.parametrize("shop", ["sqlite", *(pytest.param(kind, marks=pytest.mark.full) for kind in KINDS[1:3])], indirect=True)
async def test_two_names_for_one_database_share_their_global_locks(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    renamed, write = shop.tx.database("store", shop.url, mode="at"), "UPDATE item SET n = n + 1 WHERE id = 1"

    async def change_in(database: Database) -> None:
        async with shop.tx.begin(timeout=PATIENCE_S) as deal, database.session() as session:
            set_lock_wait(deal, 0)
            await run(session, write)

    async with shop.tx:
        for holder, other in (shop.database, renamed), (renamed, shop.database):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with holder.session() as session:
                    await run(session, write)
                with pytest.raises(Refused, match="item 1 is locked"):
                    await asyncio.create_task(change_in(other), context=Context())
                older_key = row_key(holder.name, "item", ["1" if shop.kind == "postgresql" else 1])
                assert await deal._life.log.taken("0" * 32, [older_key], timeout=PATIENCE_S), "older releases lock by the name alone"

    assert [(12,)] == await shop.rows("SELECT n FROM item WHERE id = 1")
