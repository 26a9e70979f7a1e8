"""What only MariaDB has: its types and its own timestamps, and writes that it does not count."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from quorate.cluster.wire.errors import BadRequest
from tests.support.databases import Server
from tests.support.transactions.automatic.shop import Shop, Stop, run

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


@pytest.fixture(params=["asyncmy", "aiomysql"])
async def shop(request: pytest.FixtureRequest, mariadb: Server, tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop("mariadb", mariadb.url(await mariadb.new_database(), request.param), tmp_path / "log")
    yield shop
    await shop.close()


async def test_every_type_comes_back_as_it_was(shop: Shop) -> None:
    names = ", ".join(column.split()[0] for column in TYPES)
    await shop.execute(
        f"CREATE TABLE item (id INT AUTO_INCREMENT PRIMARY KEY, {', '.join(TYPES)}, twice INT AS (id * 2))",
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
        ("SELECT spend()", "stored function spend"),
        ("UPDATE logged SET n = 1", "trigger log"),
        ("DELETE FROM item", "part refers to it"),
        ("UPDATE old SET n = 1", "MyISAM"),
    ],
)
async def test_what_would_write_unseen_is_refused(shop: Shop, statement: str, why: str) -> None:
    await shop.execute(
        "CREATE TABLE item (id INT PRIMARY KEY, n INT)",
        "INSERT INTO item VALUES (1, 10)",
        "CREATE TABLE part (id INT PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES item (id) ON DELETE CASCADE)",
        "INSERT INTO part VALUES (1, 1)",
        "CREATE TABLE logged (id INT PRIMARY KEY, n INT)",
        "CREATE TRIGGER log AFTER UPDATE ON logged FOR EACH ROW UPDATE item SET n = n + 1",
        "CREATE TABLE old (id INT PRIMARY KEY, n INT) ENGINE = MyISAM",
        "CREATE FUNCTION spend() RETURNS INT BEGIN UPDATE item SET n = 0; RETURN 1; END",
    )
    async with shop.tx:
        with pytest.raises(BadRequest, match=why):
            async with shop.tx.begin(), shop.database.session() as session:
                await run(session, statement)

    assert [(10, 1)] == await shop.rows("SELECT item.n, part.id FROM item, part")
