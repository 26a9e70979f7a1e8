"""A control connection returns to its pool although its task is cancelled, as happens when a program exits during its start."""

import asyncio
from pathlib import Path

import pytest
from sqlalchemy import event

from quorate.transactions.sql.connections import Connections


async def test_a_cancellation_does_not_interrupt_the_reset_of_a_connection(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    connections, invalidated = Connections("bank", f"sqlite+aiosqlite:///{tmp_path}/bank.db"), []

    async def use() -> None:
        async with connections.control():
            event.listen(connections.engine.sync_engine, "reset", lambda *_: task.cancel())

    event.listen(connections.engine.sync_engine, "invalidate", lambda *_: invalidated.append(True))
    task = asyncio.create_task(use())
    await asyncio.wait([task])
    await connections.close()

    assert (True, [], []) == (task.cancelled(), invalidated, caplog.messages)
