"""The synchronous API passes the contract suites of the asyncio API on a cluster of real processes and on ZooKeeper."""

from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest

from quorate.cluster.local import LocalCluster
from tests.contracts.backends import BackendContract, name
from tests.contracts.coordination import CoordinationContract
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server
from tests.support.lock_servers import zookeeper_server
from tests.support.primitives.backends import entered
from tests.support.sync.adapter import ServerWorld, ThroughThreads

__all__ = ["entered", "name", "zookeeper_server"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("sync") / "cluster") as cluster:
        yield cluster


class TestCluster(ThroughThreads, BackendContract, CoordinationContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, cluster: LocalCluster) -> ServerWorld:
        return ServerWorld(entered, "cluster", *(int(address.rpartition(":")[2]) for address in cluster.endpoints.split(",")))


class TestZooKeeper(ThroughThreads, BackendContract):
    @pytest.fixture
    def world(self, entered: AsyncExitStack, zookeeper_server: Server) -> ServerWorld:
        return ServerWorld(entered, "zookeeper", zookeeper_server.port)
