"""A table of accounts behind an embedded coordinator, and one way to run the same work in every mode."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.transactions import Coordinator
from tests.support.databases import Server

WAYS = ["xa", "local", "action", "at"]
"""A session in each mode, and an action with mode="local"."""
ACCOUNT_COUNT = 20
SPEND = text("UPDATE account SET balance = balance - 10 WHERE id = 1")

Work = Callable[[Any], Awaitable[object]]


class Ledger:
    """Every account starts with a balance of 100. `url` is the administrator's."""

    def __init__(self, url: str, data: Path) -> None:
        self.url = url
        self.data = data
        self.engine = create_async_engine(url)

    async def execute(self, *statements: str) -> None:
        async with self.engine.begin() as connection:
            for statement in statements:
                await connection.exec_driver_sql(statement, execution_options={"no_parameters": True})

    async def scalar(self, select: str) -> Any:
        async with self.engine.connect() as connection:
            return await connection.scalar(text(select))

    async def balance(self) -> int:
        return await self.scalar("SELECT balance FROM account WHERE id = 1")

    @asynccontextmanager
    async def application(self, way: str, database: Any = None, **options: Any) -> AsyncIterator[Application]:
        application = Application(Coordinator(data=self.data, service="shop"), way, database or self.url, **options)
        async with application.tx:
            yield application


class Application:
    def __init__(self, tx: Coordinator, way: str, database: Any, **options: Any) -> None:
        self.tx = tx
        self.way = way
        self.database = tx.database("bank", database, mode="local" if way == "action" else way, **options)
        self._work: Work
        if way == "action":

            @self.database.action
            async def act(session: AsyncSession) -> None:
                await self._work(session)

            @act.cancel
            async def refund(session: AsyncSession) -> None:
                await session.execute(text("UPDATE account SET balance = balance + 10 WHERE id = 1"))

            self._act = act

    async def work(self, work: Work) -> None:
        """Runs `work` with a session, inside the current transaction."""
        if self.way == "action":
            self._work = work
            await self._act()
        else:
            async with self.database.session() as session:
                await work(session)

    async def commit(self, work: Work, *, timeout: float = 30) -> None:
        async with self.tx.begin(timeout=timeout):
            await self.work(work)


async def spend(session: AsyncSession) -> None:
    await session.execute(SPEND)


@asynccontextmanager
async def new_ledger(server: Server | None, folder: Path, driver: str = "") -> AsyncIterator[Ledger]:
    """On SQLite if `server` is None."""
    url = server.url(await server.new_database(), driver or server.drivers[0]) if server else f"sqlite+aiosqlite:///{folder}/bank.db"
    ledger = Ledger(url, folder / "log")
    rows = ", ".join(f"({number}, 100)" for number in range(1, ACCOUNT_COUNT + 1))
    await ledger.execute("CREATE TABLE account (id INT PRIMARY KEY, balance INT NOT NULL)", f"INSERT INTO account VALUES {rows}")
    try:
        yield ledger
    finally:
        await ledger.engine.dispose()


def on(gate: str, full: str = "") -> pytest.MarkDecorator:
    """Parametrises `ledger` and `way` by words such as "mariadb:xa,local", or "mariadb" for all ways. `full` is not in the gate."""
    cases = [
        pytest.param(database, way, marks=marks)
        for words, marks in ((gate, ()), (full, pytest.mark.full))
        for database, _, ways in (word.partition(":") for word in words.split())
        for way in (ways.split(",") if ways else WAYS)
    ]
    return pytest.mark.parametrize(("ledger", "way"), cases, indirect=["ledger"])


@pytest.fixture
async def ledger(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Ledger]:
    """Its parameter names the database: "sqlite", a server's fixture, or that and a driver, as in "postgresql-psycopg"."""
    kind, _, driver = request.param.partition("-")
    async with new_ledger(None if kind == "sqlite" else request.getfixturevalue(kind), tmp_path, driver) as made:
        yield made
