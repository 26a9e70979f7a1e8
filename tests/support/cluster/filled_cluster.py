"""A local cluster with enough data for a backup of several chunks."""

import asyncio
from collections.abc import Iterator

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from tests.support.waiting import PATIENCE_S, until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("cluster")) as made:
        made.start()
        made.wait_ready()
        asyncio.run(fill(made))
        yield made


async def fill(cluster: LocalCluster) -> None:
    # A node is ready before the groups of services are founded, and a backup has only the groups that exist.
    await until(lambda: all(len(cluster.status(name, timeout_s=PATIENCE_S).groups) == 3 for name in cluster.names), "all groups exist")
    async with connect(cluster.endpoints, timeout=30) as client:
        await asyncio.gather(*(client.put(f"k{number}", b"x" * 10_000) for number in range(100)))
