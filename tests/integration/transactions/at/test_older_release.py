"""Undo records and global locks of release 29d1e7e stay valid. The fixture holds what that release wrote for its statements."""

import json
from pathlib import Path

import pytest

from quorate.transactions.application.at import row_locks
from quorate.transactions.model.records import unscoped
from tests.support.databases import as_administrator
from tests.support.transactions.at.shop import Shop, Stop, run

RECORDS = json.loads(Path(__file__).with_name("undo_records_29d1e7e.json").read_text())


@pytest.mark.parametrize("kind", RECORDS)
async def test_a_record_of_format_1_is_undone_and_its_rows_have_the_same_locks(kind, request, tmp_path, monkeypatch) -> None:
    recorded = RECORDS[kind]
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    if kind != "sqlite":
        server = request.getfixturevalue(kind)
        await as_administrator(server, "CREATE DATABASE format_1")  # The record names its database.
        url = server.url("format_1", server.drivers[0])
    shop = Shop(kind, url, tmp_path / "log")
    locks, lock = [], row_locks.lock

    async def noting_lock(self, branch, resource, keys, **options):
        locks.extend(unscoped(key).hex() for key in keys)  # A key conflicts with its form without a scope.
        return await lock(self, branch, resource, keys, **options)

    async def dump() -> list[object]:
        return [await shop.rows(f"SELECT * FROM {table} ORDER BY 1") for table in ("item", "rate")]

    monkeypatch.setattr(row_locks, "lock", noting_lock)
    await shop.execute(*recorded["schema"])
    before = await dump()
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin() as deal:
                async with shop.database.session() as session:
                    await run(session, *recorded["statements"])
                replace = "UPDATE quorate_undo SET settings = :settings, changes = :changes"
                await shop.execute(replace, settings=recorded["settings"], changes=bytes.fromhex(recorded["changes"]))
                raise Stop

    assert ("rolled back", before, recorded["locks"]) == (deal.outcome.value, await dump(), sorted(locks)), deal.differences
    await shop.close()
