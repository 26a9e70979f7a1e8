"""An engine that the application has used in an earlier event loop, as import-time code does."""

import asyncio
from pathlib import Path

from sqlalchemy import text

from quorate.transactions import Coordinator
from tests.support.databases import Server


def test_a_connection_of_a_closed_event_loop_is_replaced(postgresql: Server, tmp_path: Path, caplog) -> None:
    tx = Coordinator(data=tmp_path)
    shop = tx.database("shop", postgresql.url(asyncio.run(postgresql.new_database()), "asyncpg"), mode="xa")

    async def select() -> int:
        async with shop.engine.connect() as connection:
            return await connection.scalar(text("SELECT 1"))

    async def serve() -> int:
        async with tx:
            return await select()

    assert (1, 1, "") == (asyncio.run(select()), asyncio.run(serve()), caplog.text)
