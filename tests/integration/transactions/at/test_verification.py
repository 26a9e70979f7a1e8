"""An undo changes exactly its own rows, or the outcome is `mixed` with the difference. Triggers may not write anything else."""

import time

import pytest

from quorate.errors import BadRequest
from quorate.transactions import Outcome
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop, in_gate_on, run

HISTORY = "CREATE TABLE history (n INT)"


def logging_trigger(shop: Shop, event: str) -> list[str]:
    insert = "INSERT INTO history VALUES (1)"
    if shop.kind != "postgresql":
        return [f"CREATE TRIGGER noted AFTER {event} ON item FOR EACH ROW BEGIN {insert}; END"]
    return [
        f"CREATE FUNCTION noted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {insert}; RETURN NULL; END $$",
        f"CREATE TRIGGER noted AFTER {event} ON item FOR EACH ROW EXECUTE FUNCTION noted()",
    ]


def setting_trigger(shop: Shop, column: str, value: str) -> list[str]:
    """A trigger that sets a column of each updated row."""
    if shop.kind == "sqlite":
        return [f"CREATE TRIGGER t AFTER UPDATE ON item BEGIN UPDATE item SET {column} = {value} WHERE id = NEW.id; END"]
    if shop.kind != "postgresql":
        return [f"CREATE TRIGGER t BEFORE UPDATE ON item FOR EACH ROW SET NEW.{column} = {value}"]
    return [
        f"CREATE FUNCTION t() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.{column} = {value}; RETURN NEW; END $$",
        "CREATE TRIGGER t BEFORE UPDATE ON item FOR EACH ROW EXECUTE FUNCTION t()",
    ]


@in_gate_on("postgresql")
async def test_the_undo_of_an_insert_does_not_cascade_into_rows_of_others(shop: Shop) -> None:
    await shop.execute(ITEM, "CREATE TABLE part (id INT PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES item (id) ON DELETE CASCADE)")
    async with shop.tx:
        deal = await shop.rolled_back("INSERT INTO item (id) VALUES (1), (2), (3)", meanwhile=["INSERT INTO part VALUES (100, 2)"])

    assert (Outcome.MIXED, [(2,)], [(100, 2)]) == (
        deal.outcome,
        await shop.rows("SELECT id FROM item"),
        await shop.rows("SELECT * FROM part"),
    )
    assert "item 2 still exists: part 100 references the row" in str(deal.differences)


@in_gate_on("mariadb")
async def test_a_row_that_only_looks_restored_is_a_difference(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        deposited = await shop.rolled_back("UPDATE item SET n = n - 5 WHERE id = 1", meanwhile=["UPDATE item SET n = n + 5 WHERE id = 1"])
        deleted = await shop.rolled_back(
            "DELETE FROM item WHERE id = 2", "INSERT INTO item (id) VALUES (2)", meanwhile=["DELETE FROM item WHERE id = 2"]
        )

    assert (Outcome.MIXED, Outcome.MIXED, [START[0], START[2]]) == (deposited.outcome, deleted.outcome, await shop.rows(ALL))
    assert "item 1: n is 10, but this transaction wrote 5 over 10" in str(deposited.differences)


@in_gate_on("mariadb")
async def test_a_column_that_a_trigger_maintains_is_not_mistaken_for_another_writers_change(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE item (id INT PRIMARY KEY, n INT, revision INT DEFAULT 0)",
        "INSERT INTO item (id, n) VALUES (1, 100)",
        *setting_trigger(shop, "revision", "OLD.revision + 1"),
    )
    insert, debit = "INSERT INTO item (id, n) VALUES (2, 100)", "UPDATE item SET n = n - 10"
    async with shop.tx:
        for sessions in [debit], [debit, debit], [insert, debit, debit], [[insert, debit, debit]]:
            deal = await shop.rolled_back(*sessions)

            assert (Outcome.ROLLED_BACK, [(1, 100)]) == (deal.outcome, await shop.rows("SELECT id, n FROM item")), sessions


@in_gate_on("sqlite")
async def test_a_trigger_that_alters_the_restored_value_is_noticed(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        deal = await shop.rolled_back("UPDATE item SET n = 1 WHERE id = 1", meanwhile=setting_trigger(shop, "n", "NEW.n + 1"))

    assert (Outcome.MIXED, [(1,)]) == (deal.outcome, await shop.rows("SELECT n FROM item WHERE id = 1"))
    assert "the undo wrote 10 to n, but the database stored 11" in str(deal.differences)


@in_gate_on("mariadb")
async def test_a_trigger_that_only_the_undo_would_fire_is_refused_or_reported(shop: Shop) -> None:
    await shop.execute(ITEM, HISTORY)
    async with shop.tx:
        deal = await shop.rolled_back("INSERT INTO item (id) VALUES (1)", meanwhile=logging_trigger(shop, "DELETE"))
        await shop.assert_refused("dry run of its undo failed", "INSERT INTO item (id) VALUES (2)")

    assert (Outcome.MIXED, [(1,)], []) == (deal.outcome, await shop.rows("SELECT id FROM item"), await shop.rows("SELECT n FROM history"))


@pytest.mark.parametrize("shop", ["sqlite", "mariadb"], indirect=True)  # PostgreSQL checks at the end of the session.
async def test_a_refusal_after_the_statement_has_run_lasts_until_a_savepoint_rolls_it_back(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, HISTORY, *logging_trigger(shop, "UPDATE"))
    async with shop.tx:
        with pytest.raises(BadRequest, match="AT mode did not record"):
            async with shop.tx.begin(), shop.database.session() as session:
                with pytest.raises(BadRequest):
                    await run(session, "UPDATE item SET n = 1")
        async with shop.tx.begin(), shop.database.session() as session:
            with pytest.raises(BadRequest):
                async with session.begin_nested():
                    await run(session, "UPDATE item SET n = 1")
            await run(session, "DELETE FROM item WHERE id = 3")

    assert (START[:2], []) == (await shop.rows(ALL), await shop.rows("SELECT n FROM history"))


@in_gate_on("postgresql")
async def test_a_trigger_may_not_keep_a_date_or_change_an_amount_during_the_undo(shop: Shop) -> None:
    later = "CASE WHEN OLD.paid > NEW.paid THEN OLD.paid ELSE NEW.paid END"
    for column, value in ("paid", later), ("n", "OLD.n - 5"):
        await shop.execute(
            "DROP TABLE IF EXISTS item",
            *(["DROP FUNCTION IF EXISTS t"] if shop.kind == "postgresql" else []),
            "CREATE TABLE item (id INT PRIMARY KEY, n INT, paid TIMESTAMP NULL)",
            "INSERT INTO item VALUES (1, 100, '2001-01-01 00:00:00')",
            *setting_trigger(shop, column, value),
        )
        async with shop.tx:
            await shop.assert_refused(f"to {column}, but the database stored", "UPDATE item SET paid = '2002-01-01 00:00:00'")


@in_gate_on("sqlite")
async def test_a_row_stays_if_a_later_session_could_not_undo_its_change(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    first, second = "UPDATE item SET n = 1 WHERE id = 1", "UPDATE item SET n = 2 WHERE id = 1"
    async with shop.tx:
        deal = await shop.rolled_back(first, second, meanwhile=[first])

    assert (Outcome.MIXED, [(1,)]) == (deal.outcome, await shop.rows("SELECT n FROM item WHERE id = 1"))


@pytest.mark.parametrize("shop", ["sqlite", "postgresql"], indirect=True)
async def test_a_deferred_foreign_key_that_rejects_the_undo_is_a_difference(shop: Shop) -> None:
    await shop.execute(ITEM, "CREATE TABLE part (item INT REFERENCES item (id) DEFERRABLE INITIALLY DEFERRED)")
    async with shop.tx:
        deal = await shop.rolled_back("INSERT INTO item (id) VALUES (1)", meanwhile=["INSERT INTO part VALUES (1)"])

    assert (Outcome.MIXED, [(1,)]) == (deal.outcome, await shop.rows("SELECT id FROM item"))


@pytest.mark.parametrize(
    "shop", ["sqlite", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("postgresql", "mariadb"))], indirect=True
)
async def test_a_triggers_timestamp_is_compared_with_the_clock_of_the_database(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    stamp = {
        "sqlite": ["CREATE TRIGGER stamp AFTER UPDATE ON note BEGIN UPDATE note SET changed = datetime('now') WHERE id = NEW.id; END"],
        "mariadb": ["CREATE TRIGGER stamp BEFORE UPDATE ON note FOR EACH ROW SET NEW.changed = NOW()"],
        "postgresql": [
            "CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.changed = now(); RETURN NEW; END $$",
            "CREATE TRIGGER stamp BEFORE UPDATE ON note FOR EACH ROW EXECUTE FUNCTION stamp()",
        ],
    }
    create = "CREATE TABLE note (id INTEGER PRIMARY KEY, n INT, changed TIMESTAMP)"
    await shop.execute(create, "INSERT INTO note VALUES (1, 0, '2020-01-01')", *stamp[shop.kind])
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 7 * 24 * 3600 * 10**9)
    async with shop.tx:
        deal = await shop.rolled_back("UPDATE note SET n = 1, changed = '2021-01-01'")

    assert (Outcome.ROLLED_BACK, [(0,)]) == (deal.outcome, await shop.rows("SELECT n FROM note"))


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
async def test_a_hidden_write_that_does_not_advance_the_command_counter_is_refused(shop: Shop) -> None:
    await shop.execute("CREATE TABLE file (id int PRIMARY KEY, body oid)", "INSERT INTO file VALUES (1, lo_from_bytea(0, 'text'))")
    async with shop.tx:
        await shop.assert_refused("pg_largeobject", "DELETE FROM file RETURNING lo_unlink(body)")
