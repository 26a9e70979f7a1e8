"""An unfinished stream does not keep a SQLite database locked after its transaction, and never loses rows silently."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncScalarResult

from quorate.transactions import Coordinator, Refused
from quorate.transactions.application.sql import sqlite_streams


async def unfinished_stream(folder: Path, *, mode: str = "local", ending: str = "commit", column: str = "n") -> AsyncScalarResult[int]:
    """Reads the first of 50 rows in a transaction, checks that the database is unlocked afterwards, and returns the stream."""
    with closing(sqlite3.connect(folder / "shop.db", timeout=0)) as other:
        with other:
            other.execute("CREATE TABLE item (n INTEGER PRIMARY KEY)")
            other.executemany("INSERT INTO item VALUES (?)", zip(range(50)))
        coordinator = Coordinator(data=folder / "log")
        shop = coordinator.database("shop", f"sqlite:///{folder}/shop.db", mode=mode)
        with suppress(LookupError):
            async with coordinator, coordinator.begin(), shop.session() as session:
                stream = await session.stream_scalars(text(f"SELECT {column} FROM item ORDER BY n"))
                await stream.fetchmany(1)
                if ending == "invalidate":
                    await (await session.connection()).invalidate()
                if ending != "commit":
                    raise LookupError
        other.execute("BEGIN EXCLUSIVE")
    return stream


@pytest.mark.parametrize(("mode", "ending"), [("local", "commit"), ("at", "rollback")])
async def test_an_unfinished_stream_releases_its_lock_and_remains_readable(tmp_path: Path, mode: str, ending: str) -> None:
    stream = await unfinished_stream(tmp_path, mode=mode, ending=ending)

    assert list(range(1, 50)) == [each async for each in stream]


async def test_the_stream_of_a_discarded_connection_releases_its_lock_and_raises(tmp_path: Path) -> None:
    stream = await unfinished_stream(tmp_path, ending="invalidate")

    with pytest.raises(Refused, match="read them inside the transaction"):
        await stream.all()


async def test_reading_beyond_the_buffered_rows_raises(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_streams, "BUFFERED_ROWS_MAX", 3)
    stream = await unfinished_stream(tmp_path)

    assert [1, 2, 3] == await stream.fetchmany(3)
    with pytest.raises(Refused, match="read them inside the transaction"):
        await stream.fetchmany(3)


@pytest.mark.full
async def test_an_error_in_the_unread_rows_reaches_the_reader_and_not_the_commit(tmp_path: Path) -> None:
    stream = await unfinished_stream(tmp_path, column="abs(-9223372036854775800 - n)")

    with pytest.raises(OperationalError, match="integer overflow"):
        await stream.all()


async def test_an_endless_query_is_interrupted_when_its_transaction_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_streams, "BUFFERING_S_MAX", 0.01)
    endless = "WITH RECURSIVE c(x) AS (SELECT n UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c"
    stream = await unfinished_stream(tmp_path, column=f"CASE WHEN n < 40 THEN n ELSE ({endless}) END")

    with pytest.raises(Refused, match="read them inside the transaction"):
        await stream.all()
