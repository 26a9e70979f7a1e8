"""The number of requests that a transaction sends to PostgreSQL, counted by a relay."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Literal, NamedTuple

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from quorate.transactions import Coordinator
from quorate.transactions.application.at.resource_manager import ATDatabase
from quorate.transactions.model.resources import BranchId
from tests.support.databases import Server
from tests.support.relay import Relay, relay
from tests.support.transactions.at.shop import ITEM, ITEMS, Shop, run
from tests.support.waiting import until

UPDATE = "UPDATE item SET n = n + 1 WHERE id = 1"
SELECT = "SELECT n FROM item"
CLEANUP = 2
"""The requests that delete a batch of undo records: BEGIN, and DELETE with COMMIT."""


class Counted(NamedTuple):
    shop: Shop
    """Direct access to the database."""
    engine: AsyncEngine
    """An engine with one connection, which passes through the relay."""
    relay: Relay


@pytest.fixture
async def counted(postgresql: Server, tmp_path: Path) -> AsyncIterator[Counted]:
    shop = Shop("postgresql", postgresql.url(await postgresql.new_database(), "asyncpg"), tmp_path / "log")
    await shop.execute(ITEM, ITEMS)
    async with relay(postgresql.port) as between:
        engine = create_async_engine(shop.url.replace(f":{postgresql.port}/", f":{between.port}/"), pool_size=1, max_overflow=0)
        yield Counted(shop, engine, between)
        await engine.dispose()
    await shop.close()


@pytest.mark.full
@pytest.mark.parametrize(
    ("mode", "statements", "expected"),
    [
        pytest.param("xa", [UPDATE], 4, id="BEGIN, UPDATE, PREPARE, COMMIT"),
        pytest.param("at", [UPDATE], 4 + CLEANUP, id="BEGIN, definition and counters, UPDATE, COMMIT"),
        pytest.param("at", [UPDATE, UPDATE], 5 + CLEANUP, id="a second write adds only itself"),
        pytest.param("at", [SELECT], 4, id="BEGIN, counters, SELECT, COMMIT"),
    ],
)
async def test_a_transaction_sends_a_fixed_number_of_requests(
    counted: Counted, tmp_path: Path, mode: Literal["xa", "at"], statements: list[str], expected: int
) -> None:
    coordinator = Coordinator(data=tmp_path / "counted", service="shop")
    database = coordinator.database("shop", counted.engine, mode=mode)

    async def is_cleaned_up() -> bool:
        return mode == "xa" or not await counted.shop.records()

    async with coordinator:
        for _ in range(3):  # The first transactions prepare the statements and test the undo.
            before = counted.relay.request_count
            async with coordinator.begin(), database.session() as session:
                await run(session, *statements)
            await until(is_cleaned_up)

        assert expected == counted.relay.request_count - before


async def test_undo_records_are_deleted_together_and_others_are_kept(counted: Counted) -> None:
    database = ATDatabase("shop", counted.engine)
    await database.open("0" * 16)
    branches = [BranchId("0" * 16, digit * 32, name) for digit in "ef" for name in ("shop.1", "shop.2")]
    async with counted.engine.begin() as connection:
        for branch in branches:
            await connection.execute(text(database.undo_table.insert_statement(branch, 0, b"record", database.identity)))
    await database.forget(branches[0]._replace(branch="shop.3"))  # This waits until the cleanup of old rows has released the connection.
    before = counted.relay.request_count

    await asyncio.gather(*map(database.forget, branches[1:]))

    assert CLEANUP == counted.relay.request_count - before
    assert [branches[0][1:]] == await counted.shop.rows("SELECT gid, branch FROM quorate_undo")
    await database.close()
