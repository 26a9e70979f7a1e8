"""The synchronous API passes the contract suites of the asyncio API in memory, on a Quorate node in this process, on Redis and on SQL."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.contracts.backends import BackendContract, name
from tests.contracts.coordination import CoordinationContract
from tests.support.cluster.node.single_node import alone, running
from tests.support.databases import Server, mariadb, postgresql
from tests.support.lock_servers import redis_server
from tests.support.primitives.backends import entered
from tests.support.sync.adapter import NOT_APPLICABLE, MemoryWorld, ServerWorld, SqlWorld, ThroughThreads

__all__ = ["entered", "mariadb", "name", "postgresql", "redis_server"]


class TestMemory(ThroughThreads, BackendContract, CoordinationContract):
    @pytest.fixture
    def world(self) -> MemoryWorld:
        return MemoryWorld()


@pytest.mark.full
class TestNode(ThroughThreads, BackendContract, CoordinationContract):
    @pytest.fixture
    async def world(self, tmp_path: Path) -> AsyncIterator[ServerWorld]:
        async with running(config := alone(tmp_path)), AsyncExitStack() as clients:
            yield ServerWorld(clients, "cluster", int(config.client_address.rpartition(":")[2]))


@pytest.mark.full
class TestRedis(ThroughThreads, BackendContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, redis_server: Server) -> ServerWorld:
        return ServerWorld(entered, "redis", redis_server.port)


@pytest.fixture(scope="module", params=[("postgresql", "psycopg2"), ("mariadb", "pymysql")], ids="-".join)
def sql_url(request: pytest.FixtureRequest) -> str:
    kind, driver = request.param
    server = request.getfixturevalue(kind)
    return server.url(asyncio.run(server.new_database()), driver)


@pytest.mark.full
class TestSql(ThroughThreads, BackendContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, sql_url: str) -> SqlWorld:
        return SqlWorld(entered, sql_url)


def test_every_test_that_is_left_out_exists() -> None:
    assert set(NOT_APPLICABLE) <= {*vars(BackendContract), *vars(CoordinationContract)}
