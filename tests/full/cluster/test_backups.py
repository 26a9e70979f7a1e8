"""A backup of a real cluster is either complete, or fails and leaves no file."""

import json
import os
import shutil
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.filled_cluster import cluster
from tests.support.shell import QUORATE, shell
from tests.support.tmpfs import tmpfs

__all__ = ["cluster"]


@pytest.mark.skipif(shutil.which("zstd") is None, reason="zstd is not installed: apt-get install zstd")
def test_a_backup_through_a_pipe_is_complete(cluster: LocalCluster) -> None:
    ran = shell(cluster, f"{QUORATE} backup - | zstd | zstd -d | {QUORATE} backup verify -")

    assert (0, "") == (ran.returncode, ran.stderr)
    assert ["default", "_topics", "_transactions"] == [line.split()[0] for line in ran.stdout.splitlines()[2:]]


def test_a_reader_that_ends_early_is_an_error(cluster: LocalCluster) -> None:
    ran = shell(cluster, f"{QUORATE} backup - | head -c 10")

    assert 74 == ran.returncode
    assert "standard output was closed before the backup was complete" in ran.stderr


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


def test_a_backup_file_is_private_to_its_owner_and_never_overwritten(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "b"
    assert 0 == shell(cluster, f"{QUORATE} backup {file}").returncode
    before = file.read_bytes()

    again = shell(cluster, f"{QUORATE} backup {file}")

    assert (74, True) == (again.returncode, "a backup never overwrites a file" in again.stderr)
    assert (0o600, before, [file]) == (file.stat().st_mode & 0o777, file.read_bytes(), [*tmp_path.iterdir()])


def test_the_disk_of_a_stopped_node_gives_the_same_state_and_is_not_modified(cluster: LocalCluster, tmp_path: Path) -> None:
    running = json.loads(shell(cluster, f"{QUORATE} backup {tmp_path}/running --json").stdout)
    in_use = shell(cluster, f"{QUORATE} backup {tmp_path}/x --data {cluster.data_path('n2')}")
    cluster.kill(*cluster.names)
    before = contents(cluster.data_path("n2"))

    ran = shell(cluster, f"{QUORATE} backup {tmp_path}/stopped --data {cluster.data_path('n2')} --json")

    assert (5, True) == (in_use.returncode, "is in use by process" in in_use.stderr)
    assert (0, True) == (ran.returncode, "n2 had reached term " in ran.stderr)
    assert before == contents(cluster.data_path("n2"))
    stopped = json.loads(ran.stdout)
    assert stopped["of_disk"]
    digests = [{group["group"]: group["digest"] for group in backup["groups"]} for backup in (running, stopped)]
    assert digests[0] == digests[1]


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}
