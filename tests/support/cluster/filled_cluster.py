"""A local cluster with enough data for a backup of several chunks."""

import asyncio
from collections.abc import Iterator

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import running_cluster


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """The cluster is outside `tmp_path`, so that a test can list the backups in there."""
    with running_cluster(tmp_path_factory.mktemp("cluster")) as made:
        asyncio.run(fill(made))
        yield made


async def fill(cluster: LocalCluster) -> None:
    async with connect(cluster.endpoints, timeout=30) as client:
        await asyncio.gather(*(client.put(f"k{number}", b"x" * 10_000) for number in range(100)))
