"""The exact numbers of round trips that AT mode needs for a batch and for its undo."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sqlalchemy import text

from quorate.transactions import Outcome
from quorate.transactions.application.at.sql import SqlExecutor
from tests.support.databases import DRIVERS_WITH_MYSQL, mariadb, mysql, mysql8, postgresql
from tests.support.transactions.at.shop import ALL, ITEM, Shop, Stop
from tests.support.transactions.outbox.databases import new_database
from tests.support.waiting import PATIENCE_S

__all__ = ["mariadb", "mysql", "mysql8", "postgresql"]

STATEMENTS = {
    "insert": "INSERT INTO item VALUES (:id, :n, 'new')",
    "update": "UPDATE item SET n = :n, name = :name WHERE id = :id",
    "delete": "DELETE FROM item WHERE id = :id",
}
REQUESTS = {
    "sqlite": {"insert": (5, 11), "update": (6, 12), "delete": (6, 11)},
    "asyncpg": {"insert": (2, 20), "update": (5, 23), "delete": (5, 20)},
    "psycopg": {"insert": (2, 20), "update": (4, 21), "delete": (4, 20)},
    "mariadb": {"insert": (8, 21), "update": (10, 18), "delete": (13, 18)},
    "mysql": {"insert": (10, 21), "update": (10, 18), "delete": (13, 18)},
}
"""The round trips of the batch and of its undo, for each kind of database or driver of PostgreSQL."""


@pytest.fixture(params=[pytest.param("sqlite-aiosqlite", marks=pytest.mark.full), *DRIVERS_WITH_MYSQL])
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop(request.param.partition("-")[0], await new_database(request, tmp_path), tmp_path / "log")
    yield shop
    await shop.close()


@pytest.mark.parametrize("row_count", [20, pytest.param(500, marks=pytest.mark.full)])
async def test_the_round_trips_of_a_batch_and_its_undo_do_not_depend_on_its_size(
    shop: Shop, row_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, request = [], SqlExecutor.request
    monkeypatch.setattr(SqlExecutor, "request", lambda self: requests.append(self) or request(self))
    await shop.execute(ITEM, f"INSERT INTO item VALUES {', '.join(f'({id}, 0, NULL)' for id in range(row_count))}")
    before = await shop.rows(ALL)

    async def count(kind: str) -> tuple[int, int]:
        first = row_count if kind == "insert" else 0
        batch = [{"id": first + index, "n": 7, "name": "odd" if index % 2 else None} for index in range(row_count)]
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    requests.clear()
                    assert row_count == (await session.execute(text(STATEMENTS[kind]), batch)).rowcount
                    batch_count = len(requests)
                requests.clear()
                raise Stop
        assert (Outcome.ROLLED_BACK, before) == (deal.outcome, await shop.rows(ALL))
        return batch_count, len(requests)

    async with shop.tx:
        await count("update")  # The first session reads the table's definition.
        counts = {kind: await count(kind) for kind in STATEMENTS}

    assert REQUESTS[shop.database.engine.driver if shop.kind == "postgresql" else shop.kind.rstrip("8")] == counts
