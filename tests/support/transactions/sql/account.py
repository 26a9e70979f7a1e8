"""A table with one balance, and the processes that work with it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.transactions.application.sql.database import Mode, SqlDatabase
from quorate.transactions.model.resources import Work
from tests.contracts.resource_manager import COORDINATOR
from tests.support.databases import Server
from tests.support.relay import readable


class Account:
    """The world of a SqlDatabase: see tests/contracts/resource_manager.py."""

    def __init__(self, url: str, mode: Mode = "xa") -> None:
        self.url = url
        self.mode = mode
        self.is_relayed = False
        self._managers: list[SqlDatabase] = []

    async def execute(self, *statements: str) -> None:
        """Executes SQL outside any distributed transaction."""
        engine = create_async_engine(self.url)
        async with engine.begin() as connection:
            for statement in statements:
                await connection.execute(text(statement))
        await engine.dispose()

    async def create(self) -> None:
        await self.execute("CREATE TABLE account (balance INT NOT NULL)", "INSERT INTO account VALUES (0)")

    async def manager(self) -> SqlDatabase:
        database = SqlDatabase("bank", readable(self.url) if self.is_relayed else self.url, mode=self.mode)
        self._managers.append(database)
        await database.open(COORDINATOR)
        return database

    async def add(self, work: Work, amount: int) -> None:
        assert isinstance(work.session, AsyncSession)
        await add(work.session, amount)

    async def read(self) -> int:
        async with self._managers[0].engine.connect() as connection:
            return int((await connection.execute(text("SELECT balance FROM account"))).scalar_one())

    async def close(self) -> None:
        for manager in self._managers:
            await manager.close()


@asynccontextmanager
async def new_account(server: Server, driver: str = "", *, port: int = 0, mode: Mode = "xa") -> AsyncIterator[Account]:
    """Creates an account in its own database. `port` overrides the port at which its managers reach the server."""
    name = await server.new_database()
    account = Account(server.url(name, driver or server.drivers[0]).replace(f":{server.port}/", f":{port or server.port}/"), mode)
    account.is_relayed = bool(port)
    await account.create()
    yield account
    await account.close()
    if server.kind == "postgresql":
        # Each database has 300 files. Removing them all at the end of a run, once they are on disk, takes half a minute.
        with suppress(DBAPIError):  # the test has left a branch prepared there
            await server.execute(f"DROP DATABASE {name} WITH (FORCE)")


async def add(session: AsyncSession, amount: int) -> None:
    await session.execute(text("UPDATE account SET balance = balance + :amount"), {"amount": amount})
