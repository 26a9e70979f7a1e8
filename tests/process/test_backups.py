"""Backups of a real cluster: whole, or an error and no file."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.backup.files import new_file
from quorate.cluster.backup.taking import take
from quorate.cluster.backup.verification import verify
from quorate.cluster.local import LocalCluster
from quorate.cluster.runtime.restored import STEP
from quorate.cluster.wire.errors import Compacted, Unavailable
from tests.support.tmpfs import tmpfs
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.process

QUORATE = f"{sys.executable} -m quorate.cluster.cli.main"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("cluster")) as made:
        made.start()
        made.wait_ready()
        asyncio.run(fill(made))
        yield made


async def fill(cluster: LocalCluster) -> None:
    async with connect(cluster.endpoints, timeout=30) as client:
        await asyncio.gather(*(client.put(f"k{number}", b"x" * 10_000) for number in range(100)))


def shell(cluster: LocalCluster, line: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"QUORATE_ENDPOINTS": cluster.endpoints, "PYTHONPATH": str(Path(__file__).parents[2])}
    return subprocess.run(["bash", "-o", "pipefail", "-c", line], env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.skipif(shutil.which("zstd") is None, reason="zstd is not installed: apt-get install zstd")
def test_a_backup_goes_through_a_pipe_and_is_whole(cluster: LocalCluster) -> None:
    ran = shell(cluster, f"{QUORATE} backup - | zstd | zstd -d | {QUORATE} backup verify -")

    assert (0, "") == (ran.returncode, ran.stderr)
    assert ["default", "_topics", "_transactions"] == [line.split()[0] for line in ran.stdout.splitlines()[2:]]


def test_a_reader_that_ends_early_is_an_error(cluster: LocalCluster) -> None:
    ran = shell(cluster, f"{QUORATE} backup - | head -c 10")

    assert 74 == ran.returncode
    assert "standard output was closed before the backup was whole" in ran.stderr


def last_backups(cluster: LocalCluster) -> list[int]:
    return [cluster.status(name, timeout_s=30).last_backup_unix_ms for name in cluster.names]


def test_a_full_disk_leaves_no_file_and_counts_as_no_backup(cluster: LocalCluster, tmp_path: Path) -> None:
    before = last_backups(cluster)
    with tmpfs(tmp_path, 1):
        ran = shell(cluster, f"{QUORATE} backup {tmp_path}/b")

        assert (74, True, []) == (ran.returncode, "No space left" in ran.stderr, os.listdir(tmp_path))
    assert before == last_backups(cluster)


def test_all_nodes_know_when_the_last_backup_was_also_after_a_restart(cluster: LocalCluster) -> None:
    before = last_backups(cluster)
    shell(cluster, f"{QUORATE} backup - >/dev/null")
    cluster.restart("n1")
    cluster.wait_ready()

    assert max(before) < min(last_backups(cluster))
    assert "Last backup: " in shell(cluster, f"{QUORATE} status").stdout


def test_a_file_is_for_its_owner_alone_and_never_replaced(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "b"
    assert 0 == shell(cluster, f"{QUORATE} backup {file}").returncode
    before = file.read_bytes()

    again = shell(cluster, f"{QUORATE} backup {file}")

    assert (74, True) == (again.returncode, "a backup replaces no file" in again.stderr)
    assert (0o600, before, [file]) == (file.stat().st_mode & 0o777, file.read_bytes(), [*tmp_path.iterdir()])


async def back_up(cluster: LocalCluster, file: Path, node: str | None, killed: str, patience_s: float) -> None:
    """`killed` dies when the first bytes have come."""
    async with connect(cluster.endpoints, timeout=30) as client:
        with new_file(file) as new:

            async def write(data: bytes) -> None:
                new.write(data)
                if cluster.is_running(killed):
                    await asyncio.to_thread(cluster.kill, killed)

            await take(client, write, node=node, taken_unix_ms=0, timeout=patience_s)


async def test_a_backup_is_finished_without_the_leader_and_fails_without_its_node(cluster: LocalCluster, tmp_path: Path) -> None:
    whole, half = tmp_path / "whole", tmp_path / "half"
    leader = await asyncio.to_thread(cluster.wait_leader)
    await back_up(cluster, whole, None, leader, PATIENCE_S)
    with whole.open("rb") as file:
        assert 3 == len(verify(file.read, "whole").groups)

    await asyncio.to_thread(cluster.start, leader)
    await asyncio.to_thread(cluster.wait_ready)
    with pytest.raises(Unavailable):
        await back_up(cluster, half, leader, leader, 3)

    assert ["whole"] == os.listdir(tmp_path)


def test_the_disk_of_a_stopped_node_gives_the_same_state_and_stays_as_it_is(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.start()
    cluster.wait_ready()
    running = json.loads(shell(cluster, f"{QUORATE} backup {tmp_path}/running --json").stdout)
    in_use = shell(cluster, f"{QUORATE} backup {tmp_path}/x --data {cluster.data_path('n2')}")
    cluster.kill(*cluster.names)
    before = contents(cluster.data_path("n2"))

    ran = shell(cluster, f"{QUORATE} backup {tmp_path}/stopped --data {cluster.data_path('n2')} --json")

    assert (5, True) == (in_use.returncode, "is in use by process" in in_use.stderr)
    assert (0, True) == (ran.returncode, "n2 was last in term " in ran.stderr)
    assert before == contents(cluster.data_path("n2"))
    stopped = json.loads(ran.stdout)
    assert stopped["of_disk"]
    digests = [{group["group"]: group["digest"] for group in backup["groups"]} for backup in (running, stopped)]
    assert digests[0] == digests[1]


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}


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
        new.start()  # which writes the settings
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
        refused = "left from a former cluster, start it with an empty data directory and run `quorate member replace n3`"
        logs = (old.log_path("n3"), new.log_path("n1"), new.log_path("n2"))
        asyncio.run(until(lambda: all(refused in log.read_text() for log in logs), "the old node is refused"))
        new.restart()
        new.wait_ready()
        asyncio.run(check_again(new))
        again = shell(new, f"{QUORATE} restore {backup} --config {tmp_path}/new/n1/node.toml")
        assert (5, True) == (again.returncode, "a backup is restored into an empty directory only" in again.stderr)


async def write_old(cluster: LocalCluster) -> tuple[int, int]:
    async with connect(cluster.endpoints, timeout=30) as client:
        await client.move_member("n3", peer_address=cluster.status("n3", timeout_s=PATIENCE_S).peer_address)  # for a later configuration
        lease = await client.lease(ttl=600)
        await client.put("leased", "here", lease=lease)
        return lease.id, (await client.put("plain", "old")).revision


async def check_new(cluster: LocalCluster, lease: int, revision: int) -> None:
    async with connect(cluster.endpoints, timeout=30) as client:
        assert [b"here", b"old"] == [item.value for item in (await client.range()).items]
        assert 600_000 == (await client.lease_info(lease)).ttl_ms
        assert (await client.lease(ttl=600)).id > STEP
        assert (await client.put("plain", "new")).revision > STEP
        with pytest.raises(Compacted):
            async for _ in client.watch("plain", from_revision=revision + 1):
                break


async def check_again(cluster: LocalCluster) -> None:
    async with connect(cluster.endpoints, timeout=30) as client:
        assert [b"here", b"new"] == [item.value for item in (await client.range()).items]


@pytest.mark.campaign
def test_the_benchmark_of_backups_runs() -> None:
    command = [sys.executable, "-m", "scripts.benchmarks.backups", "--keys", "1000", "--rounds", "1"]
    ran = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=200)

    assert "1,000 keys are restored" in ran.stdout, ran.stderr
