"""`verify`, `merge` and `restore` report whether a backup holds users and roles, and which groups it lacks."""

import json
from pathlib import Path

import pytest

from quorate.cli.cluster.seeding import create_from
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.storage.backups import BackupReader
from tests.support.cli.command import Command
from tests.support.cluster.backup.backup_files import CONFIG, write_backup

RESTORE = ("restore", "file", "--config", "n1.toml")
READERS = pytest.mark.parametrize("command", [("backup", "verify", "file"), ("backup", "merge", "out", "file"), RESTORE], ids=" ".join)


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "other"):
        Path(f"{name}.toml").write_text(CONFIG.format(data=tmp_path / name))


@READERS
def test_omitted_users_and_groups_are_reported(quorate: Command, command: tuple[str, ...]) -> None:
    write_backup(created_groups=(ACCESS_GROUP, "_topics", "_transactions"), held=("_topics",))

    ran = quorate(*command, "--json", *["--without-users"] * (command == RESTORE))

    assert ("omitted", [ACCESS_GROUP, "_transactions"]) == (json.loads(ran.out)["users"], json.loads(ran.out)["missing_groups"])
    assert "lacks the cluster's users and roles" in ran.err and "lacks the cluster's group _transactions" in ran.err


@READERS
def test_included_users_are_counted(quorate: Command, command: tuple[str, ...]) -> None:
    write_backup(created_groups=(ACCESS_GROUP,), held=(ACCESS_GROUP,))

    ran = quorate(*command, *["--with-users"] * (command == RESTORE))

    assert "1 user and 0 roles" in ran.out and "lacks" not in ran.err
    assert (command == RESTORE) == ('access.mode is "open"' in ran.err)


def test_a_local_cluster_from_a_backup_warns_that_its_users_are_not_enforced(tmp_path: Path, capsys, monkeypatch) -> None:
    monkeypatch.setattr("quorate.cluster.local.cluster.free_ports", lambda count, _: list(range(7001, 7001 + count)))
    write_backup(created_groups=(ACCESS_GROUP,), held=(ACCESS_GROUP,))

    create_from(Path("file"), tmp_path / "new", lambda: LocalCluster.create(tmp_path / "new", nodes=1), users=True)

    assert 'access.mode is "open"' in capsys.readouterr().err


@READERS
def test_a_cluster_without_access_control_causes_no_warning(quorate: Command, command: tuple[str, ...]) -> None:
    write_backup(created_groups=("_topics",), held=("_topics",))

    ran = quorate(*command, "--json")

    assert ("none", "") == (json.loads(ran.out)["users"], ran.err)


def test_a_restore_can_leave_users_out_and_then_differs_from_one_that_does_not(quorate: Command) -> None:
    write_backup(created_groups=(ACCESS_GROUP,), held=(ACCESS_GROUP,))

    assert not json.loads(quorate(*RESTORE, "--without-users", "--json").out)["users_restored"]
    assert json.loads(quorate("restore", "file", "--config", "other.toml", "--with-users", "--json").out)["users_restored"]

    with open("n1/restored.backup", "rb") as file:
        backup = BackupReader(file.read, "restored")
        assert ["default"] == [group.group for group in backup.groups() if list(backup.state())]
    one, other = (json.loads(Path(name, "identity.json").read_text())["backup"] for name in ("n1", "other"))
    assert one != other, "nodes that disagree must not form a cluster"
