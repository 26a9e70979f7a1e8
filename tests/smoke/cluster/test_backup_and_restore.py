"""A backup survives the loss of the leader and restores as a new cluster."""

import asyncio
import os
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.backup.files import new_file
from quorate.cluster.backup.taking import take
from quorate.cluster.backup.verification import verify
from quorate.cluster.local import LocalCluster
from quorate.cluster.node.restored import STEP
from quorate.errors import Compacted, Unavailable
from tests.support.cluster.filled_cluster import cluster
from tests.support.shell import QUORATE, shell
from tests.support.waiting import PATIENCE_S, doubling, wait_until

__all__ = ["cluster"]


async def back_up(cluster: LocalCluster, file: Path, node: str, killed: str, patience_s: float) -> None:
    """`killed` dies when the first bytes have come."""
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        with new_file(file) as new:

            async def write(data: bytes) -> None:
                new.write(data)
                if cluster.is_running(killed):
                    await asyncio.to_thread(cluster.kill, killed)

            await take(client, write, node=node, taken_unix_ms=0, timeout=patience_s)


@pytest.mark.full
async def test_a_backup_is_finished_without_the_leader_and_fails_without_its_node(cluster: LocalCluster, tmp_path: Path) -> None:
    whole, half = tmp_path / "whole", tmp_path / "half"
    leader = await asyncio.to_thread(cluster.wait_leader)
    await back_up(cluster, whole, next(name for name in cluster.names if name != leader), leader, PATIENCE_S)
    with whole.open("rb") as file:
        assert 3 == len(verify(file.read, "whole").groups)

    await asyncio.to_thread(cluster.start, leader)
    await asyncio.to_thread(cluster.wait_ready)
    for patience_s in doubling(1, "the backup begins"):
        with pytest.raises(Unavailable):
            await back_up(cluster, half, leader, leader, patience_s)
        if not cluster.is_running(leader):
            break

    assert ["whole"] == os.listdir(tmp_path)


@pytest.mark.full
@pytest.mark.every_engine
@pytest.mark.failover
def test_a_backup_becomes_a_new_cluster_beside_the_old_one(tmp_path: Path, engine: str) -> None:
    """Clusters and nodes have the same names. An old node, whose configuration is of a later term, is led to the new cluster."""
    backup = tmp_path / "backup"
    with LocalCluster.create(tmp_path / "old", engine=engine) as old, LocalCluster.create(tmp_path / "new", engine=engine) as new:
        old.start()
        old.wait_ready()
        lease, revision = asyncio.run(write_old(old))
        assert 0 == shell(old, f"{QUORATE} backup {backup}").returncode
        new.configure_all({"cluster": old.record.cluster})
        new.start()  # this writes the settings
        new.kill()
        for name in new.names:
            new.wipe(name)
            restored = shell(new, f"{QUORATE} restore {backup} --config {tmp_path}/new/{name}/node.toml")
            assert (0, "") == (restored.returncode, restored.stderr)
        new.start()
        new.wait_ready()

        asyncio.run(check_new(new, lease, revision))
        old.configure("n3", {"routes": {name: new.status(name, timeout_s=PATIENCE_S).peer_address for name in ("n1", "n2")}})
        old.restart("n3")
        refused = "left over from a previous cluster, start it with an empty data directory and run `quorate member replace n3`"
        logs = (old.log_path("n3"), new.log_path("n1"), new.log_path("n2"))
        wait_until(lambda: all(refused in log.read_text() for log in logs), "the old node is refused")
        new.restart()
        new.wait_ready()
        asyncio.run(check_again(new))
        again = shell(new, f"{QUORATE} restore {backup} --config {tmp_path}/new/n1/node.toml")
        assert (5, True) == (again.returncode, "a backup can be restored only into an empty directory" in again.stderr)


async def write_old(cluster: LocalCluster) -> tuple[int, int]:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        await client.move_member("n3", peer_address=cluster.status("n3", timeout_s=PATIENCE_S).peer_address)  # for a later configuration
        lease = await client.lease(ttl=600)
        await client.put("leased", "here", lease=lease)
        return lease.id, (await client.put("plain", "old")).revision


async def check_new(cluster: LocalCluster, lease: int, revision: int) -> None:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        assert [b"here", b"old"] == [item.value for item in (await client.range()).items]
        assert 600_000 == (await client.lease_info(lease)).ttl_ms
        assert (await client.lease(ttl=600)).id > STEP
        assert (await client.put("plain", "new")).revision > STEP
        with pytest.raises(Compacted):
            async for _ in client.watch("plain", from_revision=revision + 1):
                break


async def check_again(cluster: LocalCluster) -> None:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        assert [b"here", b"new"] == [item.value for item in (await client.range()).items]
