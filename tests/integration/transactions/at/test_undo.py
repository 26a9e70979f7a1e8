"""On each database, the changes of a local transaction are undone if the global transaction rolls back."""

import asyncio
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from sqlalchemy.exc import DBAPIError

from quorate.errors import BadRequest, Refused
from quorate.transactions import Outcome, RolledBack
from quorate.transactions.application.at.resource_manager import ATDatabase
from quorate.transactions.application.at.undo_table import UndoTable
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.errors import Closed
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop, Stop, change, in_gate_on, run
from tests.support.waiting import PATIENCE_S, until

SESSIONS = [
    ["UPDATE item SET n = n - 1, name = 'x' WHERE n > 10"],
    ["UPDATE item SET n = n + 1", "UPDATE item SET n = n * 2, name = NULL WHERE id = 1", "UPDATE item SET name = 'y' WHERE id = 1"],
    ["DELETE FROM item WHERE id > 1"],
    ["INSERT INTO item (id, n) VALUES (4, 1), (5, 2)"],
    ["INSERT INTO item (id, n) VALUES (4, 1)", "UPDATE item SET n = 7 WHERE id = 4", "DELETE FROM item WHERE id = 4"],
    ["DELETE FROM item WHERE id = 1", "INSERT INTO item (id, n) VALUES (1, 1)", "UPDATE item SET n = 2"],
    ["UPDATE item AS i SET n = (SELECT max(id) FROM (SELECT DISTINCT id FROM item) AS other) WHERE i.id = 3 OR i.name IS NULL"],
    ["UPDATE item SET n = 0 WHERE id = 99", "DELETE FROM item WHERE id = 99"],
    [
        "-- one\nUPDATE item SET n = 1 -- why\nWHERE id = 1 -- which",
        "INSERT INTO item (id) VALUES (4) -- new",
        "DELETE FROM item -- all",
    ],
]


async def test_a_rollback_undoes_the_changes(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        for statements in SESSIONS:
            with pytest.raises(Stop) as stopped:
                async with shop.tx.begin():
                    async with shop.database.session() as session:
                        await run(session, *statements)
                    raise Stop

            assert "rolled back" in stopped.value.__notes__[0], statements
            assert (START, 0) == (await shop.rows(ALL), await shop.records()), statements


@pytest.mark.full
@in_gate_on("postgresql")
async def test_a_commit_keeps_the_changes_and_removes_the_undo_records(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx, shop.tx.begin() as deal:
        for _ in range(2):
            async with shop.database.session() as session:
                await run(session, "UPDATE item SET n = n - 1 WHERE id = 1")

    assert (Outcome.COMMITTED, [(8,)]) == (deal.outcome, await shop.rows("SELECT n FROM item WHERE id = 1"))
    assert 0 == await shop.records()


@in_gate_on("sqlite")
async def test_sessions_are_undone_in_reverse_order(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                for statement in "UPDATE item SET n = n + 1", "DELETE FROM item WHERE n < 30", "INSERT INTO item VALUES (1, 2, 'x')":
                    async with shop.database.session() as session:
                        await run(session, statement)
                raise Stop

    assert START == await shop.rows(ALL)


@in_gate_on("mariadb")
async def test_a_session_that_fails_leaves_nothing_and_rolls_back_the_others(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        with pytest.raises(RolledBack):
            async with shop.tx.begin():
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = 1 WHERE id = 1")
                with pytest.raises(DBAPIError, match=r"(?i)constraint"):
                    async with shop.database.session() as session:
                        await run(session, "UPDATE item SET n = 2 WHERE id = 2", "UPDATE item SET n = -1 WHERE id = 1")

    assert START == await shop.rows(ALL)


@in_gate_on("mariadb")
async def test_changes_rolled_back_to_a_savepoint_are_not_undone_again(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = 1 WHERE id = 1")
                    with pytest.raises(Stop):
                        async with session.begin_nested():
                            await run(session, "DELETE FROM item")
                            raise Stop
                    async with session.begin_nested():
                        await run(session, "UPDATE item SET n = 2 WHERE id = 1")
                raise Stop

    assert START == await shop.rows(ALL)


async def undo_after_others(shop: Shop) -> tuple[str, list[str]]:
    """The transaction's id and the notes of its error, after a rollback of rows that others have changed meanwhile."""
    await shop.execute(ITEM, ITEMS)
    with pytest.raises(Stop) as stopped:
        async with shop.tx.begin() as deal:
            async with shop.database.session() as session:
                await run(session, "UPDATE item SET n = n - 1")
            await shop.execute("UPDATE item SET n = 5 WHERE id = 2", "UPDATE item SET name = 'stool' WHERE id = 1")
            raise Stop
    return deal.gid, stopped.value.__notes__


@pytest.mark.full
async def test_a_row_that_others_have_changed_is_kept_and_parked_until_it_is_resolved(shop: Shop) -> None:
    async with shop.tx:
        gid, notes = await undo_after_others(shop)
        note = await parked(shop, gid)
        left = await shop.rows(ALL)
        with pytest.raises(Refused, match=f"shop: item 2 is locked by transaction {gid}, which is being rolled back"):
            await change(shop, "UPDATE item SET n = 6 WHERE id = 2")
        assert shop.tx._cluster is not None
        await Administration(shop.tx._cluster).resolve(gid, "shop.1", "5 is right")
        await change(shop, "UPDATE item SET n = 6 WHERE id = 2", lock_s=PATIENCE_S)

    assert [f"transaction {gid}: mixed"] == notes
    assert "item 2: n is 5, but this transaction wrote 19 over 20" in note
    assert [(1, 10, "stool"), (2, 5, None), (3, 30, "table")] == left
    assert [(6,)] == await shop.rows("SELECT n FROM item WHERE id = 2")


@in_gate_on("sqlite")
async def test_without_the_image_comparison_concurrent_changes_are_lost(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.transactions.application.at.restoring.undo._changed_columns", lambda written, now: [])
    async with shop.tx:
        await undo_after_others(shop)

    assert [(20,)] == await shop.rows("SELECT n FROM item WHERE id = 2")


async def parked(shop: Shop, gid: str) -> str:
    """Waits for and returns the report that an operator sees."""

    async def note() -> str | None:
        transaction = await shop.tx._opened().show(gid)
        return transaction and transaction.branches[0].note

    return await until(note, "the branch is parked")


@pytest.mark.full
async def test_a_row_is_locked_until_its_transaction_is_decided(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        async with shop.tx.begin():
            async with shop.database.session() as session:
                await run(session, "UPDATE item SET n = 1 WHERE id = 1")
            with pytest.raises(Refused, match="which is undecided"):
                await change(shop, "UPDATE item SET n = 2 WHERE id = 1")
            await change(shop, "UPDATE item SET n = 2 WHERE id = 2")
            waiting = asyncio.create_task(change(shop, "UPDATE item SET n = n + 1 WHERE id = 1", lock_s=PATIENCE_S))
        await waiting

    assert [(2,), (2,)] == await shop.rows("SELECT n FROM item WHERE id < 3")


@pytest.mark.full(keep=1)
async def test_a_local_transaction_that_comes_after_its_rollback_fails(shop: Shop) -> None:
    assert START == await late(shop)


async def no_check(keys: list[bytes], *, wait_s: float) -> None: ...


async def late(shop: Shop) -> object:
    """Returns the rows after a branch was undone before its local commit."""
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        database = shop.database._resource
        assert isinstance(database, ATDatabase)
        with pytest.raises(Stop):
            async with shop.tx.begin() as deal:
                branch = deal._branches.next_branch("shop")
                raise Stop
        assert "" == await database.undo(branch)
        work = await database.work(branch, timeout=PATIENCE_S, check_free=no_check)
        await run(work.session, "UPDATE item SET n = 1")

        async def lock(keys: list[bytes]) -> int:
            return 0

        with suppress(Refused):
            await work.commit(lock)
    return await shop.rows(ALL)


@in_gate_on("sqlite")
async def test_without_tombstones_a_late_commit_survives_the_rollback(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UndoTable, "insert_tombstone", AsyncMock(return_value=True))

    assert START != await late(shop)


@in_gate_on("postgresql")
async def test_a_statement_that_cannot_be_undone_is_refused_before_it_runs(shop: Shop) -> None:
    await shop.execute(
        ITEM, ITEMS, "CREATE TABLE keyless (n INT)", "INSERT INTO keyless VALUES (0)", "CREATE VIEW items AS SELECT * FROM item"
    )
    refusals = {
        "TRUNCATE TABLE item": "TRUNCATE",
        "CREATE TABLE other (id INT)": "CREATE",
        "UPDATE item SET rowid = 7 WHERE id = 1": "no column rowid",
        "UPDATE keyless SET n = 1": "no primary key",
        "UPDATE items SET n = 1": "view",
        "UPDATE item SET n = ": "parsed",
        "WITH d AS (DELETE FROM item RETURNING *) SELECT * FROM d": "DELETE inside",
    }
    async with shop.tx, shop.tx.begin(), shop.database.session() as session:
        for statement, why in refusals.items():
            with pytest.raises(BadRequest, match=why):
                await run(session, statement)

    assert (START, [(0,)]) == (await shop.rows(ALL), await shop.rows("SELECT n FROM keyless"))


@in_gate_on("mariadb")
async def test_dates_and_decimals_may_be_keys(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE rate (day DATE, tax DECIMAL(5, 2), n INT, PRIMARY KEY (day, tax))", "INSERT INTO rate VALUES ('2024-02-29', 7.5, 1)"
    )
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                async with shop.database.session() as session:
                    await run(session, "UPDATE rate SET n = 2")
                raise Stop

    assert [(1,)] == await shop.rows("SELECT n FROM rate")


@in_gate_on("sqlite")
async def test_a_session_that_cannot_be_undone_does_not_block_the_undo_of_earlier_sessions(shop: Shop) -> None:
    await shop.execute("CREATE TABLE item (id INTEGER PRIMARY KEY, n INT, name VARCHAR(20) UNIQUE)", ITEMS)
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                for statement in "UPDATE item SET n = 1 WHERE id = 1", "DELETE FROM item WHERE id = 3":
                    async with shop.database.session() as session:
                        await run(session, statement)
                await shop.execute("INSERT INTO item VALUES (4, 40, 'table')")  # the unique name prevents restoring the other row
                raise Stop

    assert [(1, 10, "chair"), (2, 20, None), (4, 40, "table")] == await shop.rows(ALL)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)  # the other databases have no such tables
async def test_a_table_that_replaces_rows_implicitly_is_refused(shop: Shop) -> None:
    await shop.execute("CREATE TABLE item (id INTEGER PRIMARY KEY ON CONFLICT REPLACE, n INT, name VARCHAR(20))", ITEMS)
    async with shop.tx:
        with pytest.raises(BadRequest, match="ON CONFLICT REPLACE"):
            async with shop.tx.begin(), shop.database.session() as session:
                await run(session, "INSERT INTO item VALUES (1, 1, 'x')")

    assert START == await shop.rows(ALL)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_a_session_that_waits_for_its_database_until_the_block_has_failed_is_refused(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.execute(ITEM, ITEMS)
    answers = asyncio.Event()

    async def open_late(*_: object) -> None:
        await answers.wait()

    async def work() -> None:
        async with shop.database.session() as session:
            await run(session, "UPDATE item SET n = 1")

    async with shop.tx:
        monkeypatch.setattr(Participants, "open", open_late)
        with pytest.raises(Stop):
            async with shop.tx.begin():
                working = asyncio.create_task(work())
                await asyncio.sleep(0)
                answers.set()
                raise Stop
        with pytest.raises(Closed):
            await working

    assert START == await shop.rows(ALL)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)  # the other databases have other names for it
async def test_randomly_selected_rows_are_undone_correctly(shop: Shop) -> None:
    await shop.execute(ITEM, f"INSERT INTO item VALUES {', '.join(f'({id}, 1, NULL)' for id in range(1000))}")
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = 0 WHERE id = (SELECT id FROM item ORDER BY random() LIMIT 1)")
                raise Stop

    assert [(1000,)] == await shop.rows("SELECT sum(n) FROM item")


@in_gate_on("sqlite")
async def test_an_outbox_is_refused_because_it_would_publish_before_the_decision(shop: Shop) -> None:
    outbox = shop.database.outbox()
    async with shop.tx:
        with pytest.raises(BadRequest, match="before the transaction is decided"):
            async with shop.tx.begin(), shop.database.session() as session:
                await outbox.send(session, "orders", {"order": 7})


@in_gate_on("sqlite")
async def test_a_local_database_cannot_be_combined_with_an_at_session(shop: Shop, tmp_path: Path) -> None:
    await shop.execute(ITEM, ITEMS)
    local = shop.tx.database("local", f"sqlite+aiosqlite:///{tmp_path}/local.db", mode="local")
    async with shop.tx:
        with pytest.raises(BadRequest, match="local"):
            async with shop.tx.begin():
                async with local.session() as session:
                    await run(session, "CREATE TABLE other (id INT)")
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = 1")

    assert START == await shop.rows(ALL)


@pytest.mark.full
@in_gate_on("sqlite")
async def test_the_block_raises_only_after_an_undo_that_the_worker_began_first(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reply to the rollback is delayed until the coordinator has given the undo to the worker, which then delays its commit."""
    await shop.execute(ITEM, ITEMS)
    worker_has_rows, block_is_undoing = asyncio.Event(), asyncio.Event()
    async with shop.tx:
        log, database = shop.tx._opened(), shop.database._resource
        assert isinstance(database, ATDatabase)
        decide, undo, remove = log.decide, database.undo, database.undo_table.remove

        async def decide_slowly(*arguments, **options):
            decision = await decide(*arguments, **options)
            await worker_has_rows.wait()
            return decision

        async def undo_noticed(branch):
            if worker_has_rows.is_set():
                block_is_undoing.set()
            return await undo(branch)

        async def remove_slowly(*arguments):
            worker_has_rows.set()
            await block_is_undoing.wait()
            await remove(*arguments)

        monkeypatch.setattr(log, "decide", decide_slowly)
        monkeypatch.setattr(database, "undo", undo_noticed)
        monkeypatch.setattr(database.undo_table, "remove", remove_slowly)
        with pytest.raises(Stop):
            async with shop.tx.begin() as deal:
                async with shop.database.session() as session:
                    await run(session, "DELETE FROM item")
                raise Stop

        assert (START, Outcome.ROLLED_BACK) == (await shop.rows(ALL), deal.outcome)
