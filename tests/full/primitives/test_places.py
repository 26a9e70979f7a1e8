"""The lock backends on a cluster of real processes and on a ZooKeeper server keep the contract."""

from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.primitives.places.keys import place_of
from quorate.primitives.places.place import Place
from tests.contracts.places import PlaceContract, name
from tests.support.databases import Server
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.primitives.backends import RelayedWorld, ZooKeeperWorld, entered

__all__ = ["entered", "name", "redis_server", "zookeeper_server"]


class ClusterWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, cluster: LocalCluster) -> None:
        super().__init__(entered)
        self.cluster = cluster

    async def place(self) -> Place:
        relays = await self.relay(*(int(self.cluster.client_address(name).rpartition(":")[2]) for name in self.cluster.names))
        endpoints = [f"127.0.0.1:{each.port}" for each in relays]
        place = place_of(await self.entered.enter_async_context(connect(endpoints, only_given=True)))
        self.relays[place] = relays
        return place


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("locks") / "cluster") as cluster:
        cluster.start()
        cluster.wait_ready()
        yield cluster


class TestCluster(PlaceContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, cluster: LocalCluster) -> ClusterWorld:
        return ClusterWorld(entered, cluster)


class TestZooKeeper(PlaceContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, zookeeper_server: Server) -> ZooKeeperWorld:
        return ZooKeeperWorld(entered, zookeeper_server)
