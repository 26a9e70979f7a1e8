"""A process refuses connections that lead to another database than the one that it opened."""

import os
from pathlib import Path

import pytest

from quorate.errors import BadRequest
from quorate.transactions.model.resources import Operation
from tests.contracts.resource_manager import new_branch
from tests.support.transactions.sql.account import Account, add


async def test_a_cancel_phase_does_not_run_in_another_database_behind_the_same_url(tmp_path: Path) -> None:
    path, other_path, away_path = (tmp_path / name for name in ("bank.db", "other.db", "away.db"))
    account, other = (Account(f"sqlite+aiosqlite:///{each}", "local") for each in (path, other_path))
    for each in account, other:
        await each.create()
    await other.manager()
    await other.close()
    database, branch = await account.manager(), new_branch()
    await database.run(branch, Operation.TRY, lambda session: add(session, 5))

    async def replace(*, by: Path, keeping: Path) -> None:
        await database.engine.dispose()
        os.rename(path, keeping)
        os.rename(by, path)

    try:
        await replace(by=other_path, keeping=away_path)
        with pytest.raises(BadRequest, match="which is another database"):
            await database.run(branch, Operation.CANCEL, lambda session: add(session, -5))
        with pytest.raises(BadRequest, match="which is another database"):
            await database.finish(branch, commit=False, details={})
        await replace(by=away_path, keeping=other_path)
        await database.run(branch, Operation.CANCEL, lambda session: add(session, -5))

        assert 0 == await account.read()
    finally:
        await account.close()
