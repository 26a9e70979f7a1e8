"""Tasks that discard one SQLite connection at the same time all finish, as a timeout and the statement that it cancels do."""

import asyncio

from quorate.transactions import Coordinator
from quorate.transactions.application.sql.open_transaction import discard
from tests.support.waiting import PATIENCE_S


async def test_two_tasks_can_discard_one_connection(tmp_path):
    coordinator = Coordinator(data=tmp_path / "log")
    shop = coordinator.database("shop", f"sqlite:///{tmp_path}/shop.db", mode="local")
    async with coordinator:
        connection = await shop.engine.connect()
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(discard(connection), discard(connection))

    assert connection.closed
