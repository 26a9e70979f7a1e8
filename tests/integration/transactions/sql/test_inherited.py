"""An engine that the application has used in an earlier event loop, as import-time code does."""

import asyncio
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.transactions import Coordinator
from tests.support.databases import Server


@pytest.mark.parametrize("is_declared_first", [pytest.param(True, marks=pytest.mark.full), False])
def test_a_connection_of_a_closed_event_loop_is_replaced(postgresql: Server, tmp_path: Path, caplog, is_declared_first: bool) -> None:
    tx = Coordinator(data=tmp_path)
    engine = create_async_engine(postgresql.url(asyncio.run(postgresql.new_database()), "asyncpg"))

    async def select() -> int:
        async with engine.connect() as connection:
            return await connection.scalar(text("SELECT 1"))

    async def serve() -> int:
        try:
            async with tx:
                return await select()
        finally:
            await engine.dispose()

    if not is_declared_first:
        asyncio.run(select())
    tx.database("shop", engine, mode="xa")
    if is_declared_first:
        asyncio.run(select())

    assert (1, "") == (asyncio.run(serve()), caplog.text)
