"""Measures how transfers affect a competing writer and a reader, and how they recover from a crash."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable

from sqlalchemy import TextClause, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from quorate.clock import perf_counter
from quorate.testkit.databases.servers import Server

ACCOUNTS = 1_000
OPENING_CENTS = 1_000_000
TABLE = "CREATE TABLE account (id INT PRIMARY KEY, balance BIGINT NOT NULL, held BIGINT NOT NULL)"
MONEY = text("SELECT balance + held FROM account WHERE id = 0")
ALL_MONEY = text("SELECT sum(balance + held) FROM account")
LOCK = text("SELECT id FROM account WHERE id = 0 FOR UPDATE NOWAIT")
LOCK_ALL = text("SELECT id FROM account FOR UPDATE NOWAIT")
HELD = text("SELECT sum(held) FROM account")
PREPARED = text("SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()")
LOAD_S = 1.0
"""How long a process runs transfers before it is killed, measured from its first transfer."""
RECOVERY_TIMEOUT_S = 12.0
"""The recovery timeout. An inconsistency that lasts longer than this after a crash counts as permanent."""
POLL_S = 0.02


class AccountObserver:
    """Observes the accounts in the bank's database and the shop's database."""

    def __init__(self, bank: str, shop: str, account_count: int) -> None:
        self.urls = bank, shop
        self._account_count = account_count
        self._engines = [create_async_engine(url, isolation_level="AUTOCOMMIT") for url in self.urls]

    @classmethod
    async def create(cls, server: Server, account_count: int = ACCOUNTS) -> AccountObserver:
        """Creates the two databases with their accounts."""
        names = [await server.new_database() for _ in range(2)]
        for name in names:
            fill = f"INSERT INTO account SELECT id, {OPENING_CENTS}, 0 FROM generate_series(0, {account_count - 1}) id"
            await server.execute(TABLE, fill, database=name)
        return cls(server.url(names[0], "asyncpg"), server.url(names[1], "asyncpg"), account_count)

    async def aclose(self) -> None:
        for engine in self._engines:
            await engine.dispose()

    async def locked_ms(self, transfer: Awaitable[object]) -> float:
        """Returns how long the transfer keeps the bank's row for account 0 locked."""

        async def is_locked() -> bool:
            try:
                await connection.execute(LOCK)
            except DBAPIError:
                return True
            return False

        async with self._engines[0].connect() as connection:
            await connection.execute(LOCK)
            return await duration_ms(transfer, is_locked)

    async def seen_ms(self, transfer: Awaitable[object]) -> float:
        """Returns how long readers see an incorrect total balance during a transfer."""

        async def is_wrong() -> bool:
            """Returns True if the sum of the bank's and the shop's balances is wrong.

            The bank's balance is read twice, so that a transfer that commits during the check is not mistaken for an inconsistency.
            """
            before, at_shop, after = [int((await each.execute(MONEY)).scalar_one()) for each in (bank, shop, bank)]
            return before == after and before + at_shop != 2 * OPENING_CENTS

        async with self._engines[0].connect() as bank, self._engines[1].connect() as shop:
            return await duration_ms(transfer, is_wrong)

    async def total(self) -> int:
        """Returns the difference in cents between the actual total and the expected total."""
        return sum([await _number(engine, ALL_MONEY) for engine in self._engines]) - 2 * self._account_count * OPENING_CENTS

    async def prepared_count(self) -> int:
        return sum([await _number(engine, PREPARED) for engine in self._engines])

    async def is_free(self) -> bool:
        """Returns True if no row is locked, no transaction is prepared and no money is reserved."""
        for engine in self._engines:
            try:
                await _number(engine, LOCK_ALL)
            except DBAPIError:
                return False
            if await _number(engine, PREPARED) or await _number(engine, HELD):
                return False
        return True

    async def after_crash_ms(self, endpoints: str, kind: str) -> tuple[float | None, int]:
        """Kills a process while it runs transfers, and measures how long a second process takes to recover them. The second process
        declares the same databases.

        Returns a pair. The first item is the recovery time in milliseconds, or None if the databases do not recover. The second item is the
        error in the final total balance, in cents.
        """
        at_shop = await _number(self._engines[1], ALL_MONEY)
        # The process that runs the transfers starts last, so that the load runs for LOAD_S regardless of the startup time.
        other, working = [await _start([endpoints, kind, *self.urls, works]) for works in (False, True)]
        try:
            while at_shop == await _number(self._engines[1], ALL_MONEY):  # noqa: ASYNC110  # polls a value that another process changes
                await asyncio.sleep(POLL_S)
            await asyncio.sleep(LOAD_S)
            working.kill()
            killed = perf_counter()
            while (missing := await self.total()) or not await self.is_free():
                if perf_counter() - killed > RECOVERY_TIMEOUT_S:
                    return None, missing
                await asyncio.sleep(POLL_S)
            return (perf_counter() - killed) * 1000, 0
        finally:
            for process in (working, other):
                if process.returncode is None:
                    process.kill()
                await process.wait()


async def _start(config: list[object]) -> asyncio.subprocess.Process:
    program = sys.executable, "-m", "quorate.testkit.comparison.transactions.application"
    process = await asyncio.create_subprocess_exec(*program, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(json.dumps(config).encode() + b"\n")
    await process.stdout.readline()
    return process


async def duration_ms(transfer: Awaitable[object], holds: Callable[[], Awaitable[bool]]) -> float:
    """Returns the total time in milliseconds for which a polled condition (`holds`) is true. Polling ends when all effects of the transfer
    are visible.
    """
    work = asyncio.ensure_future(transfer)
    lasted, quiet_from = 0.0, 0.0
    looked = perf_counter()
    while not quiet_from or looked - quiet_from < POLL_S:
        held, before, looked = await holds(), looked, perf_counter()
        if work.done():
            work.result()  # After a failed transfer, the condition may hold forever.
        if held:
            lasted += looked - before
            quiet_from = 0.0
        elif work.done():
            quiet_from = quiet_from or looked
    await work
    return lasted * 1000


async def _number(engine: AsyncEngine, statement: TextClause) -> int:
    """Returns the first column of the statement's first row as an integer."""
    async with engine.connect() as connection:
        return int((await connection.execute(statement)).scalars().first() or 0)
