"""The lock backends on a cluster of real processes and on a ZooKeeper server meet the contract."""

from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest

from quorate.cluster.local import LocalCluster
from tests.contracts.backends import BackendContract, name
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.primitives.backends import ClusterWorld, ZooKeeperWorld, entered

__all__ = ["entered", "name", "redis_server", "zookeeper_server"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("locks") / "cluster") as cluster:
        yield cluster


class TestCluster(BackendContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, cluster: LocalCluster) -> ClusterWorld:
        return ClusterWorld(entered, cluster.endpoints.split(","))


class TestZooKeeper(BackendContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, zookeeper_server: Server) -> ZooKeeperWorld:
        return ZooKeeperWorld(entered, zookeeper_server)
