"""Recovery of branches while the application uses all pooled connections."""

import asyncio

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchResult
from tests.contracts.resource_manager import COORDINATOR, new_branch
from tests.support.transactions.sql.account import Account


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("commit", [False, True])
async def test_a_branch_is_finished_while_the_pool_waits_for_it(world: Account, commit: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.transactions.application.sql.connections.POOL_WAIT_S", 0, raising=False)
    engine = create_async_engine(world.url, pool_size=1, max_overflow=0)
    crashed, survivor, branch = await world.manager(), SqlDatabase("bank", engine), new_branch()
    await survivor.open(COORDINATOR)
    orphan = await crashed.begin(branch, timeout=60)
    await world.add(orphan, 5)
    await orphan.prepare()
    await crashed.close()
    blocked = asyncio.create_task(world.add(await survivor.begin(new_branch(), timeout=60), 1))

    result = await survivor.finish(branch, commit=commit, details=orphan.details)
    await blocked
    await survivor.close()
    await engine.dispose()

    assert ((BranchResult.COMMITTED, 5) if commit else (BranchResult.ROLLED_BACK, 0)) == (result, await world.read())
