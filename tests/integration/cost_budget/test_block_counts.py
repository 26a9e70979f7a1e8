"""Counts the log writes, SQL round trips and thread switches of transaction blocks."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from quorate.sync import transactions as sync
from quorate.sync.bridge import calls
from quorate.sync.transactions import direct, sessions
from quorate.transactions import Coordinator
from quorate.transactions.application.core import recovery
from quorate.transactions.model.commands import Finish
from quorate.transactions.model.log import CoordinatorLog
from tests.support.databases import Server, postgresql
from tests.support.relay import Relay, relay
from tests.support.sync.bank import Store, add, coordinator, store

__all__ = ["coordinator", "postgresql", "store"]

STATEMENT = text("SELECT 1")


@pytest.fixture
async def between(postgresql: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Relay]:
    """A relay that counts the requests to PostgreSQL. No background work passes through it."""

    async def idle(*_: object) -> None: ...

    monkeypatch.setattr(recovery.Recovery, "start", idle)
    async with relay(postgresql.port) as between:
        yield between


@pytest.fixture
async def engines(postgresql: Server, between: Relay) -> AsyncIterator[list[AsyncEngine]]:
    urls = [postgresql.url(await postgresql.new_database(), "asyncpg") for _ in range(2)]
    engines = [create_async_engine(url.replace(f":{postgresql.port}/", f":{between.port}/"), pool_size=1, max_overflow=0) for url in urls]
    yield engines
    for engine in engines:
        await engine.dispose()


async def cost(coordinator: Coordinator, between: Relay, block: Callable[[], Awaitable[None]]) -> tuple[list[str], int]:
    """Returns the log writes that a block waits for, and its number of SQL round trips."""
    async with coordinator:
        for _ in range(2):  # The first transaction prepares the statements.
            before = between.request_count
            with patch.object(CoordinatorLog, "write", autospec=True, side_effect=CoordinatorLog.write) as write:
                async with coordinator.begin():
                    await block()
        commands = [call.args[1] for call in write.call_args_list]
        return [type(each).__name__ for each in commands if not isinstance(each, Finish)], between.request_count - before


@pytest.mark.parametrize(("has_confirm", "request_count"), [(False, 8), pytest.param(True, 18, marks=pytest.mark.full)])
async def test_only_a_phase_with_a_handler_reaches_the_database(
    engines: list[AsyncEngine], between: Relay, tmp_path: Path, has_confirm: bool, request_count: int
) -> None:
    async def phase(session: AsyncSession) -> None:
        await session.execute(STATEMENT)

    coordinator = Coordinator(data=tmp_path, service="shop")
    actions = [coordinator.database(f"shop{number}", engine, mode="local").action(phase) for number, engine in enumerate(engines)]
    for action in actions:
        action.cancel(phase)
        if has_confirm:
            action.confirm(phase)

    async def block() -> None:
        for action in actions:
            await action()

    assert (["Begin", "Register", "Decide"], request_count) == await cost(coordinator, between, block)


@pytest.mark.full
async def test_an_xa_transaction_needs_two_log_writes_and_three_round_trips_of_its_own_for_each_database(
    engines: list[AsyncEngine], between: Relay, tmp_path: Path
) -> None:
    coordinator = Coordinator(data=tmp_path, service="shop")
    databases = [coordinator.database(f"shop{number}", engine, mode="xa") for number, engine in enumerate(engines)]

    async def block() -> None:
        for database in databases:
            async with database.session() as session:
                await session.execute(STATEMENT)

    assert (["Begin", "Decide"], 8) == await cost(coordinator, between, block)


@pytest.mark.parametrize("store", ["postgresql-xa"], indirect=True)
def test_a_thread_runs_its_statements_without_a_thread_switch(coordinator: sync.Coordinator, store: Store, monkeypatch) -> None:
    monkeypatch.setattr(direct, "DIRECT_WAIT_S", 600)  # No response is slow, however busy the machine is.
    bank = coordinator.database("bank", store.url, mode="xa")
    coordinator.start()
    counting = patch.object(calls.BridgedCall, "wait", autospec=True, side_effect=calls.BridgedCall.wait)
    monkeypatch.setattr(sessions, "call_in_thread", flush := Mock(side_effect=calls.call_in_thread))
    with counting as wait, coordinator.begin(), bank.session() as session:
        for _ in range(10):
            add(session, 1)

    assert 4 == wait.call_count  # Each of the two blocks is entered and left.
    assert 0 == flush.call_count  # The session has no objects.
    assert 110 == store.balances()[0]
