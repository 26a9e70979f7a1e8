"""Accounts that are stored as rows in a SQL database, and their changes in two-phase commit, three-phase commit and TCC."""

from collections.abc import Collection
from secrets import token_hex
from typing import Any

import structlog
from sqlalchemy import CursorResult, bindparam, text
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import QuorateError, Refused
from quorate.testkit.chaos.workloads.transactions.accounts import OPENING_BALANCE, Accounts, Ledger, Overdrawn, account_names
from quorate.transactions.application.actions.actions import TccAction
from quorate.transactions.application.api.database import Database
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.model.resources import BranchId

DELETE_BATCH_MAX = 1_000
"""The maximum number of receipts that one statement deletes."""


async def _execute(session: AsyncSession, statement: str, **values: object) -> CursorResult[Any]:
    try:
        result = await session.execute(text(statement), values)
    except SQLAlchemyError as error:
        raise Refused(str(error).partition("\n")[0]) from None
    assert isinstance(result, CursorResult), result
    return result


async def _update(session: AsyncSession, account: str, *, amount: int, reserved: int = 0) -> None:
    """Adds to an account's balance and to its reserved amount. Raises Overdrawn if the balance would become negative."""
    statement = (
        "UPDATE account SET balance = balance + :amount, reserved = reserved + :reserved WHERE name = :account AND balance + :amount >= 0"
    )
    if not (await _execute(session, statement, account=account, amount=amount, reserved=reserved)).rowcount:
        raise Overdrawn(f"cannot withdraw {-amount} from account {account}: insufficient funds")


async def _write_receipt(session: AsyncSession, transfer: int) -> None:
    await _execute(session, "INSERT INTO receipt VALUES (:transfer)", transfer=transfer)


async def change(session: AsyncSession, account: str, amount: int, transfer: int) -> None:
    await _update(session, account, amount=amount)
    await _write_receipt(session, transfer)


async def has_funds(session: AsyncSession, account: str, amount: int, transfer: int) -> bool:
    """Votes in the check phase of three-phase commit. It takes no lock, so `change` can still find the account overdrawn."""
    balance: int = (await _execute(session, "SELECT balance FROM account WHERE name = :account", account=account)).scalar_one()
    return balance + amount >= 0


async def reserve(session: AsyncSession, account: str, amount: int, transfer: int) -> None:
    """Runs the try phase of TCC. A debit leaves the balance at once, but a credit cannot be spent until it is confirmed."""
    await _update(session, account, amount=min(amount, 0), reserved=abs(amount))


async def confirm(session: AsyncSession, account: str, amount: int, transfer: int) -> None:
    await _update(session, account, amount=max(amount, 0), reserved=-abs(amount))
    await _write_receipt(session, transfer)


async def cancel(session: AsyncSession, account: str, amount: int, transfer: int) -> None:
    await _update(session, account, amount=-min(amount, 0), reserved=-abs(amount))


class DatabaseAccounts(Accounts):
    """Changes accounts with a TCC action if the database has `mode="local"`, and otherwise in its XA branch.

    The TCC phases are deliberately not idempotent, so the audit notices if Quorate repeats one, omits one or cancels without a try.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._add = database.action(reserve if database.mode == "local" else change)
        if isinstance(self._add, TccAction):
            self._add.confirm(confirm)
            self._add.cancel(cancel)
        else:
            self._add.check(has_funds)

    async def add(self, account: str, amount: int, transfer: int) -> None:
        await self._add(account, amount, transfer)

    async def balances(self) -> dict[str, int]:
        async with self._database.session() as session:
            rows = await _execute(session, "SELECT name, balance FROM account ORDER BY name FOR UPDATE")
            return {str(row.name): int(row.balance) for row in rows}


class DatabaseLedger(Ledger):
    """A ledger in a newly created database. An existing database cannot be reused, because each database is bound to the first transaction
    coordinator that uses it.
    """

    def __init__(self, name: str, server: str) -> None:
        """Creates a ledger. `server` is the URL of any database on the server, or that of a new SQLite file."""
        self.name = name
        self._server = make_url(server)
        self._is_file = self._server.get_backend_name() == "sqlite"
        self._url = self._server if self._is_file else self._server.set(database=f"quorate_chaos_{token_hex(4)}")
        self._database = SqlDatabase(name, self._url, mode="local" if self._is_file else "xa")

    @property
    def url(self) -> str:
        return self._url.render_as_string(hide_password=False)

    async def open(self) -> None:
        if self._is_file:
            await self._administer(self._url, "PRAGMA journal_mode = WAL")
        else:
            await self._administer(self._server, f"CREATE DATABASE {self._url.database}")
        async with self._database.connections.control() as connection:
            await connection.execute(
                text("CREATE TABLE account (name VARCHAR(80) PRIMARY KEY, balance BIGINT NOT NULL, reserved BIGINT NOT NULL)")
            )
            await connection.execute(text("CREATE TABLE receipt (transfer BIGINT PRIMARY KEY)"))
            for account in account_names(self.name):
                await connection.execute(
                    text("INSERT INTO account VALUES (:account, :balance, 0)"), {"account": account, "balance": OPENING_BALANCE}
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
        server = SqlDatabase(self.name, url, mode=self._database.mode)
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

    async def prepared(self, coordinator: str) -> list[BranchId]:
        return [] if self._is_file else [branch for branch in await self._database.prepared() if branch.coordinator == coordinator]

    async def locked(self) -> str:
        async with self._database.connections.control() as connection:
            try:
                # A SQLite transaction has already locked the whole file.
                rows = await connection.execute(text(f"SELECT name, reserved FROM account {'' if self._is_file else 'FOR UPDATE NOWAIT'}"))
            except SQLAlchemyError as error:
                if self._database.dialect.failure(error) is not Failure.BLOCKED:
                    raise
                return str(error).partition("\n")[0]
            return next((f"{name} has a reservation of {reserved}" for name, reserved in rows.all() if reserved), "")

    async def close(self) -> None:
        await self._database.close()
