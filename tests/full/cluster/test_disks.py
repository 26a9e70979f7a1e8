"""Real nodes on disks that are slow, full, or refuse writes."""

import asyncio
import errno
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from tests.support.cluster.failing_disk import disk_fails_under_load
from tests.support.cluster.processes import FAULTY, running_cluster
from tests.support.tmpfs import tmpfs
from tests.support.waiting import PATIENCE_S, until
from tests.support.workload import Workload

TMPFS_MIB = 24
"""Room for a segment of 8 MiB, its spare, and little more."""


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, engine=engine, settings=FAULTY) as made:
        yield made


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with tmpfs(tmp_path / "small", TMPFS_MIB) as mount:
        yield mount


@pytest.mark.failover
async def test_a_leader_whose_writes_fail_steps_down_and_never_acknowledges(cluster: LocalCluster) -> None:
    await disk_fails_under_load(cluster, {"fail_write": errno.EIO}, "Input/output error")


async def test_a_slow_disk_delays_and_loses_nothing(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        await load.progress(100)
        for name in cluster.names:
            cluster.call(name, "fault_disk", {"sync_delay_ms": 50}, 0, "", timeout_s=PATIENCE_S)
        await load.progress(100)
        await load.stop()

        assert [] == await load.verify()


@pytest.mark.failover
async def test_a_full_disk_makes_the_node_step_down_and_the_others_serve(small_disk: Path, tmp_path: Path, engine: str) -> None:
    settings = {"log": {"segment_mib": 4, "snapshot_mib": 4096}}
    with LocalCluster.create(tmp_path / "cluster", engine=engine, settings=settings) as cluster:
        cluster.configure("n1", {"data": str(small_disk / "n1")})
        cluster.start()
        cluster.wait_ready()
        async with Workload(cluster.endpoints) as load, connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            if await asyncio.to_thread(cluster.wait_leader) != "n1":
                await client.transfer_leadership(to="n1")
            filler = b"x" * 500_000
            for number in range(3 * TMPFS_MIB):
                await client.put(f"filler-{number}", filler)
            await until(lambda: not cluster.status("n1", timeout_s=PATIENCE_S).ready, "n1 says that it is not ready", blocking=True)
            await asyncio.to_thread(cluster.wait_leader, other_than="n1")
            await load.progress(100)
            status = cluster.status("n1", timeout_s=PATIENCE_S)
            await load.stop()

            assert "No space left" in status.ready_detail, status.ready_detail
            assert [] == await load.verify()
