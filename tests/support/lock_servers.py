"""Private Redis and ZooKeeper servers. One of each is shared by a whole run; a test that disturbs or measures a server has its own."""

from collections.abc import Iterator

import pytest
from redis import Redis

from quorate.testkit.databases.lock_servers import RedisServer, ZooKeeperServer
from tests.support.databases import RUN, Server, running
from tests.support.waiting import wait_until

__all__ = ["RedisServer", "ZooKeeperServer", "own_redis", "own_zookeeper", "redis_server", "zookeeper_server"]


@pytest.fixture(scope="session")
def redis_server() -> Iterator[Server]:
    with running(RedisServer, RUN) as server:
        with Redis(port=server.port) as redis:  # A server grants no lock right after its start, which would fail a short timeout.
            wait_until(lambda: redis.info("server")["uptime_in_seconds"] >= 2, "Redis has settled")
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
