"""Nodes that are killed and stopped under load lose nothing, apply nothing twice, and read nothing stale.

Every crash runs on the faulty layer, which keeps what is not synced in the process, so that it dies with it. On real files kill -9 keeps
the page cache, and so proves little about fsync.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import FAULTY, running_cluster
from tests.support.waiting import PATIENCE_S
from tests.support.workload import Workload


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, engine=engine, settings=FAULTY) as made:
        yield made


@pytest.mark.full
@pytest.mark.every_engine
@pytest.mark.failover
async def test_repeatedly_killing_the_leader_loses_no_data(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        for _ in range(3):
            await load.progress(200)
            leader = await asyncio.to_thread(cluster.wait_leader)
            cluster.kill(leader)
            await load.progress(200)
            cluster.start(leader)
            await asyncio.to_thread(cluster.wait_ready)
        await load.stop()

        assert [] == await load.verify()
        assert load.read > 0


@pytest.mark.every_engine
async def test_killing_every_node_at_once_loses_no_write(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        for _ in range(2):
            await load.progress(300)
            cluster.kill()
            cluster.start()
            await asyncio.to_thread(cluster.wait_ready)
        await load.progress(100)
        await load.stop()

        assert [] == await load.verify()


@pytest.mark.full
async def test_without_fdatasync_killing_all_nodes_loses_acknowledged_writes(cluster: LocalCluster) -> None:
    """A negative control: without the safeguard, the same crash must lose writes, or the tests above would prove nothing."""
    async with Workload(cluster.endpoints) as load:
        await load.progress(100)
        for name in cluster.names:
            cluster.call(name, "fault_disk", {"skip_sync": True}, 0, "", timeout_s=PATIENCE_S)
        await load.progress(300)
        cluster.kill()
        await load.stop()
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)

        violations = await load.verify()
        assert any("was there before" in violation for violation in violations), violations


@pytest.mark.full
@pytest.mark.every_engine
@pytest.mark.failover
async def test_a_paused_leader_gives_no_stale_read_and_loses_no_acknowledged_write(cluster: LocalCluster) -> None:
    """1. The leader is paused (SIGSTOP) for longer than the election timeout, and another is elected and accepts writes. 2. The old leader
    resumes (SIGCONT) with requests waiting in its sockets, and still considers itself the leader.
    """
    async with Workload(cluster.endpoints) as load:
        for _ in range(2):
            await load.progress(200)
            leader = await asyncio.to_thread(cluster.wait_leader)
            cluster.pause(leader)
            await asyncio.to_thread(cluster.wait_leader, other_than=leader)
            await load.progress(200)
            cluster.resume(leader)
            await load.progress(200)
            await asyncio.to_thread(cluster.wait_ready)
        await load.stop()

        assert [] == await load.verify()
