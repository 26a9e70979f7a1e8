"""The URLs of empty lock backends on real servers, for the commands that take --backend."""

import asyncio
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.support.redis_topologies import redis_cluster


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Parametrize it indirectly. The test module must import the fixtures of the servers, with `own_redis` for Redis."""
    match request.param:
        case "sqlite":
            (tmp_path / "locks.db").touch()
            yield f"sqlite:///{tmp_path}/locks.db"
        case "redis":
            yield f"redis://127.0.0.1:{request.getfixturevalue('own_redis').port}/1"
        case "redis-cluster":
            with redis_cluster() as servers:
                yield f"redis://127.0.0.1:{servers[0].port}"
        case "zookeeper":
            address = f"127.0.0.1:{request.getfixturevalue('zookeeper_server').port}"
            client = KazooClient(address)
            client.start()
            chroot = client.create(f"/{uuid.uuid4().hex}")
            client.stop()
            client.close()
            yield f"zookeeper://{address},{address}{chroot}"
        case kind:
            server = request.getfixturevalue(kind)
            yield server.url(asyncio.run(server.new_database()), server.drivers[0]).replace(f"+{server.drivers[0]}", "")
