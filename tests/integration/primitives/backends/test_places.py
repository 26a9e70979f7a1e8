"""The lock backends keep the contract: in memory, on a Quorate node in this process, and on a Redis server."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest

from quorate import InMemoryBackend
from quorate.primitives.backends.interface import Backend
from tests.contracts.places import PlaceContract, name
from tests.support.cluster.node.single_node import alone, running
from tests.support.databases import Server
from tests.support.lock_servers import redis_server
from tests.support.primitives.backends import ClusterWorld, RedisWorld, entered

__all__ = ["entered", "name", "redis_server"]


class HereWorld:
    def __init__(self) -> None:
        self._here = InMemoryBackend()

    async def place(self) -> Backend:
        return self._here

    @contextmanager
    def cut_off(self, place: Backend) -> Iterator[None]:
        self._here.expire_leases()
        yield


class TestHere(PlaceContract):
    @pytest.fixture
    def world(self) -> HereWorld:
        return HereWorld()


class TestNode(PlaceContract):
    @pytest.fixture
    async def world(self, tmp_path: Path) -> AsyncIterator[ClusterWorld]:
        async with running(config := alone(tmp_path)), AsyncExitStack() as clients:
            yield ClusterWorld(clients, [config.client_address])


class TestRedis(PlaceContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, redis_server: Server) -> RedisWorld:
        return RedisWorld(entered, redis_server)
