"""An empty database of each kind, and one of SQLite for what does not depend on the kind."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorate.transactions.application.sql.connections import Connections
from tests.support.databases import DRIVERS_WITH_MYSQL, Server


async def new_database(request: pytest.FixtureRequest, folder: Path) -> str:
    kind, driver = request.param.split("-")
    if kind == "sqlite":
        return f"sqlite+aiosqlite:///{folder}/shop.db"
    server: Server = request.getfixturevalue(kind)
    return server.url(await server.new_database(), driver)


@pytest.fixture(params=["sqlite-aiosqlite", *DRIVERS_WITH_MYSQL])
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Connections]:
    connections = Connections("shop", await new_database(request, tmp_path))
    yield connections
    await connections.close()


@pytest.fixture(params=DRIVERS_WITH_MYSQL)
async def server_shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Connections]:
    """A database of a kind that supports concurrent writers."""
    connections = Connections("shop", await new_database(request, tmp_path))
    yield connections
    await connections.close()


@pytest.fixture
async def closing() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack
