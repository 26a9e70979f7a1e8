"""The tables that the SQL backend of an earlier release has written keep their meaning."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from quorate import Busy, Lock, OncePerPeriod, SqlBackend

TABLES = (Path(__file__).parent / "fixtures/a72fa86d.sql").read_text()
HELD_TOKEN = 1799458420119001


async def test_a_stored_holder_keeps_its_lock_and_a_stored_job_its_record(tmp_path):
    with closing(sqlite3.connect(tmp_path / "locks.db")) as database:
        database.executescript(TABLES)

    async with SqlBackend(f"sqlite:///{tmp_path}/locks.db", create_tables=False) as backend:
        with pytest.raises(Busy):
            async with Lock("held", on=backend, timeout=0):
                pass
        holders = await backend.contenders("lock", "held")
        run = await OncePerPeriod("report", period="1d", timezone="UTC", on=backend).last_run()

    assert [HELD_TOKEN] == [holder.token for holder in holders]
    assert (datetime(2027, 1, 9, 1, 33, 40, 51_000, UTC), "succeeded") == (run.called_at, run.state)
