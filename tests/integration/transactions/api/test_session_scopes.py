"""Sessions as children and savepoints as scopes, in every mode."""

import asyncio
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from itertools import product

import pytest
from sqlalchemy import event, insert, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest
from quorate.transactions import Coordinator, Outcome, Refused, RolledBack, WriteOutsideAction, allow_writes, branch_key
from quorate.transactions.application.sql.savepoints import SCOPES_MAX
from tests.support.databases import mariadb, postgresql
from tests.support.sync.bank import MODES, Account, Entry, Stop, only_with_all, store

__all__ = ["mariadb", "postgresql", "store"]

in_every_mode = pytest.mark.parametrize("store", [each for each in MODES if "psycopg2" not in str(each)], indirect=True)


@pytest.fixture
def coordinator(tmp_path):
    return Coordinator(data=tmp_path / "log", service="bank")


@pytest.fixture
def bank(coordinator, store):
    return coordinator.database("bank", store.url, mode=store.mode)


async def published(coordinator):
    await coordinator.send("notes", "end")
    bodies = []
    async with aclosing(coordinator.messages("notes", group="test")) as messages:
        while (message := await anext(messages)).body != "end":
            bodies.append(message.body)
    return bodies


@asynccontextmanager
async def sql_savepoint(session):
    await session.execute(text("SAVEPOINT line"))
    await session.execute(text("ROLLBACK TO SAVEPOINT line"))  # The savepoint survives this.
    try:
        yield
    except Stop:
        await session.execute(text("rollback to LINE"))
    await session.execute(text("RELEASE SAVEPOINT line"))


@asynccontextmanager
async def shielded_savepoint(session):
    savepoint = await session.begin_nested()
    try:
        yield
        await asyncio.shield(savepoint.commit())
    except Stop:
        await asyncio.shield(savepoint.rollback())


@pytest.mark.parametrize("unreleased_count", [0, SCOPES_MAX])
@in_every_mode
async def test_a_message_shares_the_fate_of_every_kind_of_savepoint(coordinator, bank, store, unreleased_count):
    async with coordinator:
        async with coordinator.begin() as tx, bank.session() as session:
            kinds = {"orm": session.begin_nested, "core": (await session.connection()).begin_nested, "sql": lambda: sql_savepoint(session)}
            kinds["shielded"] = lambda: shielded_savepoint(session)
            for number in range(unreleased_count):
                await session.execute(text(f"SAVEPOINT earlier{number}"))
            for kind, savepoint in kinds.items():
                for note in "dropped", kind:
                    with suppress(Stop):
                        async with savepoint():
                            await tx.send("notes", note)
                            await session.execute(insert(Entry).values(account_id=0, note=note))
                            if note == "dropped":
                                raise Stop

        assert list(kinds) == store.notes() == await published(coordinator)


@in_every_mode
async def test_a_session_is_flushed_when_its_outermost_block_ends(coordinator, bank):
    with pytest.raises(RolledBack):
        async with coordinator, coordinator.begin():
            async with bank.session() as session:
                session.add(entry := Entry(account_id=0))
                async with bank.session():
                    pass
                entry.note = "first"
            assert 1 == entry.id
            with pytest.raises(IntegrityError):
                async with bank.session() as session:
                    session.add(Entry(account_id=0, note="first"))


@pytest.mark.parametrize("fails", [False, True])
@in_every_mode
async def test_the_end_of_a_shared_session_waits_for_the_statement_of_another_task(coordinator, bank, store, fails):
    slow = {"sqlite": "SELECT 7", "postgresql": "SELECT 7 FROM pg_sleep(0.2)", "mariadb": "SELECT 7 + SLEEP(0.2)"}[store.kind]
    started = asyncio.Event()
    async with coordinator:
        with suppress(Stop):
            async with coordinator.begin(), bank.session() as session:
                await session.execute(insert(Entry).values(account_id=0, note="shared"))
                event.listen(session.bind.sync_connection, "before_cursor_execute", lambda *_: started.set())
                reading = asyncio.create_task(session.scalar(text(slow)))
                await started.wait()
                if fails:
                    raise Stop

        assert (7, ["shared"] * (not fails)) == (reading.result(), store.notes())


@pytest.mark.parametrize("store", ["sqlite-at", *only_with_all("postgresql-xa")], indirect=True)
async def test_a_nested_three_phase_block_runs_its_checks(coordinator, bank, store):
    @bank.action
    async def note(session, text):
        session.add(Entry(account_id=0, note=text))

    @note.check
    async def is_allowed(session, text):
        return {"allowed": True, "forbidden": False, "BIT 1": b"\x01", "BIT 0": b"\x00"}[text]

    async with coordinator:
        for each in "allowed", "forbidden", "BIT 1", "BIT 0":
            with suppress(RolledBack):
                async with coordinator.begin(), coordinator.begin(phases=3):
                    await note(each)

    assert ["allowed", "BIT 1"] == store.notes()


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("use", ["message", "allowed", "branch key"])
async def test_a_step_records_in_the_inbox_only_what_may_survive_its_compensation(coordinator, bank, use):
    @coordinator.action
    async def handle():
        with allow_writes() if use == "allowed" else nullcontext():
            async with bank.engine.begin() as connection:
                await bank.is_first_delivery(connection, "stock", branch_key() if use == "branch key" else "message 7")

    @handle.cancel
    async def undo(): ...

    with suppress(WriteOutsideAction):
        async with coordinator, coordinator.begin() as tx:
            await handle()

    assert (Outcome.ROLLED_BACK if use == "message" else Outcome.COMMITTED) is tx.outcome


async def test_the_savepoint_of_an_ordinary_session_fails_only_by_a_rollback(coordinator, bank):
    async with coordinator:
        async with coordinator.begin() as tx, AsyncSession(bank.engine) as session:
            savepoint = await session.begin_nested()
            await tx.send("notes", "dropped")
            await savepoint.rollback()
            await session.begin_nested()
            await tx.send("notes", "kept")

        assert ["kept"] == await published(coordinator)


@pytest.mark.parametrize("store", ["sqlite-at", *only_with_all("postgresql-xa", "mariadb-xa")], indirect=True)
async def test_a_change_to_an_object_belongs_to_the_scope_that_made_it_wherever_it_is_flushed(coordinator, bank):
    @coordinator.action
    async def refuse(change, flushes):
        if change == "add":
            session.add(Entry(account_id=0, note="refused"))
        elif change == "update":
            account.balance -= 1
        elif not change:
            other.balance = other.balance
        elif change == "delete":
            await session.delete(account)
        if flushes:
            await session.flush()
        raise Refused("sold out")

    async with coordinator:
        for change, flushes in product(["", "add", "update", "delete"], [False, True]):
            with pytest.raises(RolledBack, match="a write in an open session") if change else nullcontext():
                async with coordinator.begin(), bank.session() as session:
                    account, other = await session.get_one(Account, 1), await session.get_one(Account, 2)
                    account.balance += 10
                    with pytest.raises(Refused, match="sold out"):
                        await refuse(change, flushes)


@pytest.mark.parametrize("store", only_with_all("postgresql-xa"), indirect=True)
@pytest.mark.parametrize("amount", [0, 1])
async def test_an_object_that_changes_after_its_session_block_is_attributed_too(coordinator, bank, amount):
    @coordinator.action
    async def refuse():
        async with bank.session():
            pass
        if amount:
            account.balance -= amount
        raise Refused("sold out")

    with pytest.raises(RolledBack, match="a write in an open session") if amount else nullcontext():
        async with coordinator, coordinator.begin():
            async with bank.session() as session:
                account = await session.get_one(Account, 1)
            account.balance += 10
            with pytest.raises(Refused, match="sold out"):
                await refuse()


@pytest.mark.parametrize("store", ["sqlite-at"], indirect=True)
async def test_a_retry_cannot_reuse_an_object_whose_insert_was_undone(coordinator, bank, store):
    entry, errors = Entry(account_id=0, note="once"), [ConnectionError()]

    @coordinator.action(backoff=0.001)
    async def save():
        async with bank.session() as session:
            session.add(entry)
        if errors:
            raise errors.pop()

    with pytest.raises(BadRequest, match="looks saved"):
        async with coordinator, coordinator.begin():
            await save()

    assert [] == store.notes()
