"""A cluster in this process that several coordinators share, and plain SQL on the databases that they declare."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import Client, embedded
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.model.administration import Administration
from tests.support.waiting import until


class Stop(Exception):
    """Rolls a transaction back."""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Client]:
    async with embedded(tmp_path / "cluster") as client:
        yield client


@asynccontextmanager
async def only_connected(cluster: Client, coordinator: Coordinator) -> AsyncIterator[None]:
    """Enters a coordinator, and makes the leader forget the other processes, which share one connection and therefore seem to be alive."""
    [service] = [each for each in cluster._node.services if each.name == "transactions"]
    service.driver.workers.clear()
    async with coordinator:
        yield


async def sql(url: str, *statements: str) -> list[tuple[object, ...]]:
    """Runs each statement in its own transaction, and returns the rows of the last one."""
    engine = create_async_engine(url, isolation_level="AUTOCOMMIT")
    try:
        async with engine.connect() as connection:
            for statement in statements:
                result = await connection.execute(text(statement))
            return [tuple(row) for row in result] if result.returns_rows else []
    finally:
        await engine.dispose()


async def new_stock(server, folder: Path, name: str) -> str:
    """Creates a database whose table `stock` holds the number 10, and returns its URL. Without a server, it is a SQLite file."""
    url = server.url(await server.new_database(), server.drivers[0]) if server else f"sqlite+aiosqlite:///{folder}/{name}.db"
    await sql(url, "CREATE TABLE stock (id INT PRIMARY KEY, n INT)", "INSERT INTO stock VALUES (1, 10)")
    return url


async def stock_of(url: str) -> int:
    return (await sql(url, "SELECT n FROM stock"))[0][0]


async def rolled_back(coordinator: Coordinator, work) -> str:
    """Runs `work` in a transaction that then fails, and returns the transaction's id."""
    with suppress(Stop):
        async with coordinator.begin() as tx:
            await work()
            raise Stop
    return tx.gid


async def reason_of(cluster: Client, gid: str) -> str:
    """Returns what an operator sees about an unfinished transaction."""
    [shown] = (await Administration(cluster).status(gid=gid, limit=1)).shown
    return shown.reason


async def until_ended(cluster: Client, gid: str) -> Outcome:
    log = Administration(cluster)

    async def has_ended() -> bool:
        return await log.show(gid) is None

    await until(has_ended, "the transaction has ended")
    return (await log.known(gid)).outcome
