"""Try, Confirm and Cancel take effect once, even if calls are duplicated, delayed or lost."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest, Refused
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchId, Operation
from tests.contracts.resource_manager import new_branch
from tests.support.databases import DRIVERS_WITH_MYSQL
from tests.support.transactions.sql.account import Account, add, new_account
from tests.support.transactions.sql.lock_waits import has_lock_wait
from tests.support.waiting import PATIENCE_S, until

TRY, CONFIRM, CANCEL = Operation.TRY, Operation.CONFIRM, Operation.CANCEL
AMOUNTS = {TRY: 1, CONFIRM: 10, CANCEL: 100}
"""Each operation adds a distinct amount, so the balance shows which ones took effect."""


@pytest.fixture(params=["sqlite-aiosqlite", *DRIVERS_WITH_MYSQL])
async def account(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Account]:
    kind, driver = request.param.split("-")
    if kind != "sqlite":
        async with new_account(request.getfixturevalue(kind), driver, mode="local") as account:
            yield account
        return
    account = Account(f"sqlite+aiosqlite:///{tmp_path}/account.db", "local")
    await account.create()
    yield account
    await account.close()


async def call(database: SqlDatabase, branch: BranchId, operation: Operation) -> bool:
    """Whether the function ran."""

    async def work(session: AsyncSession) -> bool:
        await add(session, AMOUNTS[operation])
        return True

    return await database.run(branch, operation, work) or False


@pytest.mark.parametrize(
    ("operations", "ran", "balance"),
    [
        ([TRY, CONFIRM], [True, True], 11),
        ([TRY, CANCEL], [True, True], 101),
        ([TRY, TRY, CONFIRM, CONFIRM], [True, False, True, False], 11),
        ([TRY, CANCEL, CANCEL], [True, True, False], 101),
        ([CANCEL, CANCEL], [False, False], 0),
    ],
    ids=["confirmed", "cancelled", "everything twice", "late repetitions", "cancelled without a try"],
)
async def test_each_operation_takes_effect_once(account: Account, operations: list[Operation], ran: list[bool], balance: int) -> None:
    database, branch = await account.manager(), new_branch()

    assert ran == [await call(database, branch, operation) for operation in operations]
    assert balance == await account.read()


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("before", "balance"), [([CANCEL], 0), ([TRY, CANCEL], 101)], ids=["first try", "repeated try"])
async def test_a_try_after_its_cancel_is_refused(account: Account, before: list[Operation], balance: int) -> None:
    database, branch = await account.manager(), new_branch()
    for operation in before:
        await call(database, branch, operation)
    for _ in range(2):
        with pytest.raises(Refused):
            await call(database, branch, TRY)

    assert balance == await account.read()


@pytest.mark.parametrize("before", [[], [CANCEL], [TRY, CANCEL]], ids=["nothing", "an empty cancel", "a cancel"])
async def test_a_confirm_without_its_try_is_an_error_and_leaves_no_trace(account: Account, before: list[Operation]) -> None:
    database, branch = await account.manager(), new_branch()
    for operation in before:
        await call(database, branch, operation)
    balance = await account.read()
    with pytest.raises(BadRequest):
        await call(database, branch, CONFIRM)

    assert not await call(database, branch, CANCEL)
    assert balance == await account.read()


@pytest.mark.full(keep=1)
async def test_only_one_of_several_concurrent_calls_takes_effect(account: Account) -> None:
    databases, branch = [await account.manager() for _ in range(2)], new_branch()
    ran = await asyncio.gather(*(call(database, branch, TRY) for database in databases * 4))

    assert 1 == sum(ran)
    assert 1 == await account.read()


@pytest.mark.full(keep=1)
async def test_a_cancel_waits_for_a_try_that_still_runs(account: Account) -> None:
    database, other, branch = await account.manager(), await account.manager(), new_branch()
    runs, may_end = asyncio.Event(), asyncio.Event()

    async def slowly(session: AsyncSession) -> str:
        await add(session, 1)
        runs.set()
        await may_end.wait()
        return "done"

    trying = asyncio.create_task(database.run(branch, TRY, slowly))
    await runs.wait()
    cancelling = asyncio.create_task(call(other, branch, CANCEL))
    await until(lambda: cancelling.done() or has_lock_wait(other.engine))
    assert not cancelling.done()
    may_end.set()

    assert ("done", True) == (await trying, await cancelling)
    assert 101 == await account.read()


async def test_a_function_that_fails_has_not_taken_effect_and_may_be_called_again(account: Account) -> None:
    database, branch = await account.manager(), new_branch()

    async def fail(session: AsyncSession) -> None:
        await add(session, 1000)
        raise LookupError("no such customer")

    async def violate(session: AsyncSession) -> None:
        await add(session, 1000)
        await session.execute(text("INSERT INTO account VALUES (NULL)"))

    async def give_up(session: AsyncSession) -> None:
        await add(session, 1000)
        await session.rollback()

    for function, error in ((fail, LookupError), (violate, IntegrityError), (give_up, Refused)):
        with pytest.raises(error):
            await database.run(branch, TRY, function)

    assert await call(database, branch, TRY)
    assert 1 == await account.read()


async def test_a_cancelled_function_has_not_taken_effect(account: Account) -> None:
    database, branch = await account.manager(), new_branch()
    runs = asyncio.Event()

    async def hang(session: AsyncSession) -> None:
        await add(session, 1000)
        runs.set()
        await asyncio.Event().wait()

    task = asyncio.create_task(database.run(branch, TRY, hang))
    await runs.wait()
    task.cancel()
    await asyncio.wait([task])

    assert (True, False, 0) == (task.cancelled(), await call(database, branch, CANCEL), await account.read())


@pytest.mark.full
async def test_sqlite_counts_concurrent_increments_of_ordinary_sessions_too(tmp_path: Path) -> None:
    """Most read-modify-write increments are lost or fail if transactions begin as in Python's sqlite3 module."""
    account = Account(f"sqlite+aiosqlite:///{tmp_path}/account.db", "local")
    await account.create()
    database = await account.manager()

    async def increment() -> None:
        async with AsyncSession(database.engine) as session, session.begin():
            balance = await session.scalar(text("SELECT balance FROM account"))
            await session.execute(text("UPDATE account SET balance = :balance"), {"balance": balance + 1})

    await asyncio.gather(*(increment() for _ in range(50)))

    assert 50 == await account.read()
    await account.close()


@pytest.mark.full(keep=1)
async def test_the_commit_of_a_session_is_proved_by_its_database(account: Account) -> None:
    database, other = await account.manager(), await account.manager()
    committed, left = new_branch(), new_branch()
    for branch in committed, left:
        work = await database.begin(branch, timeout=PATIENCE_S)
        await account.add(work, 1)
        await work.prepare()
        if branch is left:
            await work.abandon()
        else:
            await work.commit()

    assert [True, True, False, False] == [await other.settle(branch) for branch in (committed, committed, left, left)]
    assert 1 == await account.read()


@pytest.mark.full(keep=1)
async def test_a_session_cannot_commit_after_its_outcome_was_queried(account: Account) -> None:
    database, other, branch = await account.manager(), await account.manager(), new_branch()

    assert not await other.settle(branch)
    work = await database.begin(branch, timeout=PATIENCE_S)
    await account.add(work, 1)
    with pytest.raises(Refused, match="presumed abandoned and rolled back"):
        await work.prepare()
    await work.abandon()

    assert 0 == await account.read()


@pytest.mark.full(keep=1)
async def test_an_outcome_query_waits_for_a_commit_in_progress(account: Account) -> None:
    database, other, branch = await account.manager(), await account.manager(), new_branch()
    work = await database.begin(branch, timeout=PATIENCE_S)
    await account.add(work, 1)
    await work.prepare()

    asked = asyncio.create_task(other.settle(branch))
    await until(lambda: asked.done() or has_lock_wait(other.engine))
    assert not asked.done()
    await work.commit()

    assert True is await asked
