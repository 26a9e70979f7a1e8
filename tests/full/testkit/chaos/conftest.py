"""A cluster behind the fault proxy, and an injector that heals it after the test."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.faults.injector import FaultInjector
from tests.support.cluster.processes import FAULTY, running_cluster

SETTINGS = FAULTY | {"timing": {"election_timeout_ms": 2_000, "heartbeat_ms": 50, "lease_ms": 100}}


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, proxied=True, engine=engine, settings=SETTINGS) as made:
        yield made


@pytest.fixture
async def injector(cluster: LocalCluster) -> AsyncIterator[FaultInjector]:
    async with FaultInjector(cluster) as made:
        yield made
        healed = await made.heal()
        assert healed.healed, healed
