"""What must survive: nodes killed and stopped under load lose nothing, apply nothing twice, and read nothing stale.

Every crash runs on the faulty layer, which keeps what is not synced in the process, so that it dies with it. On real files kill -9 keeps
the page cache, and so proves little about fsync.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import LeaseNotFound, connect
from quorate.cluster.local import LocalCluster
from tests.support.waiting import PATIENCE_S
from tests.support.workload import Workload

LOSE_UNSYNCED = {"faults": {"files": True, "admin": True}}


@pytest.fixture(scope="module")
def survivor(tmp_path_factory: pytest.TempPathFactory, engine: str) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("survivor"), engine=engine, settings=LOSE_UNSYNCED) as made:
        yield made


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, engine: str) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("shared"), engine=engine, settings={"faults": {"admin": True}}) as made:
        made.start()
        made.wait_ready()
        yield made


@pytest.fixture
def sound(shared: LocalCluster) -> Iterator[LocalCluster]:
    """All nodes run, and their clocks are right, now and afterwards."""
    shared.wait_ready()
    yield shared
    for name in shared.names:
        shared.call(name, "fault_heal", False, True, "", timeout_s=PATIENCE_S)


@pytest.fixture
def cluster(survivor: LocalCluster) -> LocalCluster:
    """What the test before has left, on its old disks; all of it runs."""
    survivor.start()
    survivor.wait_ready()
    return survivor


@pytest.mark.every_engine
@pytest.mark.failover
async def test_killing_the_leader_again_and_again_loses_nothing(cluster: LocalCluster) -> None:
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
async def test_killing_all_at_once_loses_nothing(cluster: LocalCluster) -> None:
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


async def test_without_fdatasync_killing_all_loses_acknowledged_writes(tmp_path: Path, engine: str) -> None:
    """The control: the same crash with the safeguard off must be seen, or the tests above would prove nothing."""
    with LocalCluster.create(tmp_path, engine=engine, settings=LOSE_UNSYNCED) as cluster:
        cluster.start()
        cluster.wait_ready()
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


@pytest.mark.every_engine
@pytest.mark.failover
async def test_a_paused_leader_gives_no_stale_read_and_loses_no_acknowledged_write(sound: LocalCluster) -> None:
    """
    1. The leader stands still (SIGSTOP) for longer than the election timeout; another is elected and takes writes.
    2. It goes on (SIGCONT) with all the requests that waited in its sockets, believing that it leads.
    """
    async with Workload(sound.endpoints) as load:
        for _ in range(2):
            await load.progress(200)
            leader = await asyncio.to_thread(sound.wait_leader)
            sound.pause(leader)
            await asyncio.to_thread(sound.wait_leader, other_than=leader)
            await load.progress(200)
            sound.resume(leader)
            await load.progress(200)
            await asyncio.to_thread(sound.wait_ready)
        await load.stop()

        assert [] == await load.verify()


async def test_clocks_that_jump_break_neither_order_nor_reads(sound: LocalCluster) -> None:
    async with Workload(sound.endpoints) as load:
        for name, jump_ms, drift_ppm in [("n1", 5_000, 0), ("n2", -5_000, 50_000), ("n3", 60_000, -50_000), ("n1", -60_000, 0)]:
            await load.progress(150)
            await asyncio.to_thread(sound.call, name, "fault_clock", jump_ms, drift_ppm, 0, "", timeout_s=PATIENCE_S)
        await load.progress(150)
        await load.stop()

        assert [] == await load.verify()


async def test_a_leaders_clock_that_jumps_moves_the_end_of_a_lease_by_the_jump_and_nothing_else(sound: LocalCluster) -> None:
    """
    1. Ahead: a lease with a minute to live ends at once, its key goes, and its owner is told; nothing else is lost.
    2. Back by 3 s: a lease that nobody keeps alive still ends, later by the jump.
    """
    async with connect(sound.endpoints, timeout=20) as client:
        await client.put("plain", "stays")
        kept = await client.lease(ttl=60)
        put = await client.put("kept", "x", lease=kept)
        await kept.keep_alive()  # now the leader has set its deadline, by the clock as it is
        await asyncio.to_thread(sound.call, sound.wait_leader(), "fault_clock", 120_000, 0, 0, "", timeout_s=PATIENCE_S)
        async with asyncio.timeout(20), client.watch("kept", from_revision=put.revision) as changes:
            async for change in changes:
                if change.current is None:
                    break
        with pytest.raises(LeaseNotFound):
            await kept.keep_alive()
        assert kept.lost.is_set()

        abandoned = await connect(sound.endpoints, timeout=20)
        put = await abandoned.put("abandoned", "x", lease=await abandoned.lease(ttl=2))
        await abandoned.close()
        await asyncio.to_thread(sound.call, sound.wait_leader(), "fault_clock", 117_000, 0, 0, "", timeout_s=PATIENCE_S)
        async with asyncio.timeout(20), client.watch("abandoned", from_revision=put.revision) as changes:
            async for change in changes:
                if change.current is None:
                    break

        assert await client.get("plain") is not None
