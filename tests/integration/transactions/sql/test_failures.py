"""Failures of a participant: processes, connections and servers that die around PREPARE and COMMIT."""

import asyncio
import json
import signal
import sys
import uuid
from collections.abc import AsyncIterator, Iterator

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import QuorateError, Refused, Unavailable
from quorate.transactions.model.resources import BranchId, BranchResult, Operation
from tests.contracts.resource_manager import COORDINATOR, new_branch, waiting
from tests.support.databases import KINDS, MySQL, Server, running
from tests.support.relay import Lost, Relay, relay
from tests.support.seeds import first_in_gate
from tests.support.transactions.sql.account import Account, add, new_account
from tests.support.waiting import PATIENCE_S

PROCESS = """
import asyncio, json, sys
from sqlalchemy import text
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchId

async def main(url, coordinator, prepares, *branch):
    database = SqlDatabase("bank", url)
    await database.open(coordinator)
    work = await database.begin(BranchId(*branch), timeout=60)
    await work.session.execute(text("UPDATE account SET balance = balance + 5"))
    if prepares == "True":
        await work.prepare()
    print(json.dumps(work.details), flush=True)
    await asyncio.Event().wait()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
async def account(server: Server) -> AsyncIterator[Account]:
    async with new_account(server) as account:
        yield account


@pytest.fixture
async def lossy(server: Server) -> AsyncIterator[tuple[Account, Relay]]:
    """An account, and the relay through which its managers reach it."""
    async with relay(server.port) as made, new_account(server, port=made.port) as account:
        yield account, made


async def working_process(account: Account, branch: BranchId, *, prepares: bool) -> tuple[asyncio.subprocess.Process, dict[str, str | int]]:
    """Starts a process that works on the branch and then waits. Provides the process and the branch's details."""
    command = [sys.executable, "-c", PROCESS, account.url, COORDINATOR, str(prepares), *branch]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    return process, json.loads(await process.stdout.readline())


@pytest.mark.full(keep=1)
async def test_a_process_that_dies_before_prepare_has_done_nothing(account: Account) -> None:
    manager, branch = await account.manager(), new_branch()
    process, details = await working_process(account, branch, prepares=False)
    process.kill()
    await process.wait()
    finished = await manager.finish(branch, commit=False, details=details)
    work = await manager.begin(new_branch(), timeout=PATIENCE_S)
    await account.add(work, 1)  # its lock is free
    await work.abandon()

    assert (BranchResult.ROLLED_BACK, [], 0) == (finished, await waiting(manager, branch), await account.read())


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("commit", first_in_gate([True, False]))
async def test_another_process_finishes_the_prepared_branch_of_a_dead_process(account: Account, commit: bool) -> None:
    manager, branch = await account.manager(), new_branch()
    process, details = await working_process(account, branch, prepares=True)
    process.kill()
    await process.wait()

    assert [branch] == await waiting(manager, branch)
    assert (BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK) is await manager.finish(branch, commit=commit, details=details)
    assert (5 if commit else 0, []) == (await account.read(), await waiting(manager, branch))


@pytest.mark.full(keep=1)
async def test_another_process_finishes_the_prepared_branch_of_a_paused_process(account: Account) -> None:
    """MariaDB lets no other connection finish the branch while the original one is open."""
    manager, branch = await account.manager(), new_branch()
    process, details = await working_process(account, branch, prepares=True)
    process.send_signal(signal.SIGSTOP)
    finished = await manager.finish(branch, commit=True, details=details)
    process.kill()
    await process.wait()

    assert (BranchResult.COMMITTED, 5) == (finished, await account.read())


async def test_only_the_connection_that_prepared_is_closed(mariadb: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.transactions.application.sql.branch.CONNECTION_HOLD_S", 10 * PATIENCE_S)
    account = Account(mariadb.url(await mariadb.new_database(), "asyncmy"))
    await account.create()
    first, second, branch = await account.manager(), await account.manager(), new_branch()
    work = await first.begin(branch, timeout=PATIENCE_S)
    await account.add(work, 5)
    await work.prepare()
    async with first.engine.connect() as innocent:
        number = (await innocent.execute(text("SELECT CONNECTION_ID()"))).scalar_one()
        with pytest.raises(Unavailable):
            await second.finish(branch, commit=True, details={**work.details, "connection": number})

        assert number == (await innocent.execute(text("SELECT CONNECTION_ID()"))).scalar_one()
    assert BranchResult.COMMITTED == await second.finish(branch, commit=True, details=work.details)
    await account.close()


async def test_a_prepare_whose_answer_is_lost_counts_as_a_yes_vote(lossy: tuple[Account, Relay]) -> None:
    account, between = lossy
    manager, branch = await account.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    await account.add(work, 5)
    between.lose(Lost.ANSWER, "PREPARE")
    await work.prepare()

    assert (True, [branch]) == (between.has_lost, await waiting(manager, branch))
    assert BranchResult.COMMITTED == await manager.finish(branch, commit=True, details=work.details)
    assert 5 == await account.read()


async def test_a_lost_prepare_counts_as_a_definite_no_vote(lossy: tuple[Account, Relay]) -> None:
    account, between = lossy
    manager, branch = await account.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    await account.add(work, 5)
    between.lose(Lost.REQUEST, "PREPARE")
    with pytest.raises(QuorateError) as refusal:
        await work.prepare()

    assert (True, [], 0) == (refusal.value.definite, await waiting(manager, branch), await account.read())
    assert BranchResult.ROLLED_BACK == await manager.finish(branch, commit=False, details=work.details)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("lost", Lost)
@pytest.mark.parametrize("commit", [True, False])
async def test_a_decision_is_applied_though_a_connection_is_lost(lossy: tuple[Account, Relay], lost: Lost, commit: bool) -> None:
    account, between = lossy
    manager, branch = await account.manager(), new_branch()
    work = await manager.begin(branch, timeout=PATIENCE_S)
    await account.add(work, 5)
    await work.prepare()
    between.lose(lost, branch.gid)
    finished = await manager.finish(branch, commit=commit, details=work.details)

    assert (BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK, True) == (finished, between.has_lost)
    assert (5 if commit else 0, []) == (await account.read(), await waiting(manager, branch))


@pytest.fixture
def gives_up_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the wait for a server that will never answer."""
    monkeypatch.setattr("quorate.transactions.application.sql.open_transaction.RESPONSE_TIMEOUT_S", 0.1)


@pytest.mark.usefixtures("gives_up_soon")
async def test_a_branch_can_be_abandoned_although_its_server_is_unresponsive(lossy: tuple[Account, Relay]) -> None:
    account, between = lossy
    manager = await account.manager()
    work = await manager.begin(new_branch(), timeout=60)
    await account.add(work, 5)
    with between.stalled():
        async with asyncio.timeout(PATIENCE_S):
            await work.abandon()

    other = await manager.begin(new_branch(), timeout=PATIENCE_S)
    await account.add(other, 1)  # its lock is free
    await other.abandon()


@pytest.mark.full(keep=1)
@pytest.mark.usefixtures("gives_up_soon")
async def test_an_unanswered_vote_is_looked_up_on_the_server_that_took_over(lossy: tuple[Account, Relay]) -> None:
    account, between = lossy
    manager, branch = await account.manager(), new_branch()
    work = await manager.begin(branch, timeout=1)
    with between.stalled():
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises(Refused, match="the connection was lost"):
                await work.prepare()

    assert [] == await waiting(manager, branch)


async def test_a_function_whose_commit_is_lost_reports_the_actual_outcome(lossy: tuple[Account, Relay]) -> None:
    account, between = lossy
    manager = await account.manager()
    reported: list[str | bool] = []
    for lost in (Lost.ANSWER, Lost.REQUEST):

        async def work(session: AsyncSession, lost: Lost = lost) -> str:
            await add(session, 1)
            await session.execute(text(f"SELECT '{lost.name}'"))
            between.lose(lost, "COMMIT", after=lost.name)  # the manager's own cleanup commits too, on another connection
            return "done"

        try:
            reported.append(await manager.run(new_branch(), Operation.TRY, work) or "")
        except QuorateError as error:
            reported.append(error.definite)

    assert (["done", True], 1) == (reported, await account.read())


class TestRestart:
    """Restarts of a private server."""

    @pytest.fixture(params=[*KINDS.values(), pytest.param(MySQL, marks=pytest.mark.full)], ids=[*KINDS, "mysql"])
    def server(self, request: pytest.FixtureRequest) -> Iterator[Server]:
        with running(request.param, uuid.uuid4().hex) as server:
            yield server

    @pytest.mark.full
    @pytest.mark.parametrize("commit", [False, True])
    async def test_a_finished_branch_is_not_prepared_again_after_a_crash(self, server: Server, account: Account, commit: bool) -> None:
        manager, branch = await account.manager(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await account.add(work, 5)
        await work.prepare()
        await manager.finish(branch, commit=commit, details=work.details)
        server.kill()
        await asyncio.to_thread(server.start)
        manager = await account.manager()

        assert [] == await waiting(manager, branch)
        if manager.dialect.label == "MariaDB":  # it may have written its log by chance; a row that was committed since proves it
            async with manager.engine.connect() as connection:
                assert 1 == await connection.scalar(text("SELECT COUNT(*) FROM quorate_branches WHERE gid <> 'identity'"))

    async def test_a_prepared_branch_survives_a_database_restart(self, server: Server, account: Account) -> None:
        manager, branch, open_branch = await account.manager(), new_branch(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await account.add(work, 5)
        await work.prepare()
        others = [await manager.begin(new_branch(), timeout=PATIENCE_S) for _ in range(3)]  # their connections will be dead
        for other in others:
            await other.abandon()
        unprepared = await manager.begin(open_branch, timeout=PATIENCE_S)
        await asyncio.to_thread(server.kill)
        with pytest.raises(Unavailable):
            await manager.finish(branch, commit=True, details=work.details)
        with pytest.raises(QuorateError):
            await unprepared.prepare()
        await asyncio.to_thread(server.start)

        assert [branch] == await waiting(manager, branch)
        assert BranchResult.COMMITTED == await manager.finish(branch, commit=True, details=work.details)
        assert BranchResult.ROLLED_BACK == await manager.finish(open_branch, commit=False, details=unprepared.details)
        assert 5 == await account.read()
        work = await manager.begin(new_branch(), timeout=PATIENCE_S)
        await account.add(work, 5)
        await work.abandon()


@pytest.mark.parametrize("lost", list(Lost))
async def test_a_local_commit_whose_answer_is_lost_is_looked_up(server: Server, lost: Lost) -> None:
    """The local commit decides the outcome of the messages of its transaction."""
    async with relay(server.port) as between, new_account(server, port=between.port, mode="local") as account:
        database, branch = await account.manager(), new_branch()
        work = await database.begin(branch, timeout=PATIENCE_S)
        await account.add(work, 5)
        await work.prepare()
        assert isinstance(work.session, AsyncSession)
        await work.session.execute(text(f"SELECT '{lost.name}'"))
        between.lose(lost, "COMMIT", after=lost.name)  # the manager's own cleanup commits too, on another connection
        has_committed = True
        try:
            await work.commit()
        except QuorateError as error:
            assert error.definite, error
            has_committed = False

        assert (True, lost is Lost.ANSWER) == (between.has_lost, has_committed)
        assert (has_committed, 5 if has_committed else 0) == (await database.settle(branch), await account.read())
