"""Accounts that are stored as rows in a SQL database."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from secrets import token_hex

import structlog
from sqlalchemy import CursorResult, bindparam, text
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import QuorateError, Refused
from quorate.testkit.chaos.workloads.transactions.accounts import OPENING_BALANCE, Accounts, Ledger, Overdrawn, account_names
from quorate.transactions.api.declared_database import Database
from quorate.transactions.sql.database import SqlDatabase
from quorate.transactions.sql.dialect import Failure

DELETE_BATCH_MAX = 1_000
"""The maximum number of receipts that one statement deletes."""


class DatabaseAccounts(Accounts):
    def __init__(self, database: Database) -> None:
        self._database = database

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[AsyncSession]:
        async with self._database.session() as session:
            try:
                yield session
            except SQLAlchemyError as error:
                raise Refused(f"{self._database.name}: {error}".partition("\n")[0]) from None

    async def add(self, account: str, amount: int, transfer: int) -> None:
        change = "UPDATE account SET balance = balance + :amount WHERE name = :account AND balance + :amount >= 0"
        async with self._session() as session:
            changed = await session.execute(text(change), {"amount": amount, "account": account})
            assert isinstance(changed, CursorResult), changed
            if not changed.rowcount:
                raise Overdrawn(f"cannot withdraw {-amount} from account {account}: insufficient funds")
            await session.execute(text("INSERT INTO receipt VALUES (:transfer)"), {"transfer": transfer})

    async def balances(self) -> dict[str, int]:
        async with self._session() as session:
            rows = await session.execute(text("SELECT name, balance FROM account ORDER BY name FOR UPDATE"))
            return {str(name): int(balance) for name, balance in rows}


class DatabaseLedger(Ledger):
    """A ledger in a newly created database. An existing database cannot be reused, because each database is bound to the first transaction
    coordinator that uses it.
    """

    def __init__(self, name: str, server: str) -> None:
        """Creates a ledger. `server` is the URL of any database on the server."""
        self.name = name
        self._server = make_url(server)
        self._url = self._server.set(database=f"quorate_chaos_{token_hex(4)}")
        self._database = SqlDatabase(name, self._url)

    @property
    def url(self) -> str:
        return self._url.render_as_string(hide_password=False)

    async def open(self) -> None:
        await self._administer(self._server, f"CREATE DATABASE {self._url.database}")
        async with self._database.connections.control() as connection:
            await connection.execute(text("CREATE TABLE account (name VARCHAR(80) PRIMARY KEY, balance BIGINT NOT NULL)"))
            await connection.execute(text("CREATE TABLE receipt (transfer BIGINT PRIMARY KEY)"))
            for account in account_names(self.name):
                await connection.execute(
                    text("INSERT INTO account VALUES (:account, :balance)"), {"account": account, "balance": OPENING_BALANCE}
                )

    async def drop(self) -> None:
        """Drops the database, even if killed applications still have connections to it."""
        force = " WITH (FORCE)" if self._server.get_backend_name() == "postgresql" else ""
        try:
            await self._administer(self._server, f"DROP DATABASE {self._url.database}{force}")
        except QuorateError as error:  # The drop can fail if, for example, the database holds a prepared branch, which is worth inspecting.
            structlog.get_logger().warning(
                "failed to drop a database created by the run", database=self._url.database, reason=error.message
            )

    async def _administer(self, url: URL, statement: str) -> None:
        server = SqlDatabase(self.name, url)
        try:
            async with server.connections.control() as connection:
                send = await server.dialect.sender_of(connection)  # CREATE DATABASE cannot run in a transaction.
                await send(statement)
        finally:
            await server.close()

    async def balances(self) -> dict[str, int]:
        async with self._database.connections.control() as connection:
            return {str(name): int(balance) for name, balance in await connection.execute(text("SELECT name, balance FROM account"))}

    async def receipts(self) -> set[int]:
        async with self._database.connections.control() as connection:
            return {int(transfer) for transfer in (await connection.execute(text("SELECT transfer FROM receipt"))).scalars()}

    async def forget(self, receipts: Collection[int]) -> None:
        ordered = sorted(receipts)
        delete = text("DELETE FROM receipt WHERE transfer IN :found").bindparams(bindparam("found", expanding=True))
        async with self._database.connections.control() as connection:
            for at in range(0, len(ordered), DELETE_BATCH_MAX):
                await connection.execute(delete, {"found": ordered[at : at + DELETE_BATCH_MAX]})

    async def prepared(self, coordinator: str) -> list[str]:
        return [str(branch) for branch in await self._database.prepared() if branch.coordinator == coordinator]

    async def locked(self) -> str:
        async with self._database.connections.control() as connection:
            try:
                await connection.execute(text("SELECT name FROM account FOR UPDATE NOWAIT"))
            except SQLAlchemyError as error:
                if self._database.dialect.failure(error) is not Failure.BLOCKED:
                    raise
                return str(error).partition("\n")[0]
        return ""

    async def close(self) -> None:
        await self._database.close()
