"""The dead connections that a restart or a failover leaves in a pool fail no operation. Each failure would cost a branch one backoff."""

from contextlib import AsyncExitStack

import pytest

from quorate.transactions.application.sql.database import SqlDatabase
from tests.contracts.resource_manager import COORDINATOR
from tests.support.databases import as_administrator

pytestmark = pytest.mark.full

SESSIONS = {
    "postgresql": ("SELECT pg_backend_pid()", "SELECT pg_terminate_backend({}, 40000)"),
    "mariadb": ("SELECT CONNECTION_ID()", "KILL {}"),
}
"""For each server, the statements that identify a session and that end it."""


@pytest.mark.parametrize("operation", ["begin", "control"])
@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize(
    "kind, driver", [("postgresql", "asyncpg"), ("postgresql", "psycopg"), ("mariadb", "asyncmy"), ("mariadb", "aiomysql")]
)
async def test_a_pool_of_dead_connections_is_replaced_at_once(request, kind, driver, is_used, operation) -> None:
    server, (identify, end) = request.getfixturevalue(kind), SESSIONS[kind]
    database = SqlDatabase("bank", server.url(await server.new_database(), driver), mode="local")
    await database.open(COORDINATOR)
    connect = database.connections.control if is_used else database.engine.connect
    async with AsyncExitStack() as stack:
        ids = [(await (await stack.enter_async_context(connect())).exec_driver_sql(identify)).scalar() for _ in range(4)]
    await as_administrator(server, *map(end.format, ids))

    try:
        if operation == "begin":
            await (await database.connections.begin(None, isolation=None, timeout=40)).rollback()
        assert database.identity == await database.read_identity()
    finally:
        await database.close()
