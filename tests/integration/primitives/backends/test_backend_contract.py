"""The lock backends meet the contract: in memory, on a Quorate node in this process, and on a Redis server."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest

from quorate import InMemoryBackend
from quorate.primitives.backends.interface import Backend
from tests.contracts.backends import BackendContract, name
from tests.support.cluster.node.single_node import alone, running
from tests.support.databases import Server
from tests.support.lock_servers import redis_server
from tests.support.primitives.backends import ClusterWorld, RedisWorld, entered

__all__ = ["entered", "name", "redis_server"]


class InMemoryWorld:
    def __init__(self) -> None:
        self._memory = InMemoryBackend()

    async def backend(self) -> Backend:
        return self._memory

    @contextmanager
    def cut_off(self, backend: Backend) -> Iterator[None]:
        self._memory.expire_leases()
        yield


class TestInMemory(BackendContract):
    @pytest.fixture
    def world(self) -> InMemoryWorld:
        return InMemoryWorld()


class TestNode(BackendContract):
    @pytest.fixture
    async def world(self, tmp_path: Path) -> AsyncIterator[ClusterWorld]:
        async with running(config := alone(tmp_path)), AsyncExitStack() as clients:
            yield ClusterWorld(clients, [config.client_address])


class TestRedis(BackendContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, redis_server: Server) -> RedisWorld:
        return RedisWorld(entered, redis_server)
