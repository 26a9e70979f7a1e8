"""Describes the contents of a backup, for the commands that create and restore one."""

from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.output import Json
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.text import counted
lazy from quorate.cluster.backup.contents import BackupContents

STDIO = "-"
FileArgument = Annotated[
    str,
    typer.Argument(
        metavar="FILE", show_default=False, help="The backup file. Use `-` to write to standard output or read from standard input."
    ),
]


def choice_of_users(with_users: bool, without_users: bool) -> bool | None:
    """Combines --with-users and --without-users. Returns None if neither was given."""
    if with_users and without_users:
        raise UsageError("--with-users and --without-users are mutually exclusive")
    return with_users if with_users or without_users else None


def warn_of_missing(
    contents: BackupContents,
    no_users_reason: str = "it was created with --without-users, without permission to read them, or by an older release",
) -> None:
    """Warns about groups that are missing from the backup. The warnings go to standard error, so they are visible even with --json or a
    pipe.
    """
    for group in contents.missing_groups:
        if group == ACCESS_GROUP:
            output.error_line(
                f"warning: the backup lacks the cluster's users and roles: {no_users_reason}. After a restore, only the "
                "administrators listed in the configuration can log in until users and roles are added again"
            )
        else:
            output.error_line(f"warning: the backup lacks the cluster's group {group}. After a restore, that group will be empty")


def contents_json(contents: BackupContents) -> dict[str, Json]:
    counts: dict[str, Json] = {"user_count": contents.user_count, "role_count": contents.role_count}
    return {"users": contents.users.value, **counts, "missing_groups": [*contents.missing_groups]}


def accounts(contents: BackupContents) -> str:
    return f"{counted(contents.user_count, 'user')} and {counted(contents.role_count, 'role')}"
