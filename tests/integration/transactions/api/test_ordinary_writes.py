"""The asyncio API refuses writes on ordinary connections, in the tasks and threads of transactions that it has begun or joined."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import insert
from sqlalchemy.ext.asyncio import AsyncEngine

from quorate.transactions import Closed, Coordinator, Database, Outcome, Refused, RolledBack, WriteOutsideAction, allow_writes
from quorate.transactions.application.core.calls import invite
from tests.support.databases import mariadb, postgresql
from tests.support.sync.bank import Entry, Store, new_store, only_with_all

__all__ = ["mariadb", "postgresql"]


@pytest.fixture(params=["sqlite", *only_with_all("postgresql+asyncpg", "postgresql+psycopg", "mariadb+asyncmy", "mariadb+aiomysql")])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    return new_store(request, tmp_path, request.param)


@pytest.fixture
def coordinator(tmp_path: Path) -> Coordinator:
    return Coordinator(data=tmp_path / "log", service="shop")


@pytest.fixture
def bank(coordinator: Coordinator, store: Store) -> Database:
    return coordinator.database("bank", store.url, mode="local")


async def note(engine: AsyncEngine, text: str, *, commit: bool = True) -> None:
    async with engine.connect() as connection:
        await connection.execute(insert(Entry).values(account_id=0, note=text))
        if commit:
            await connection.commit()


async def test_tasks_and_threads_are_refused_even_after_the_rollback(coordinator: Coordinator, bank: Database, store: Store) -> None:
    has_ended = asyncio.Event()

    async def note_later() -> None:
        await has_ended.wait()
        await note(bank.engine, "later")

    def note_in_thread() -> None:
        with store.engine.begin() as connection:
            connection.execute(insert(Entry).values(account_id=0, note="stray"))

    async with coordinator:
        with pytest.raises(RolledBack, match="is not part of transaction"):
            async with coordinator.begin():
                later = asyncio.create_task(note_later())
                errors = await asyncio.gather(note(bank.engine, "stray"), asyncio.to_thread(note_in_thread), return_exceptions=True)
        has_ended.set()
        with pytest.raises(Closed, match="detached"):
            await later

    assert ([WriteOutsideAction] * 2, []) == ([type(error) for error in errors], store.notes())


async def test_a_service_that_has_joined_votes_no_after_a_refusal(coordinator: Coordinator, bank: Database, store: Store) -> None:
    async with coordinator, coordinator.begin() as tx, coordinator.join(await invite(tx._host)) as joined:
        with pytest.raises(WriteOutsideAction):
            await note(bank.engine, "stray")
        assert "failed" in await joined.vote()

    assert [] == store.notes()


@pytest.mark.full
async def test_a_permission_lasts_until_a_coroutine_function_has_finished(coordinator: Coordinator, bank: Database, store: Store) -> None:
    async with coordinator, coordinator.begin():
        await allow_writes(note)(bank.engine, "decorated")
        async with allow_writes("bank"):
            await note(bank.engine, "block")

    assert ["decorated", "block"] == store.notes()


@pytest.mark.full
async def test_a_refused_step_is_compensated_only_after_a_lasting_write(coordinator: Coordinator, bank: Database, store: Store) -> None:
    @coordinator.action
    async def book(way: str) -> None:
        engine = bank.engine.execution_options(isolation_level="AUTOCOMMIT") if way == "autocommit" else bank.engine
        await note(engine, way, commit=way == "committed")
        raise Refused("declined")

    @book.cancel
    async def unbook(way: str) -> None:
        await note(bank.engine, f"cancel {way}")

    # Quorate's engine for SQLite always begins a transaction.
    lasting = ["committed"] if store.kind == "sqlite" else ["committed", "autocommit"]
    async with coordinator:
        for way in "rolled back", *lasting:
            with pytest.raises(Refused, match="declined"):
                async with coordinator.begin() as tx:
                    await book(way)
            assert Outcome.ROLLED_BACK is tx.outcome
        async with coordinator.begin() as tx:
            with suppress(Refused):
                await book("rolled back")
        assert Outcome.COMMITTED is tx.outcome

    assert [text for way in lasting for text in (way, f"cancel {way}")] == store.notes()
