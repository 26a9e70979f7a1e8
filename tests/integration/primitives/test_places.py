"""Each place for locks keeps the contract: this process, a real cluster, a real Redis server, a real ZooKeeper server."""

from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager

import pytest

from quorate import Here
from quorate.primitives.places.place import Place
from tests.contracts.places import PlaceContract, name
from tests.support.databases import Server
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.primitives.backends import RedisWorld, entered

__all__ = ["entered", "name", "redis_server", "zookeeper_server"]


class HereWorld:
    def __init__(self) -> None:
        self._here = Here()

    async def place(self) -> Place:
        return self._here

    @contextmanager
    def cut_off(self, place: Place) -> Iterator[None]:
        self._here.cut_off()
        yield


class TestHere(PlaceContract):
    @pytest.fixture
    def world(self) -> HereWorld:
        return HereWorld()


class TestRedis(PlaceContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, redis_server: Server) -> RedisWorld:
        return RedisWorld(entered, redis_server)
