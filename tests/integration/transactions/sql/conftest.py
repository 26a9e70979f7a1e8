"""A database of its own for each test, on each kind of server and with each driver."""

from collections.abc import AsyncIterator

import pytest

from tests.support.databases import DRIVERS_WITH_MYSQL, WITH_MYSQL, Server, mariadb, mysql, mysql8, postgresql
from tests.support.transactions.sql.account import Account, new_account
from tests.support.transactions.sql.ledger import ledger

__all__ = ["ledger", "mariadb", "mysql", "mysql8", "postgresql"]


@pytest.fixture(params=WITH_MYSQL)
def server(request: pytest.FixtureRequest) -> Server:
    """One server of each kind, shared with other tests."""
    return request.getfixturevalue(request.param)


@pytest.fixture(params=DRIVERS_WITH_MYSQL)
async def world(request: pytest.FixtureRequest) -> AsyncIterator[Account]:
    kind, driver = request.param.split("-")
    server: Server = request.getfixturevalue(kind)
    async with new_account(server, driver) as account:
        yield account
