"""Users and roles in the backups of real nodes, of this release and the last one."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.security.access.secrets import token_digest
from tests.support.documentation.tours import Tour
from tests.support.older_release import RELEASE_0_2, install_older_release

pytestmark = [pytest.mark.timeout(300)]

AS_BACKUP = "env -u QUORATE_CERTIFICATE quorate --token-file backup.token"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.secure()
        yield cluster


def start_with_a_user(cluster: LocalCluster, folder: Path, environment: dict[str, str] | None = None, quorate: str = "quorate") -> Tour:
    """The user `backup` has only the right to operate."""
    cluster.start(environment=environment or {})
    cluster.wait_ready()
    tour, tls = Tour(folder), cluster.directory.certificates_path
    tour.environment |= {"QUORATE_ENDPOINTS": cluster.endpoints, "QUORATE_AUTHORITY": f"{tls}/authority.pem"}
    tour.environment["QUORATE_CERTIFICATE"] = f"{tls}/admin.pem"
    for words in "role allow ops operate", "user add backup --role ops", "user token backup >backup.token":
        tour.run(f"{quorate} {words}", codes=[0])
    return tour


def users_in(tour: Tour, file: str) -> str:
    return json.loads(tour.run(f"quorate backup verify {file} --json 2>/dev/null", codes=[0]))["users"]


def restore(cluster: LocalCluster, tour: Tour, arguments: str) -> str:
    cluster.kill()
    cluster.wipe("n1")
    output = tour.run(f"quorate restore {arguments} --config {cluster.directory.config_path('n1')}", codes=[0])
    cluster.start(environment={})
    cluster.wait_ready()
    return output


def test_only_an_administrator_gets_users_and_everybody_else_must_do_without_them(cluster: LocalCluster, tmp_path: Path) -> None:
    tour = start_with_a_user(cluster, tmp_path)

    for arguments in ("partial", "- >piped"):
        assert "add --without-users" in tour.run(f"{AS_BACKUP} backup {arguments}", codes=[5])
        tour.run(f"{AS_BACKUP} backup --without-users {arguments}", codes=[0])
    assert "--without-users was given" in tour.run("quorate backup unwanted --without-users", codes=[0])
    tour.run(f"{AS_BACKUP} backup refused --with-users", codes=[5])
    assert "Keep the backup secret" in tour.run("umask 022; quorate backup - >whole", codes=[0])
    cluster.kill()
    tour.run(f"umask 022; quorate backup - --data {cluster.data_path('n1')} >disk", codes=[0])

    assert ["omitted"] * 3 + ["included"] * 2 == [users_in(tour, file) for file in ("partial", "piped", "unwanted", "whole", "disk")]
    assert [0o600] * 2 == [(tmp_path / file).stat().st_mode & 0o777 for file in ("whole", "disk")]
    assert not (tmp_path / "refused").exists()
    assert "Restored 1 user and 1 role" in restore(cluster, tour, "whole --with-users")
    tour.run(f"{AS_BACKUP} status", codes=[0])


def test_a_backup_that_anyone_can_take_has_users_but_no_secrets(cluster: LocalCluster, tmp_path: Path) -> None:
    tour = start_with_a_user(cluster, tmp_path)
    digest = token_digest((tmp_path / "backup.token").read_text().strip())

    def switch_to(mode: str) -> None:
        cluster.stop()
        cluster.configure_all({"access": {"mode": mode}})
        cluster.start()
        cluster.wait_ready()

    switch_to("open")
    assert "lacks the users' tokens and passwords" in tour.run("quorate backup open", codes=[0])
    assert "omit --with-users" in tour.run("quorate backup refused --with-users", codes=[5])
    switch_to("required")
    tour.run(f"{AS_BACKUP} status && quorate backup closed", codes=[0])

    assert [False, True] == [digest in (tmp_path / file).read_bytes() for file in ("open", "closed")]
    assert "1 user and 1 role, but no tokens" in tour.run("quorate backup verify open", codes=[0])
    restore(cluster, tour, "open --with-users")
    tour.run(f"quorate user token backup >backup.token && {AS_BACKUP} status", codes=[0])


def test_a_disk_whose_log_has_lost_its_end_is_backed_up_only_on_request(cluster: LocalCluster, tmp_path: Path) -> None:
    tour, data = start_with_a_user(cluster, tmp_path), cluster.data_path("n1")
    cluster.stop()
    tour.run(f"cp -a {data}/wal earlier", codes=[0])
    cluster.start()
    cluster.wait_ready()
    tour.run("quorate put x 1", codes=[0])
    cluster.stop()
    tour.run(f"rm -r {data}/wal && mv earlier {data}/wal", codes=[0])

    assert "--accept-loss" in tour.run(f"quorate backup part --data {data}", codes=[5])
    tour.run(f"quorate backup part --data {data} --accept-loss", codes=[0])


def test_secrets_are_not_written_to_a_terminal(cluster: LocalCluster, tmp_path: Path) -> None:
    tour, (screen, terminal) = start_with_a_user(cluster, tmp_path), pty.openpty()
    try:
        done = subprocess.run(["quorate", "backup", "-"], env=tour.environment, stdout=terminal, stderr=subprocess.PIPE, timeout=60)
    finally:
        os.close(terminal)
        os.close(screen)

    assert 2 == done.returncode and b"standard output is a terminal" in done.stderr


def test_a_backup_of_release_0_2_is_restored(cluster: LocalCluster, tmp_path: Path) -> None:
    older = install_older_release(tmp_path / "older", RELEASE_0_2)
    old_command = f"PYTHONPATH={older['PYTHONPATH']} {sys.executable} -P -m quorate.cli.main"
    tour = start_with_a_user(cluster, tmp_path, older, old_command)
    tour.run(f"{old_command} put x 1 && {old_command} backup old", codes=[0])

    assert "omitted" == users_in(tour, "old")
    assert "lacks the cluster's users and roles" in restore(cluster, tour, "old --without-users")
    assert "1" == tour.run("quorate get x", codes=[0])
