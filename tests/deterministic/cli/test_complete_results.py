"""Exit code 0 means that all of it was done: a command that would leave something out fails, unless an option has accepted that."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from quorate.cli.exits import Exit
from quorate.cluster.replicated_log import ACCESS_GROUP
from tests.support.cli.command import Command
from tests.support.cluster.backup.backup_files import CONFIG, survivor, write_backup

RESTORE = "restore file --config n1.toml"
CERTIFICATE = "certificates create tls --user bob"


class Case(NamedTuple):
    prepare: Callable[[Command], object]
    command: str
    code: Exit
    accepted: str
    """The command with the option that the error suggests, or without the one that cannot be honoured."""


def with_users(_: Command) -> None:
    write_backup(created_groups=(ACCESS_GROUP,), held=(ACCESS_GROUP,))


def lacking_users(_: Command) -> None:
    write_backup(created_groups=(ACCESS_GROUP,), held=())


def diverged(_: Command) -> None:
    survivor("a", default=(2, 3))
    survivor("b", default=(1, 9))


def authority(quorate: Command) -> None:
    quorate("certificates", "create", "tls", "--user", "ada")


CASES = {
    "a restore revives users": Case(with_users, RESTORE, Exit.USAGE, f"{RESTORE} --with-users"),
    "a restore of a single node revives users": Case(
        with_users, "restore file --data d", Exit.USAGE, "restore file --data d --without-users"
    ),
    "a restore lacks users": Case(lacking_users, RESTORE, Exit.REFUSED, f"{RESTORE} --without-users"),
    "a restore lacks requested users": Case(lacking_users, f"{RESTORE} --with-users", Exit.REFUSED, f"{RESTORE} --without-users"),
    "a merge omits entries": Case(diverged, "backup merge out a b", Exit.REFUSED, "backup merge out a b --accept-loss"),
    "a certificate expires early": Case(authority, f"{CERTIFICATE} --days 36000", Exit.UNCERTAIN, f"{CERTIFICATE}by"),
}


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("n1.toml").write_text(CONFIG.format(data=tmp_path / "n1"))


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_command_that_leaves_something_out_fails_unless_that_was_accepted(quorate: Command, case: Case) -> None:
    case.prepare(quorate)

    failed = quorate(*case.command.split())

    assert case.code == failed.code, failed
    assert all(option in failed.err for option in set(case.accepted.split()) - set(case.command.split()) if option.startswith("--"))
    assert Exit.OK == quorate(*case.accepted.split()).code


def test_a_local_cluster_is_not_created_from_a_backup_with_users_without_a_choice(quorate: Command) -> None:
    with_users(quorate)

    ran = quorate("up", "--from", "file", "--data", "new", "--detach")

    assert (Exit.USAGE, True, False) == (ran.code, "--with-users or --without-users" in ran.err, Path("new").exists())
