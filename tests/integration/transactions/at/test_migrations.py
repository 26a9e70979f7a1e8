"""A schema change takes effect in AT mode at once, whether it comes before a statement or between the statement and its undo."""

import pytest

from quorate.errors import Refused
from quorate.transactions import Outcome
from tests.support.transactions.at.shop import Shop, in_gate_on, run

ITEM = "CREATE TABLE item (id INT PRIMARY KEY, n INT, old INT)", "INSERT INTO item VALUES (1, 10, 1), (2, 20, 2), (3, 30, 3)"


@pytest.mark.full
@in_gate_on("postgresql")
async def test_the_next_statement_knows_new_columns_and_foreign_keys(shop: Shop) -> None:
    await shop.execute(*ITEM, "CREATE TABLE part (id INT PRIMARY KEY)")
    async with shop.tx:
        migrations = (
            [],
            ["ALTER TABLE item ADD COLUMN credit INT NOT NULL DEFAULT 0", "UPDATE item SET credit = 500"],
            ["ALTER TABLE item DROP COLUMN old"],
            [
                "DROP TABLE part",
                "CREATE TABLE part (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES item (id) ON DELETE CASCADE)",
                "INSERT INTO part VALUES (1)",
            ],
        )
        for index, migration in enumerate(migrations):  # The aliases keep asyncpg from reusing the test's own prepared queries.
            await shop.execute(*migration)
            await shop.assert_undone(f"item AS i{index}, part AS p{index}", "DELETE FROM item WHERE id = 1")


@in_gate_on("mariadb")
async def test_an_undo_after_a_migration_ends_and_reports_what_it_cannot_restore(shop: Shop) -> None:
    await shop.execute(*ITEM)
    async with shop.tx:
        dropped = await shop.rolled_back("DELETE FROM item WHERE id = 1", meanwhile=["ALTER TABLE item DROP COLUMN old"])
        added = await shop.rolled_back("DELETE FROM item WHERE id = 1", meanwhile=["ALTER TABLE item ADD COLUMN new INT DEFAULT 7"])
        renamed = await shop.rolled_back("DELETE FROM item WHERE id = 2", meanwhile=["ALTER TABLE item RENAME COLUMN n TO count"])
        await shop.execute("CREATE TABLE log (a INT, b INT)", "INSERT INTO log VALUES (1, 5)")
        keyless = await shop.rolled_back("INSERT INTO log VALUES (1, 7)", meanwhile=["ALTER TABLE log RENAME COLUMN b TO c"])
        rows = await shop.rows("SELECT * FROM item ORDER BY id")
        gone = await shop.rolled_back("DELETE FROM item WHERE id = 3", meanwhile=["DROP TABLE item"])

    assert [Outcome.ROLLED_BACK] * 2 + [Outcome.MIXED] * 3 == [deal.outcome for deal in (dropped, added, renamed, keyless, gone)]
    assert [(1, 10, 7), (3, 30, 7)] == rows
    assert "no longer has a column named n; it was dropped or renamed" in str(renamed.differences)


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
async def test_a_column_that_is_newer_than_the_snapshot_is_not_lost(shop: Shop) -> None:
    await shop.execute(*ITEM)
    async with shop.tx:
        with pytest.raises(Refused, match="retry the transaction"):
            async with shop.tx.begin(), shop.database.session() as session:
                await session.connection(execution_options={"isolation_level": "REPEATABLE READ"})
                await run(session, "SELECT 1")
                await shop.execute("ALTER TABLE item ADD COLUMN credit INT DEFAULT 500")
                await run(session, "DELETE FROM item")
