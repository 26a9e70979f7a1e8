"""Real nodes lose nothing when each is killed in turn, or when their clocks jump."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import LeaseNotFound, connect
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import FAULTY, running_cluster
from tests.support.waiting import PATIENCE_S
from tests.support.workload import Workload


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, engine=engine, settings=FAULTY) as made:
        yield made


@pytest.mark.failover
async def test_killing_followers_in_turn_loses_nothing(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        for name in cluster.names:
            await load.progress(200)
            cluster.kill(name)
            await load.progress(200)
            cluster.start(name)
            await asyncio.to_thread(cluster.wait_ready)
        await load.stop()

        assert [] == await load.verify()


async def test_clocks_that_jump_break_neither_order_nor_reads(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        for name, jump_ms, drift_ppm in [("n1", 5_000, 0), ("n2", -5_000, 50_000), ("n3", 60_000, -50_000), ("n1", -60_000, 0)]:
            await load.progress(150)
            await asyncio.to_thread(cluster.call, name, "fault_clock", jump_ms, drift_ppm, 0, "", timeout_s=PATIENCE_S)
        await load.progress(150)
        await load.stop()

        assert [] == await load.verify()


async def test_a_clock_jump_on_the_leader_only_shifts_lease_expiry_by_the_jump(cluster: LocalCluster) -> None:
    """1. Ahead: a lease with ten minutes to live ends at once, its key is deleted, and its owner is notified; nothing else is lost.
    2. Back by 3 s: a lease that nobody keeps alive still ends, later by the jump.
    """
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        await client.put("plain", "stays")
        kept = await client.lease(ttl=600)
        put = await client.put("kept", "x", lease=kept)
        await kept.keep_alive()  # now the leader has set its deadline, by the current clock
        await asyncio.to_thread(cluster.call, cluster.wait_leader(), "fault_clock", 1_200_000, 0, 0, "", timeout_s=PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S), client.watch("kept", from_revision=put.revision) as changes:
            async for change in changes:
                if change.current is None:
                    break
        with pytest.raises(LeaseNotFound):
            await kept.keep_alive()
        assert kept.lost.is_set()

        abandoned = await connect(cluster.endpoints, timeout=PATIENCE_S)
        put = await abandoned.put("abandoned", "x", lease=await abandoned.lease(ttl=5))
        await abandoned.close()
        await asyncio.to_thread(cluster.call, cluster.wait_leader(), "fault_clock", 1_197_000, 0, 0, "", timeout_s=PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S), client.watch("abandoned", from_revision=put.revision) as changes:
            async for change in changes:
                if change.current is None:
                    break

        assert await client.get("plain") is not None
