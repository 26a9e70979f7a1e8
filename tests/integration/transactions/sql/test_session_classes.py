"""The application's own session class, options and listeners, and what ordinary sessions can do, in every mode."""

from typing import Any

import pytest
from sqlalchemy import event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from quorate.errors import BadRequest
from tests.support.seeds import first_in_gate
from tests.support.transactions.sql.ledger import ACCOUNT_COUNT, Ledger, on, spend

MONTH_S = 29 * 24 * 3600


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


class OwnSession(AsyncSession):
    async def spend(self) -> None:
        (await self.get_one(Account, 1)).balance -= 10


@on("postgresql:xa sqlite:at", "postgresql:local,action,at mariadb sqlite:local,action")
async def test_sessions_have_the_class_options_and_listeners_of_the_sessionmaker(ledger: Ledger, way: str) -> None:
    class Audited(Session):
        pass

    events: list[str] = []
    for name in ("before_flush", "before_commit"):
        event.listen(Audited, name, lambda *_, name=name: events.append(name))
    maker = async_sessionmaker(
        ledger.engine,
        class_=OwnSession,
        sync_session_class=Audited,
        autoflush=False,
        info={"tenant": "a"},
        binds={Account: ledger.engine},
        join_transaction_mode="create_savepoint",  # It would discard the writes when the session closes.
    )

    async def work(session: OwnSession) -> None:
        assert (False, {"tenant": "a"}) == (session.sync_session.autoflush, session.info)
        await session.spend()

    async with ledger.application(way, maker) as application:
        await application.commit(work)
        async with application.database.reading_session() as session:
            await work(session)

    assert (90, ["before_commit", "before_flush"]) == (await ledger.balance(), events)


@on("sqlite:local")
@pytest.mark.parametrize(
    "factory", [OwnSession, *(pytest.param(make(class_=OwnSession), marks=pytest.mark.full) for make in (async_sessionmaker, sessionmaker))]
)
async def test_a_url_is_combined_with_a_session_class_or_an_unbound_sessionmaker(ledger: Ledger, way: str, factory: Any) -> None:
    async with ledger.application(way, sessionmaker=factory) as application:
        await application.commit(OwnSession.spend)

    assert 90 == await ledger.balance()


@on("sqlite:local", "postgresql:xa,action,at")
async def test_a_session_cannot_write_through_another_engine(ledger: Ledger, way: str) -> None:
    other = create_async_engine(ledger.url)
    async with ledger.application(way, sessionmaker=async_sessionmaker(class_=OwnSession, binds={Account: other})) as application:
        with pytest.raises(BadRequest, match="outside the transaction"):
            await application.commit(OwnSession.spend)
    await other.dispose()

    assert 100 == await ledger.balance()


@on("postgresql:xa", "postgresql:local,action postgresql-psycopg:xa")
async def test_settings_from_the_engines_begin_listener_apply_to_the_transaction(ledger: Ledger, way: str) -> None:
    engine = create_async_engine(ledger.url)
    event.listen(engine.sync_engine, "begin", lambda connection: connection.exec_driver_sql("SELECT set_config('app.tenant', 'a', true)"))

    async def work(session: AsyncSession) -> None:
        assert "a" == await session.scalar(text("SELECT current_setting('app.tenant', true)"))

    async with ledger.application(way, engine) as application:
        await application.commit(work)
    await engine.dispose()


@pytest.mark.full
@on("postgresql:xa", "postgresql:local,action,at postgresql-psycopg mariadb mariadb-aiomysql:xa mysql:xa,local sqlite:local,at")
async def test_results_can_be_streamed(ledger: Ledger, way: str) -> None:
    async def work(session: AsyncSession) -> None:
        streamed = await session.stream_scalars(select(Account.id).execution_options(yield_per=3))
        assert ACCOUNT_COUNT == len([number async for number in streamed])
        async with session.begin_nested():
            await spend(session)

    async with ledger.application(way) as application:
        await application.commit(work)

    assert 90 == await ledger.balance()


@on("postgresql:xa", "postgresql:local,action,at mariadb:xa,local,at mysql:xa,local sqlite:local,at")
async def test_a_timeout_of_many_days_is_accepted(ledger: Ledger, way: str) -> None:
    async with ledger.application(way) as application, application.tx.begin(timeout=MONTH_S):
        await application.work(spend)
        await application.tx.send("orders", "paid")

    assert 90 == await ledger.balance()


@on("sqlite:at,local")
@pytest.mark.parametrize("cause", first_in_gate(["listener", "new object", "changed object"]))
async def test_a_plain_session_is_flushed_whatever_it_has_pending(ledger: Ledger, way: str, cause: str) -> None:
    async def work(session: AsyncSession) -> None:
        await session.execute(select(Account.id))
        if cause == "listener":
            event.listen(session.sync_session, "before_commit", lambda own: own.add(Account(id=-1, balance=7)))
        elif cause == "new object":
            session.add(Account(id=-1, balance=7))
        else:
            (await session.get_one(Account, 1)).balance = 7

    async with ledger.application(way, ledger.url) as application:
        await application.commit(work)

    assert 1 == await ledger.scalar("SELECT count(*) FROM account WHERE balance = 7")
