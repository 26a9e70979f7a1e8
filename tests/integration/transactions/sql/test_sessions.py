"""The session of a branch is an ordinary one, which cannot end the branch by mistake."""

from weakref import ref

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.errors import BadRequest, QuorateError, Refused
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchResult
from tests.contracts.resource_manager import COORDINATOR, new_branch, waiting
from tests.support.transactions.sql.account import Account, add
from tests.support.waiting import PATIENCE_S


async def test_a_commit_of_the_session_waits_for_the_decision(world: Account) -> None:
    manager, branch = await world.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    async with work.session.begin():
        await add(work.session, 1)
    await add(work.session, 10)
    await work.session.commit()
    await add(work.session, 100)
    before = await world.read()
    await work.prepare()
    await manager.finish(branch, commit=True, details=work.details)

    assert (0, 111) == (before, await world.read())


async def test_a_session_that_outlives_its_branch_is_refused_and_keeps_nothing_of_it(world: Account) -> None:
    manager = await world.manager()
    transaction = await manager.connections.begin(None, isolation=None, timeout=PATIENCE_S)
    session, left = transaction.session, ref(transaction)
    await transaction.rollback()
    del transaction

    assert left() is None
    with pytest.raises(Refused, match="ended"):
        await add(session, 1)


async def test_a_savepoint_rolls_back_only_its_own_changes(world: Account) -> None:
    manager, branch = await world.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    await add(work.session, 1)
    with pytest.raises(IntegrityError):
        async with work.session.begin_nested():
            await add(work.session, 10)
            await work.session.execute(text("INSERT INTO account VALUES (NULL)"))
    await work.prepare()
    await manager.finish(branch, commit=True, details=work.details)

    assert 1 == await world.read()


async def test_a_rollback_of_the_session_abandons_the_branch(world: Account) -> None:
    manager, branch = await world.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    await add(work.session, 1)
    await work.session.rollback()
    with pytest.raises(Refused, match="begin_nested"):
        await add(work.session, 10)
    with pytest.raises(Refused, match="begin_nested"):
        await work.prepare()

    assert (0, []) == (await world.read(), await waiting(manager, branch))


async def test_a_commit_that_bypasses_the_session_is_refused(world: Account) -> None:
    manager = await world.manager()
    work = await manager.begin(new_branch(), timeout=PATIENCE_S)
    await add(work.session, 1)
    with pytest.raises(BadRequest, match="remove the call"):
        await (await work.session.connection()).commit()
    await work.abandon()

    assert 0 == await world.read()


async def test_after_a_failed_statement_that_was_swallowed_nothing_is_lost_silently(world: Account) -> None:
    """MariaDB undoes the statement alone; PostgreSQL fails the transaction, and answers PREPARE with ROLLBACK and no error."""
    manager, branch = await world.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    await add(work.session, 1)
    with pytest.raises(IntegrityError):
        await work.session.execute(text("INSERT INTO account VALUES (NULL)"))
    try:
        await work.prepare()
        finished = await manager.finish(branch, commit=True, details=work.details)
    except QuorateError:
        finished = BranchResult.ROLLED_BACK

    assert (finished is BranchResult.COMMITTED) == (await world.read() == 1)
    assert (finished is BranchResult.COMMITTED) == ("postgresql" not in world.url)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("where", ["engine", "session"])
async def test_the_users_isolation_level_is_kept(world: Account, where: str) -> None:
    """At READ COMMITTED a transaction sees what others commit meanwhile, at REPEATABLE READ it does not: one of the two is
    not the default."""
    seen = {}
    for level in ("READ COMMITTED", "REPEATABLE READ"):
        engine = create_async_engine(world.url, **({"isolation_level": level} if where == "engine" else {}))
        database = SqlDatabase("bank", engine)
        await database.open(COORDINATOR)
        work = await database.begin(new_branch(), timeout=PATIENCE_S)
        if where == "session":
            await work.session.connection(execution_options={"isolation_level": level})
        balances = [await work.session.scalar(text("SELECT balance FROM account"))]
        await world.execute("UPDATE account SET balance = balance + 1")
        balances.append(await work.session.scalar(text("SELECT balance FROM account")))
        seen[level] = balances[1] - balances[0]
        await work.abandon()
        await database.close()
        await engine.dispose()

    assert {"READ COMMITTED": 1, "REPEATABLE READ": 0} == seen
