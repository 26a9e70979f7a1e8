"""Transaction blocks beside the same statements without Quorate."""

import json
import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count

from sqlalchemy import create_engine, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.features.cases import ADD, Case, Servers, both, numbers, one_row, repeated, wait
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, Database

TWO_PHASE = "SQLAlchemy's two-phase commit"
BATCH_COUNT, MESSAGE_COUNT = 1_000, 500


class Base(DeclarativeBase): ...


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


class Entry(Base):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    note: Mapped[str]


def _action(database: Database) -> Callable[[dict[str, int]], Awaitable[None]]:
    async def add(session: AsyncSession, row: dict[str, int]) -> None:
        await session.execute(ADD, row)

    add.__name__ = add.__qualname__ = f"add{next(numbers)}"
    action = database.action(add)
    action.cancel(add)
    return action


def transfer(servers: Servers, driver: str = "asyncpg") -> Iterator[Case]:
    """Updates one row in each of two databases, with asyncio."""
    coordinator = Coordinator(servers.cluster, service=f"transfer_{driver}")
    urls = {mode: [servers.database(driver) for _ in range(2)] for mode in ("xa", "at", "local")}
    databases = {mode: [coordinator.database(f"{driver}_{mode}{n}", url, mode=mode) for n, url in enumerate(urls[mode])] for mode in urls}
    engines, actions = [create_async_engine(url, pool_size=16) for url in urls["xa"]], list(map(_action, databases["local"]))

    async def sessions(mode: str) -> None:
        async with coordinator.begin():
            for database in databases[mode]:
                async with database.session() as session:
                    await session.execute(ADD, one_row())

    async def saga() -> None:
        async with coordinator.begin():
            for action in actions:
                await action(one_row())

    async def two_phase() -> None:
        async with AsyncSession(twophase=True) as session, session.begin():
            for engine in engines:
                await session.execute(ADD, one_row(), bind_arguments={"bind": engine.sync_engine})

    async def commits() -> None:
        for engine in engines:
            async with AsyncSession(engine) as session, session.begin():
                await session.execute(ADD, one_row())

    wait(coordinator.__aenter__())
    for in_flight in 1, 16:
        yield both(f"xa-{in_flight}", TWO_PHASE, 96, partial(sessions, "xa"), two_phase, in_flight)
        yield both(f"at-{in_flight}", "local commits", 96, partial(sessions, "at"), commits, in_flight)
        yield both(f"saga-{in_flight}", "local commits", 96, saga, commits, in_flight)


def threads(servers: Servers) -> Iterator[Case]:
    """Runs XA transactions on two databases, with quorate.sync."""
    coordinator, urls = sync.Coordinator(servers.cluster, service="threads"), [servers.database() for _ in range(2)]
    databases = [coordinator.database(f"threads{n}", url, mode="xa") for n, url in enumerate(urls)]
    engines = [create_engine(url, pool_size=16) for url in urls]

    def ours(statement_count: int = 1) -> None:
        with coordinator.begin():
            for database in databases:
                with database.session() as session:
                    for _ in range(statement_count):
                        session.execute(ADD, one_row())

    def theirs(statement_count: int = 1) -> None:
        with Session(twophase=True) as session, session.begin():
            for engine in engines:
                for _ in range(statement_count):
                    session.execute(ADD, one_row(), bind_arguments={"bind": engine})

    yield both("xa-1", TWO_PHASE, 64, ours, theirs)
    yield both("xa-16", TWO_PHASE, 64, ours, theirs, 16)
    yield both("xa-200-statements", TWO_PHASE, 4, partial(ours, 100), partial(theirs, 100))


def at(servers: Servers, driver: str = "asyncpg") -> Iterator[Case]:
    """Changes a thousand rows in one AT session, with asyncio."""
    coordinator, engine = Coordinator(servers.cluster, service=f"at_{driver}"), create_async_engine(servers.database(driver))
    database = coordinator.database(f"{driver}_bulk", servers.database(driver), mode="at")
    sizes = count(BATCH_COUNT)  # A list of values has another length each time, so no cache knows the statement.

    async def update(session: AsyncSession) -> None:
        await session.execute(text(f"UPDATE account SET balance = balance + 1 WHERE id < {BATCH_COUNT}"))

    async def orm_update(session: AsyncSession) -> None:
        for account in await session.scalars(select(Account).where(Account.id < BATCH_COUNT)):
            account.balance += 1

    async def orm_insert(session: AsyncSession) -> None:
        session.add_all(Entry(id=next(numbers), note="paid") for _ in range(BATCH_COUNT))

    async def values(session: AsyncSession) -> None:
        await session.execute(insert(Entry).values([{"id": next(numbers), "note": "paid"} for _ in range(next(sizes))]))

    async def ours(work: Callable[[AsyncSession], Awaitable[None]]) -> None:
        async with coordinator.begin(timeout=60), database.session() as session:
            await work(session)

    async def theirs(work: Callable[[AsyncSession], Awaitable[None]]) -> None:
        async with AsyncSession(engine) as session, session.begin():
            await work(session)

    wait(coordinator.__aenter__())
    for work in update, orm_update, orm_insert, values:
        yield both(f"{work.__name__.replace('_', '-')}-{BATCH_COUNT}", "a local commit", 1, partial(ours, work), partial(theirs, work))


def mariadb(servers: Servers) -> Iterator[Case]:
    yield from transfer(servers, "asyncmy")
    yield from at(servers, "asyncmy")


def outbox(servers: Servers) -> Iterator[Case]:
    """Times the interval from the commit of some messages until a plain function has received them all, with quorate.sync."""
    coordinator, published = sync.Coordinator(servers.cluster, service="outbox"), threading.Semaphore(0)
    database, engine = coordinator.database("outbox", servers.database(), mode="local"), create_engine(servers.database())
    box = database.outbox(lambda topic, message: published.release())
    fill = text(f"INSERT INTO ledger SELECT n, json_build_object('order', n) FROM generate_series(1, {MESSAGE_COUNT}) n")
    take = text("DELETE FROM ledger WHERE id IN (SELECT id FROM ledger ORDER BY id LIMIT 256 FOR UPDATE SKIP LOCKED) RETURNING note")

    def ours(key: str | None) -> Iterator[None]:
        with database.engine.begin() as connection:
            for number in range(MESSAGE_COUNT):
                box.send(connection, "orders", {"order": number}, key=key)
            yield
        repeated(published.acquire, MESSAGE_COUNT)()

    def theirs() -> Iterator[None]:
        with engine.begin() as connection:
            connection.execute(fill)
            yield
        received = []
        while len(received) < MESSAGE_COUNT:
            with engine.begin() as connection:
                received += map(json.loads, connection.scalars(take))

    yield Case("relay", "a bare SQL loop", MESSAGE_COUNT, partial(ours, None), theirs)
    yield Case("relay-one-key", "a bare SQL loop", MESSAGE_COUNT, partial(ours, "customer-7"), theirs)
