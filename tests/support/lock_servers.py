"""Private Redis and ZooKeeper servers. One of each is shared by a whole run; a test that disturbs or measures a server has its own."""

from collections.abc import Iterator

import pytest

from quorate.testkit.databases.lock_servers import RedisServer, ZooKeeperServer
from tests.support.databases import RUN, Server, running

__all__ = ["RedisServer", "ZooKeeperServer", "own_redis", "own_zookeeper", "redis_server", "zookeeper_server"]


@pytest.fixture(scope="session")
def redis_server() -> Iterator[Server]:
    with running(RedisServer, RUN) as server:
        yield server


@pytest.fixture(scope="session")
def zookeeper_server() -> Iterator[Server]:
    with running(ZooKeeperServer, RUN) as server:
        yield server


@pytest.fixture
def own_redis() -> Iterator[Server]:
    with running(RedisServer, "") as server:
        yield server


@pytest.fixture(scope="module")
def own_zookeeper() -> Iterator[Server]:
    """A test that stops it must start it again."""
    with running(ZooKeeperServer, "") as server:
        yield server
