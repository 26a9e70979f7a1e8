"""AT mode on MariaDB and MySQL: their types and character sets, and what they hide from an ordinary user."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError, OperationalError

from quorate.errors import BadRequest
from quorate.transactions import Outcome, detached
from quorate.transactions.application.doctor import examine
from tests.support.databases import Server, as_administrator, new_user
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop, Stop, run
from tests.support.waiting import PATIENCE_S, until

TYPES = {
    "a DECIMAL(30, 10)": "12345678901234567890.0123456789",
    "b TIMESTAMP(6) NULL": "'2024-03-31 04:30:00.123456'",
    "c DATETIME(3)": "'1000-01-01 00:00:00.5'",
    "d BLOB": "0x00FF27",
    "e JSON": """'{"b": 1,  "a": [1, 2]}'""",
    "f FLOAT": "0.1234567",
    "g DOUBLE": "0.1e0 + 0.2e0",
    "h TIME(6)": "'-100:04:05.600000'",
    "i BIT(9)": "b'101010101'",
    "j ENUM('x', 'y')": "'y'",
    "k SET('x', 'y')": "'x,y'",
    "l BIGINT UNSIGNED": "18446744073709551615",
    "m VARCHAR(20)": r"'it''s \\ %s'",
    "n CHAR(5)": "'ab'",
    "o DATE": "'2024-02-29'",
    "p YEAR": "1999",
    "q TIMESTAMP DEFAULT CURRENT_TIMESTAMP ON UPDATE CURRENT_TIMESTAMP": "'2020-01-01 00:00:00'",
}


@pytest.fixture(params=["mariadb-asyncmy", *(pytest.param(name, marks=pytest.mark.full) for name in ("mariadb-aiomysql", "mysql-asyncmy"))])
def driver(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def server(request: pytest.FixtureRequest, driver: str) -> Server:
    return request.getfixturevalue(driver.partition("-")[0])


@pytest.fixture
async def shop(server: Server, driver: str, tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop(server.kind, server.url(await server.new_database(), driver.partition("-")[2]), tmp_path / "log")
    yield shop
    await shop.close()


async def test_undo_restores_every_column_type(shop: Shop) -> None:
    names = ", ".join(column.split()[0] for column in TYPES)
    await shop.execute(
        f"CREATE TABLE item (id INT AUTO_INCREMENT PRIMARY KEY, {', '.join(TYPES)}, twice INT AS (p * 2))",
        f"INSERT INTO item ({names}) VALUES ({', '.join(TYPES.values())})",
        "INSERT INTO item (a) VALUES (NULL)",
        "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO'",
        "INSERT INTO item (id) VALUES (0)",
        "SET sql_mode = DEFAULT",
    )
    everything = f"SELECT id, {names.replace('f,', 'CAST(f AS DOUBLE),').replace('i,', 'i + 0,')}, twice FROM item ORDER BY id"
    before = await shop.rows(everything)
    async with shop.tx:
        for statement in (
            "UPDATE item SET a = 1",
            f"UPDATE item SET {', '.join(f'{column[0]} = NULL' for column in TYPES)}",
            "DELETE FROM item",
        ):
            with pytest.raises(Stop):
                async with shop.tx.begin():
                    async with shop.database.session() as session:
                        await run(session, statement)
                    raise Stop

    assert before == await shop.rows(everything)


@pytest.mark.parametrize(
    ("statement", "why"),
    [
        ("SELECT spend()", "1 write statement, which AT mode did not record"),
        ("UPDATE logged SET n = 1", "1 write statement, which AT mode did not record"),
        ("UPDATE old SET n = 1", "MyISAM"),
    ],
)
async def test_statements_with_hidden_writes_are_refused(shop: Shop, statement: str, why: str) -> None:
    await shop.execute(
        "CREATE TABLE item (id INT PRIMARY KEY, n INT)",
        "INSERT INTO item VALUES (1, 10)",
        "CREATE TABLE part (id INT PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES item (id) ON DELETE CASCADE)",
        "INSERT INTO part VALUES (1, 1)",
        "CREATE TABLE logged (id INT PRIMARY KEY, n INT)",
        "INSERT INTO logged VALUES (1, 0)",
        "CREATE TRIGGER log AFTER UPDATE ON logged FOR EACH ROW UPDATE item SET n = n + 1",
        "CREATE TABLE old (id INT PRIMARY KEY, n INT) ENGINE = MyISAM",
        "CREATE FUNCTION spend() RETURNS INT DETERMINISTIC BEGIN UPDATE item SET n = 0; RETURN 1; END",
    )
    async with shop.tx:
        with pytest.raises(BadRequest, match=why):
            async with shop.tx.begin(), shop.database.session() as session:
                await run(session, statement)

    assert [(10, 1)] == await shop.rows("SELECT item.n, part.id FROM item, part")


async def test_a_trigger_or_foreign_key_that_the_user_cannot_see_is_not_missed(server: Server, tmp_path: Path) -> None:
    name = await server.new_database()
    await as_administrator(
        server,
        ITEM,
        ITEMS,
        "CREATE TABLE history (n INT)",
        "CREATE TRIGGER noted AFTER UPDATE ON item FOR EACH ROW INSERT INTO history VALUES (NEW.n)",
        "CREATE TABLE part (id INT PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES item (id) ON DELETE CASCADE)",
        "INSERT INTO part VALUES (1, 1)",
        database=name,
    )
    async with (owner := Shop(server.kind, server.url(name, "asyncmy"), tmp_path / "log")).tx:  # This creates Quorate's tables.
        pass
    tables = "item", "part", "quorate_undo", "quorate_branches", "quorate_coordinator"
    user = await new_user(server, *(f"SELECT, INSERT, UPDATE, DELETE ON {table}" for table in tables), database=name)
    shop = Shop(server.kind, server.url(name, "asyncmy", user), tmp_path / "log")
    async with shop.tx:
        await shop.assert_refused("AT mode did not record", "UPDATE item SET n = 1")
        await shop.assert_refused("GRANT REFERENCES", "INSERT INTO item (id) VALUES (4)")
        with pytest.raises(BadRequest, match="does not show") as refusal:
            await shop.rolled_back("DELETE FROM item")
    await as_administrator(server, str(refusal.value).partition("run: ")[2])
    async with shop.tx:
        await shop.assert_undone("item, part", "DELETE FROM item")

    assert (START, []) == (await owner.rows(ALL), await owner.rows("SELECT n FROM history"))
    await shop.close()
    await owner.close()


async def test_images_do_not_depend_on_the_connections_character_set_or_time_zone(shop: Shop, tmp_path: Path) -> None:
    await shop.execute(
        "CREATE TABLE note (name VARCHAR(9) PRIMARY KEY, body TEXT, at TIMESTAMP NULL, raw VARBINARY(2) DEFAULT x'd8ff') CHARSET utf8mb4",
        "INSERT INTO note (name, body, at) VALUES ('🐎', '日本', '2021-10-31 00:30:00')",
    )
    narrow = Shop(shop.kind, make_url(shop.url).update_query_dict({"charset": "latin1"}).render_as_string(False), tmp_path / "log")
    before = await shop.rows("SELECT * FROM note")
    async with narrow.tx:
        await narrow.rolled_back(["SET time_zone = '+09:00'", "UPDATE note SET at = NULL", "SET time_zone = '-03:00'", "DELETE FROM note"])
    await narrow.close()

    assert before == await shop.rows("SELECT * FROM note")


async def test_the_statements_of_this_dialect_are_undone(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, "CREATE TABLE tag (id INT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(9) UNIQUE, n INT)")
    await shop.execute("INSERT INTO tag VALUES (1, 'a', 1), (2, 'b', 2)")
    async with shop.tx:
        for statement in (
            "REPLACE INTO tag VALUES (1, 'b', 7)",
            "INSERT IGNORE INTO tag (id, name) VALUES (1, 'x'), (9, 'y')",
            "INSERT INTO tag SET name = 'c'",
            "INSERT INTO tag (name, n) VALUES ('a', 1), ('d', 1), ('a', 5) ON DUPLICATE KEY UPDATE n = n + 1",
            "UPDATE item LEFT JOIN tag ON tag.id = item.id SET item.n = 0, tag.n = 0",
            "DELETE item, tag FROM item JOIN tag USING (id)",
        ):
            await shop.assert_undone("item, tag", statement)


async def test_a_subquery_of_a_write_reads_the_latest_rows_as_in_a_plain_transaction(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS, "CREATE TABLE sold (id INT PRIMARY KEY)")
    async with shop.tx, shop.tx.begin(), shop.database.session() as session:
        await run(session, "SELECT * FROM sold")  # This takes the snapshot.
        await shop.execute("INSERT INTO sold VALUES (2)")
        result = await session.execute(text("DELETE FROM item WHERE id IN (SELECT id FROM sold)"))

    assert 1 == result.rowcount


@pytest.mark.parametrize("log", ["OFF", "ON"])
async def test_a_cascade_into_a_database_that_the_user_cannot_see_is_refused(mariadb: Server, tmp_path: Path, log: str) -> None:
    name, other = await mariadb.new_database(), await mariadb.new_database()
    await as_administrator(mariadb, ITEM, ITEMS, "CREATE TABLE free (id INT PRIMARY KEY)", "INSERT INTO free VALUES (1)", database=name)
    await as_administrator(
        mariadb, f"CREATE TABLE part (item INT, FOREIGN KEY (item) REFERENCES {name}.item (id) ON DELETE CASCADE)", database=other
    )
    shop = Shop("mariadb", mariadb.url(name, "asyncmy", await new_user(mariadb, f"ALL ON {name}.*")), tmp_path / "log")
    await as_administrator(mariadb, f"SET GLOBAL log_output = 'TABLE', general_log = {log}", database=name)
    try:
        async with shop.tx:
            await shop.assert_undone("free", "DELETE FROM free")
            await shop.assert_refused(r"GRANT REFERENCES ON \*\.\*", "DELETE FROM item")
    finally:
        await as_administrator(mariadb, "SET GLOBAL general_log = DEFAULT, log_output = DEFAULT", database=name)
    await shop.close()


async def test_an_insert_is_not_confused_with_an_older_row(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE hidden_key (id INT AUTO_INCREMENT INVISIBLE PRIMARY KEY, a INT, b INT)",
        "CREATE TABLE moved_key (id INT PRIMARY KEY, n INT)",
        "INSERT INTO hidden_key VALUES (7, 7)",
        "INSERT INTO moved_key VALUES (1, 1)",
        "CREATE TRIGGER moved BEFORE INSERT ON moved_key FOR EACH ROW SET NEW.id = NEW.id + 10",
    )
    async with shop.tx:
        await shop.assert_undone("hidden_key", "INSERT INTO hidden_key VALUES (1, 2)")
        if shop.kind == "mysql":
            await shop.assert_refused("could not identify them", "INSERT INTO moved_key VALUES (1, 2)")
        else:
            await shop.assert_undone("moved_key", "INSERT INTO moved_key VALUES (1, 2)")


async def test_a_timestamp_that_an_upsert_updates_without_a_visible_change_is_restored(shop: Shop) -> None:
    """MariaDB takes NULL over NULL for a change if the column has a default."""
    await shop.execute(
        "CREATE TABLE item (id INT PRIMARY KEY, n BIGINT DEFAULT 7, at TIMESTAMP NULL ON UPDATE CURRENT_TIMESTAMP)",
        "INSERT INTO item VALUES (1, 5, NULL)",
        "UPDATE item SET n = NULL, at = '2020-01-01 00:00:00'",
    )
    before = await shop.rows("SELECT * FROM item")
    async with shop.tx:
        await shop.rolled_back("INSERT INTO item (id, n) VALUES (1, NULL) ON DUPLICATE KEY UPDATE n = VALUES(n)")

    assert before == await shop.rows("SELECT * FROM item")


@pytest.mark.full
@pytest.mark.parametrize("driver", ["mariadb-asyncmy"])
async def test_a_switchover_with_a_time_limit_gives_way_to_an_undo_that_waits_for_a_lock(shop: Shop, server: Server) -> None:
    async def is_waiting() -> bool:
        return bool(await as_administrator(server, "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'SELECT place%' AND time"))

    async def switch_over() -> None:
        try:
            await until(is_waiting)
            with pytest.raises(OperationalError, match="Lock wait timeout"):
                await as_administrator(server, "SET lock_wait_timeout = 1", "SET GLOBAL read_only = 1", "SET GLOBAL read_only = 0")
        finally:
            await other_undo.rollback()

    await shop.execute(ITEM, ITEMS)
    async with shop.tx, shop._engine.connect() as other_undo:
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    await run(session, "DELETE FROM item")
                with detached():
                    await other_undo.execute(text("SELECT gid FROM quorate_undo FOR UPDATE"))
                    switching = asyncio.create_task(switch_over())
                raise Stop
        await switching
        assert (Outcome.ROLLED_BACK, START) == (await shop.tx.outcome(deal.gid, timeout=PATIENCE_S), await shop.rows(ALL))


DML = "SELECT, INSERT, UPDATE, DELETE"


@pytest.mark.full
@pytest.mark.parametrize(
    ("statement", "action"), [("DELETE FROM item", "ON DELETE CASCADE"), ("UPDATE item SET code = 2", "ON UPDATE SET NULL")]
)
@pytest.mark.parametrize(
    ("child", "grants"),
    [
        ("own", ["{DML} ON {own}.*"]),
        ("own", ["SELECT ON *.*", "{DML} ON {own}.item"]),
        ("own", ["TRIGGER ON {own}.*", "{DML} ON {own}.item"]),
        ("other", ["{DML} ON {own}.*"]),
        ("other", ["{DML} ON {own}.*", "{DML} ON {other}.*"]),
        ("other", ["{DML} ON {own}.*", "{DML} ON {other}.*", "REFERENCES ON *.*"]),
    ],
)
async def test_a_cascade_is_restored_or_refused_whatever_the_privileges(
    server: Server, tmp_path: Path, statement: str, action: str, child: str, grants: list[str]
) -> None:
    """The visible foreign key without an action must not be mistaken for the hidden one."""
    names = {"own": await server.new_database(), "other": await server.new_database(), "DML": DML}
    name, part = names["own"], f"{names[child]}.part"
    await as_administrator(
        server,
        "CREATE TABLE item (id INT PRIMARY KEY, code INT UNIQUE)",
        "CREATE TABLE note (item INT, FOREIGN KEY (item) REFERENCES item (id))",
        f"CREATE TABLE {part} (id INT PRIMARY KEY, code INT, FOREIGN KEY (code) REFERENCES {name}.item (code) {action})",
        "INSERT INTO item VALUES (1, 1)",
        f"INSERT INTO {part} VALUES (1, 1)",
        database=name,
    )
    async with (owner := Shop(server.kind, server.url(name, "asyncmy"), tmp_path / "log")).tx:  # This creates Quorate's tables.
        pass
    own_tables = [f"{DML} ON quorate_{table}" for table in ("undo", "branches", "coordinator")]
    user = await new_user(server, *own_tables, *(grant.format(**names) for grant in grants), database=name)
    shop = Shop(server.kind, server.url(name, "asyncmy", user), tmp_path / "log")
    is_refused = False
    async with shop.tx:
        try:
            await shop.rolled_back(statement)
        except BadRequest, DBAPIError:
            is_refused = True
    found = await owner.rows(f"SELECT * FROM item, {part}")
    await shop.close()
    await owner.close()

    assert [(1, 1, 1, 1)] == found
    needed = {f"{{DML}} ON {{{child}}}.*", *["REFERENCES ON *.*"] * (server.kind == "mysql")}
    assert is_refused == (not needed <= set(grants))


@pytest.mark.full
@pytest.mark.parametrize("revoked", ["other", "mysql"])
async def test_a_partial_revoke_is_refused_unless_it_hides_only_the_system(mysql: Server, tmp_path: Path, revoked: str) -> None:
    name, other = await mysql.new_database(), await mysql.new_database()
    part = f"CREATE TABLE {other}.part (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES {name}.item (id) ON DELETE CASCADE)"
    await as_administrator(mysql, ITEM, ITEMS, part, "SET GLOBAL partial_revokes = ON", database=name)
    user = await new_user(mysql, f"ALL ON {name}.*", "SELECT, INSERT, UPDATE, DELETE, REFERENCES ON *.*")
    scope = other if revoked == "other" else revoked
    await as_administrator(mysql, f"REVOKE SELECT, INSERT, UPDATE, DELETE, REFERENCES ON {scope}.* FROM {user}")
    shop = Shop("mysql", mysql.url(name, "asyncmy", user), tmp_path / "log")
    try:
        async with shop.tx:
            if revoked == "other":
                await shop.assert_refused(f"GRANT REFERENCES ON `{other}`", "DELETE FROM item")
            else:
                await shop.assert_undone("item", "DELETE FROM item")
    finally:
        await shop.close()
        await as_administrator(mysql, f"DROP USER {user}")


@pytest.mark.full
@pytest.mark.parametrize("revoked", [["mysql"], ["mysql", "sys"]])
async def test_a_partial_revoke_does_not_hide_that_a_connection_is_older_than_the_grant(
    mysql: Server, tmp_path: Path, revoked: list[str]
) -> None:
    name, other = await mysql.new_database(), await mysql.new_database()
    part = f"CREATE TABLE {other}.part (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES {name}.item (id) ON DELETE CASCADE)"
    await as_administrator(mysql, ITEM, ITEMS, part, "SET GLOBAL partial_revokes = ON", database=name)
    user = await new_user(mysql, f"ALL ON {name}.*")
    shop = Shop("mysql", mysql.url(name, "asyncmy", user), tmp_path / "log")
    try:
        async with shop.tx:
            await shop.assert_refused("does not show", "DELETE FROM item")
            revokes = (f"REVOKE {DML}, REFERENCES ON {each}.* FROM {user}" for each in revoked)
            await as_administrator(mysql, f"GRANT {DML}, REFERENCES ON *.* TO {user}", *revokes)
            await shop.assert_refused("Restart the application", "DELETE FROM item")
        async with shop.tx:
            await shop.assert_undone("item", "DELETE FROM item")
    finally:
        await shop.close()
        await as_administrator(mysql, f"DROP USER {user}")


@pytest.mark.full
async def test_a_user_without_any_system_schema_is_refused_until_the_advice_is_followed(mysql: Server, tmp_path: Path) -> None:
    name = await mysql.new_database()
    part = "CREATE TABLE part (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES item (id) ON DELETE CASCADE)"
    await as_administrator(mysql, ITEM, ITEMS, part, "SET GLOBAL partial_revokes = ON", database=name)
    user = await new_user(mysql, f"ALL ON {name}.*", f"{DML} ON *.*")
    await as_administrator(mysql, *(f"REVOKE {DML} ON {each}.* FROM {user}" for each in ("mysql", "sys", "performance_schema")))
    shop = Shop("mysql", mysql.url(name, "asyncmy", user), tmp_path / "log")
    try:
        async with shop.tx:
            await shop.assert_refused("GRANT REFERENCES ON ", "DELETE FROM item")
        await as_administrator(mysql, f"GRANT REFERENCES ON *.* TO {user}")
        async with shop.tx:
            await shop.assert_undone("item", "DELETE FROM item")
    finally:
        await shop.close()
        await as_administrator(mysql, f"DROP USER {user}")


@pytest.mark.full
async def test_the_doctor_names_the_grant_that_at_mode_needs_on_mysql(mysql: Server) -> None:
    class Log:
        id = "0" * 16

    async def problems() -> list[str]:
        return [each.detail for each in await examine("shop", url, Log(), finish=False, mode="at", all_addresses={}) if not each.is_fine]

    name = await mysql.new_database()
    url = mysql.url(name, "asyncmy", await new_user(mysql, f"ALL ON {name}.*"))
    [problem] = await problems()
    await as_administrator(mysql, problem.partition("run: ")[2])

    assert [] == await problems()


@pytest.mark.full
@pytest.mark.parametrize("grants", [[], ["SELECT ON *.*"]])
async def test_a_connection_that_is_older_than_the_grant_does_not_miss_a_cascade(server: Server, tmp_path: Path, grants: list[str]) -> None:
    """SHOW GRANTS lists a global privilege at once, although only new connections have it."""
    name, other = await server.new_database(), await server.new_database()
    part = f"CREATE TABLE {other}.part (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES {name}.item (id) ON DELETE CASCADE)"
    await as_administrator(server, ITEM, ITEMS, part, f"INSERT INTO {other}.part VALUES (1)", database=name)
    user = await new_user(server, f"ALL ON {name}.*", *grants)
    shop = Shop(server.kind, server.url(name, "asyncmy", user), tmp_path / "log")
    async with shop.tx:
        with pytest.raises(BadRequest, match="does not show") as refusal:
            await shop.rolled_back("DELETE FROM item")
        await as_administrator(server, str(refusal.value).partition("run: ")[2])
        with pytest.raises((BadRequest, DBAPIError), match=r"Restart the application|command denied"):
            await shop.rolled_back("DELETE FROM item")
    await as_administrator(server, f"GRANT {DML} ON {other}.part TO {user}")
    async with shop.tx:
        await shop.assert_undone(f"item, {other}.part", "DELETE FROM item")
    await shop.close()

    assert [(1,)] == await as_administrator(server, f"SELECT id FROM {other}.part")
