"""The files of every kind of node are private to its user, whoever created them, and other files keep their permissions."""

import os
from pathlib import Path

import pytest

from quorate import embedded
from quorate.cluster.storage.directory import DataDirectory
from tests.support.cluster.processes import running_cluster

NOBODY = 65534


@pytest.fixture(autouse=True)
def permissive_umask():
    before = os.umask(0o002)
    yield
    os.umask(before)


def shared(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in (directory, *directory.rglob("*")) if path.stat().st_mode & 0o077)


def share(directory: Path) -> None:
    """Gives the group the access that Kubernetes gives to the fsGroup of a volume."""
    for path in (directory, *directory.rglob("*")):
        path.chmod(0o2770 if path.is_dir() else 0o660)


def start(data: Path) -> None:
    DataDirectory.open(data, cluster="one", node="n1", engine="raft").close()


async def test_the_data_of_an_embedded_node_is_private_and_becomes_private_again(tmp_path):
    data = tmp_path / "data"
    for _ in range(2):
        async with embedded(data) as client:
            await client.put("payroll", "secret")
        assert [] == shared(data)
        share(data)


@pytest.mark.full
def test_the_directory_of_a_local_cluster_is_private_and_becomes_private_again(tmp_path):
    directory = tmp_path / "cluster"
    with running_cluster(directory, nodes=1, proxied=True) as cluster:
        assert [] == shared(directory)
        cluster.stop()
        share(directory)
        cluster.start()
        cluster.wait_ready()
        assert [] == shared(directory)


def test_an_empty_directory_becomes_private_before_a_backup_is_restored_into_it(tmp_path):
    share(tmp_path)
    DataDirectory.prepare(tmp_path).close()

    assert [] == shared(tmp_path)


def test_other_files_and_the_directory_that_holds_them_keep_their_permissions(tmp_path):
    data, outside = tmp_path / "data", tmp_path / "outside"
    start(data)
    (data / "index.html").touch()
    outside.mkdir()
    (outside / "file").touch()
    (data / "damaged").symlink_to(outside)
    share(data)
    start(data)

    assert ([".", "damaged", "index.html"], [".", "file"]) == (shared(data), shared(outside))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_a_volume_of_another_user_keeps_its_permissions_and_the_files_in_it_are_private(tmp_path):
    start(tmp_path)
    share(tmp_path)
    os.chown(tmp_path, NOBODY, -1)
    start(tmp_path)

    assert ["."] == shared(tmp_path)
