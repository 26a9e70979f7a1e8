"""The forms of statement and schema that AT mode accepts are undone exactly, on each database."""

import datetime

import pytest
from sqlalchemy import Column, Date, Integer, MetaData, Table, insert
from sqlalchemy.exc import IntegrityError

from tests.support.transactions.at.shop import ITEM, ITEMS, Shop, Stop, in_gate_on, run


def child(name: str, parent: str, action: str, key: str = "PRIMARY KEY") -> str:
    return f"CREATE TABLE {name} (id INT {key}, parent INT, FOREIGN KEY (parent) REFERENCES {parent} (id) {action})"


@in_gate_on("mariadb")
async def test_upserts_joins_and_key_changes_are_undone(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, "CREATE TABLE sold (item INT, n INT)", "INSERT INTO sold VALUES (1, 2), (1, 2), (3, 1)")
    statements = [
        "UPDATE item SET id = id + 10",
        "UPDATE item SET id = 7, n = 0 WHERE id = 2",
        "DELETE FROM item WHERE id IN (WITH few AS (SELECT item FROM sold) SELECT item FROM few)",
    ]
    if shop.kind in ("mariadb", "mysql"):
        statements += [
            "INSERT INTO item (id, n) VALUES (1, 1), (4, 4) ON DUPLICATE KEY UPDATE n = item.n + 1",
            "UPDATE item JOIN sold ON sold.item = item.id SET item.n = item.n - sold.n",
            "DELETE item FROM item JOIN sold ON sold.item = item.id",
        ]
    else:
        statements += [
            "INSERT INTO item (id, n) VALUES (1, 1), (2, 2), (4, 4) ON CONFLICT (id) DO UPDATE SET n = excluded.n WHERE item.n < 20",
            "INSERT INTO item (id, n) VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET id = excluded.id, n = excluded.n",
            "UPDATE item SET n = item.n - sold.n FROM sold WHERE sold.item = item.id",
            "WITH few AS (SELECT item FROM sold) UPDATE item SET n = 0 WHERE id IN (SELECT item FROM few)",
        ]
    async with shop.tx:
        for statement in statements:
            await shop.assert_undone("item", statement)


@in_gate_on("postgresql")
async def test_rows_that_foreign_keys_change_are_restored_on_all_levels(shop: Shop) -> None:
    await shop.execute(
        ITEM,
        ITEMS,
        child("part", "item", "ON DELETE CASCADE ON UPDATE CASCADE"),
        child("screw", "part", "ON DELETE CASCADE", key=""),
        child("note", "part", "ON DELETE SET NULL"),
        "INSERT INTO part VALUES (1, 1), (2, 1), (3, 2)",
        "INSERT INTO screw VALUES (1, 1), (1, 1), (2, 3)",
        "INSERT INTO note VALUES (1, 2), (2, 3)",
    )
    async with shop.tx:
        for statement in "DELETE FROM item WHERE id = 1", "UPDATE item SET id = 9 WHERE id = 1":
            await shop.assert_undone("item, part, screw, note", statement)


@in_gate_on("mariadb")
async def test_tables_without_a_primary_key_are_restored_with_their_duplicates(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE history (account INT, delta INT, at TIMESTAMP DEFAULT CURRENT_TIMESTAMP)",
        "CREATE TABLE link (a INT, b INT, n INT, UNIQUE (a, b))",
        "INSERT INTO history VALUES (1, 5, '2020-01-01 00:00:00'), (1, 5, '2020-01-01 00:00:00')",
        "INSERT INTO link VALUES (1, 1, 0), (1, NULL, 0), (1, NULL, 0)",
    )
    async with shop.tx:
        for statement in (
            "INSERT INTO history VALUES (1, 5, '2020-01-01 00:00:00')",
            "INSERT INTO history (account, delta) VALUES (2, NULL), (2, NULL)",
            "DELETE FROM history",
            "INSERT INTO link VALUES (2, 2, 0), (1, NULL, 0)",
            "UPDATE link SET n = 1 WHERE b = 1",
            "DELETE FROM link",
        ):
            await shop.assert_undone("history, link", statement)
        await shop.assert_refused("contains NULL", "UPDATE link SET n = 1")


@in_gate_on("postgresql")
async def test_rows_are_restored_in_an_order_that_the_constraints_accept(shop: Shop) -> None:
    await shop.execute(
        child("tree", "tree", "ON DELETE CASCADE"),
        "INSERT INTO tree VALUES (3, NULL), (1, 3), (4, 1), (2, 4), (5, 5), (6, NULL), (7, 6)",
        "UPDATE tree SET parent = 7 WHERE id = 6",
        "CREATE TABLE list (id INT PRIMARY KEY, place INT UNIQUE)",
        "INSERT INTO list VALUES (1, 3), (2, 2), (3, 1)",
    )
    shift = [f"UPDATE list SET place = place + 1 WHERE id = {id}" for id in (1, 2, 3)]
    async with shop.tx:
        for statements in "DELETE FROM tree WHERE id = 3", "DELETE FROM tree", "INSERT INTO tree VALUES (9, 2), (8, 9)", shift:
            await shop.assert_undone("tree, list", statements)


@in_gate_on("sqlite")
async def test_names_may_contain_any_character(shop: Shop) -> None:
    quote = "`" if shop.kind in ("mariadb", "mysql") else '"'
    table, key, value = (f"{quote}{name}{quote}" for name in ("A\\:b %s?", "Key \\:x", "100% {0} $1"))
    await shop.execute(f"CREATE TABLE {table} ({key} INT PRIMARY KEY, {value} INT)", f"INSERT INTO {table} VALUES (1, 1)")
    async with shop.tx:
        await shop.assert_undone(
            table, f"UPDATE {table} SET {value} = {value} % 5 + 1", f"DELETE FROM {table}", f"INSERT INTO {table} VALUES (2, 2)"
        )


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("shop", ["sqlite", "postgresql", "mariadb"], indirect=True)  # MySQL has no RETURNING.
async def test_a_batch_returns_its_own_columns_after_a_failure_in_a_savepoint(shop: Shop) -> None:
    await shop.execute("CREATE TABLE day (day DATE PRIMARY KEY, n INT)", "INSERT INTO day VALUES ('2024-01-01', 0)")
    day = Table("day", MetaData(), Column("day", Date, primary_key=True), Column("n", Integer))
    rows = [{"day": datetime.date(2024, 2, n), "n": n} for n in (2, 1)]
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                async with shop.database.session() as session:
                    await run(session, "SELECT * FROM day")
                    with pytest.raises(IntegrityError):
                        async with session.begin_nested():
                            await run(session, "INSERT INTO day VALUES ('2024-01-02', 0), ('2024-01-01', 0)")
                    returned = (await session.execute(insert(day).returning(day.c.n, sort_by_parameter_order=True), rows)).all()
                raise Stop

    assert ([(2,), (1,)], [(0,)]) == (returned, await shop.rows("SELECT n FROM day"))
