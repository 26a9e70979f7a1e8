"""A cancelled task releases its control connection and its locks, as it must when a program exits during its start."""

import asyncio
import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path

import aiosqlite
import pytest
from sqlalchemy import event, text

from quorate.transactions.application.sql.connections import Connections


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


async def test_a_cancellation_after_any_statement_leaves_sqlite_unlocked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connections, execute = Connections("bank", f"sqlite+aiosqlite:///{tmp_path}/bank.db"), aiosqlite.Cursor.execute
    cursors = []  # Garbage collection would release their locks.

    async def execute_and_cancel(cursor, *arguments):
        cursors.append(await execute(cursor, *arguments))
        if len(cursors) == position:
            task.cancel()
            await asyncio.sleep(0)
        return cursor

    async def use() -> None:
        async with connections.control() as connection:
            await connection.execute(text("SELECT * FROM accounts"))

    async with connections.control() as connection:
        await connection.execute(text("CREATE TABLE accounts AS SELECT 1 UNION SELECT 2"))
    monkeypatch.setattr(aiosqlite.Cursor, "execute", execute_and_cancel)
    try:
        for position in count(1):
            cursors.clear()
            task = asyncio.create_task(use())
            await asyncio.wait([task])
            with closing(sqlite3.connect(tmp_path / "bank.db", timeout=0)) as other:
                other.execute("BEGIN EXCLUSIVE")
            if len(cursors) < position:
                break
            assert task.cancelled()
    finally:
        await connections.close()

    assert position > 1 and task.exception() is None
