"""A shop database in AT mode on each kind of server, with an embedded coordinator."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.errors import BadRequest
from quorate.transactions import Coordinator, Outcome, Transaction, allow_writes
from quorate.transactions.application.at import row_locks
from tests.support.databases import Server
from tests.support.seeds import first_in_gate
from tests.support.waiting import PATIENCE_S

KINDS = ["sqlite", "postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.full)]
SERVERS = KINDS[1:]


def in_gate_on(kind: str) -> pytest.MarkDecorator:
    """Runs a test with a `shop` of this kind in the gate, and with the other kinds too in the full suite."""
    return pytest.mark.parametrize("shop", first_in_gate(dict.fromkeys([kind, "sqlite", "postgresql", "mariadb", "mysql"])), indirect=True)


class Shop:
    """A database, its coordinator, and direct access that bypasses them."""

    def __init__(self, kind: str, url: str, data: Path, *, through: tuple[str, str] = ("", "")) -> None:
        """`through` is a replacement in the address, which routes the coordinator's connections elsewhere."""
        self.kind = kind
        self.url = url.replace(*through)
        self.data = data
        self._engine = create_async_engine(url)
        self.tx = Coordinator(data=data, service="shop")
        self.database = self.tx.database("shop", self.url, mode="at")
        if kind == "sqlite":
            for engine in self._engine, self.database.engine:
                event.listen(engine.sync_engine, "connect", lambda connection, _: connection.execute("PRAGMA foreign_keys = ON"))

    async def execute(self, *statements: str, **values: object) -> None:
        """Runs statements as another writer would, outside any global transaction."""
        async with allow_writes(), self._engine.begin() as connection:
            for statement in statements:
                await connection.execute(text(statement), values)

    async def rows(self, select: str) -> list[tuple[Any, ...]]:
        async with self._engine.connect() as connection:
            return [tuple(row) for row in await connection.execute(text(select))]

    async def rolled_back(self, *sessions: str | Sequence[str], meanwhile: Sequence[str] = ()) -> Transaction:
        """Runs each statement or list of statements in its own session, then `meanwhile` as another writer, and rolls back."""
        with pytest.raises(Stop):
            async with self.tx.begin(timeout=PATIENCE_S) as deal:
                for statements in sessions:
                    async with self.database.session() as session:
                        await run(session, *([statements] if isinstance(statements, str) else statements))
                await self.execute(*meanwhile)
                raise Stop
        return deal

    async def assert_undone(self, tables: str, *sessions: str | Sequence[str]) -> None:
        """Checks that the statements change these tables, and that a rollback restores them exactly."""

        async def dump() -> list[list[str]]:
            return [sorted(map(repr, await self.rows(f"SELECT * FROM {table}"))) for table in tables.split(", ")]

        before = await dump()
        with pytest.raises(Stop):
            async with self.tx.begin(timeout=PATIENCE_S) as deal:
                for statements in sessions:
                    async with self.database.session() as session:
                        await run(session, *([statements] if isinstance(statements, str) else statements))
                assert before != await dump(), sessions
                raise Stop
        assert (Outcome.ROLLED_BACK, before) == (deal.outcome, await dump()), (sessions, deal.differences)

    async def assert_refused(self, why: str, *statements: str) -> None:
        with pytest.raises(BadRequest, match=why):
            async with self.tx.begin(timeout=PATIENCE_S), self.database.session() as session:
                await run(session, *statements)

    async def records(self) -> int:
        """Returns the number of remaining undo records."""
        return len(await self.rows("SELECT gid FROM quorate_undo WHERE length(changes) > 0"))

    async def close(self) -> None:
        await self._engine.dispose()


@pytest.fixture(params=KINDS)
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Shop]:
    if request.param == "sqlite":
        url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    else:
        server: Server = request.getfixturevalue(request.param)
        url = server.url(await server.new_database(), server.drivers[0])
    shop = Shop(request.param, url, tmp_path / "log")
    yield shop
    await shop.close()


async def run(session: AsyncSession, *statements: str, **values: object) -> None:
    for statement in statements:
        await session.execute(text(statement), values)


ITEM = "CREATE TABLE item (id INTEGER PRIMARY KEY, n INT CHECK (n >= 0), name VARCHAR(20))"
ITEMS = "INSERT INTO item VALUES (1, 10, 'chair'), (2, 20, NULL), (3, 30, 'table')"
START = [(1, 10, "chair"), (2, 20, None), (3, 30, "table")]
ALL = "SELECT id, n, name FROM item ORDER BY id"
WAITING = "SELECT 1 FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE NOT granted AND datname = current_database()"
"""Returns a row if a session of a PostgreSQL database waits for a lock."""


class Stop(Exception):
    """Ends a block that is to be rolled back."""


def set_lock_wait(deal: Transaction, wait_s: float) -> None:
    """Replaces the database's timeout for global row locks in one transaction."""
    deal._registrar.lock_wait_s = wait_s


def _deadline(registrar, wait_s, original=row_locks._deadline):
    return original(registrar, getattr(registrar, "lock_wait_s", wait_s))


row_locks._deadline = _deadline


async def change(shop: Shop, statement: str, *, lock_s: float = 0.1) -> None:
    """Makes a change in its own transaction, with the given lock timeout."""

    async def work() -> None:
        deal = shop.tx.begin()
        set_lock_wait(deal, lock_s)
        async with deal, shop.database.session() as session:
            await run(session, statement)

    await asyncio.get_running_loop().create_task(work(), context=Context())
