"""Real nodes on disks that are slow, stalled, full or damaged, or that refuse writes."""

import asyncio
import errno
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from quorate import QuorateError, connect
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.vocabulary import parse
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


def alarms(cluster: LocalCluster, name: str) -> dict[str, str]:
    return {alarm.kind: alarm.text for alarm in cluster.status(name, timeout_s=PATIENCE_S).alarms}


@pytest.mark.every_engine
@pytest.mark.failover
async def test_a_leader_with_a_stalled_disk_is_replaced_and_returns(cluster: LocalCluster) -> None:
    async with Workload(cluster.endpoints) as load:
        await load.progress(100)
        name = await asyncio.to_thread(cluster.wait_leader)
        cluster.call(name, "fault_disk", {"stall": True}, 0, "", timeout_s=PATIENCE_S)
        await asyncio.to_thread(cluster.wait_leader, other_than=name)
        await until(lambda: "disk_stalled" in alarms(cluster, name), "the alarm is raised", blocking=True)
        await load.progress(100)
        assert not cluster.status(name, timeout_s=PATIENCE_S).ready

        cluster.call(name, "fault_disk", {}, 0, "", timeout_s=PATIENCE_S)
        await asyncio.to_thread(cluster.wait_ready)
        await load.stop()
        assert [] == await load.verify()


@pytest.mark.every_engine
async def test_a_leader_replaces_a_snapshot_that_a_chaos_fault_damages(cluster: LocalCluster) -> None:
    async with FaultInjector(cluster) as injector:
        injection = await injector.begin(parse("damage-snapshot leader"))
    [name] = injection.nodes

    assert injection.notes[0].startswith(f"{name} replaced")
    assert "file_damaged" in alarms(cluster, name)


async def test_a_node_with_tls_opens_its_ports_again_to_be_rebuilt(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", settings=FAULTY, etcd=True) as cluster:
        for step in cluster.secure, cluster.start, cluster.wait_ready:
            await asyncio.to_thread(step)
        async with FaultInjector(cluster) as injector:
            await injector.begin(parse("roll-back-disk n2"))
        await asyncio.to_thread(cluster.wait_ready)

        log = cluster.log_path("n2").read_text()
        assert "log_incomplete" in log
        assert "cannot run" not in log
        assert "never awaited" not in log


@pytest.mark.parametrize("how", ["deleted", "copied", "overwritten"])
async def test_a_node_stops_when_its_directory_is_displaced(tmp_path: Path, how: str) -> None:
    with running_cluster(tmp_path, nodes=1) as cluster:
        data, older = cluster.data_path("n1"), tmp_path / "older"
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            shutil.copytree(data / "wal", older / "wal")
            await client.put("key", "value")
            cluster.pause("n1")
            if how != "overwritten":
                shutil.rmtree(data)
            if how != "deleted":
                shutil.copytree(older, data, dirs_exist_ok=True)
            cluster.resume("n1")
            await until(lambda: "file_damaged" in alarms(cluster, "n1"), "the alarm is raised", blocking=True)

            assert "while the node was running" in cluster.status("n1", timeout_s=PATIENCE_S).ready_detail
            with pytest.raises(QuorateError):
                await client.put("key", "lost", timeout=1)


@pytest.mark.every_engine
async def test_a_single_node_repairs_its_files_under_load_and_restarts_with_everything(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, nodes=1, engine=engine) as cluster:
        data = cluster.data_path("n1")
        async with Workload(cluster.endpoints) as load:
            await load.progress(100)
            cluster.call("n1", "snapshot", "default", timeout_s=PATIENCE_S)
            shutil.rmtree(data / "snapshots")
            (data / "identity.json").unlink()
            with min((data / "wal").glob("segment-*")).open("r+b") as file:
                file.seek(100)
                file.write(b"damage")
            await until(lambda: cluster.log_path("n1").read_text().count("damaged file replaced") >= 3, "the files are replaced")
            await load.stop()
            for step in (partial(cluster.kill, "n1"), cluster.start, cluster.wait_ready):
                await asyncio.to_thread(step)

            assert [] == await load.verify()
