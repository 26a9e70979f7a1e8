"""`quorate restore`: create a new cluster from a backup."""

import os
import sys
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated
lazy import shutil
lazy import tempfile

import typer

from quorate.cli import output
from quorate.cli.cluster.backup_contents import STDIO, FileArgument, accounts, choice_of_users, contents_json, warn_of_missing
from quorate.cli.exits import UsageError, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import ComposeOption, JsonOption
from quorate.cli.output import Json
from quorate.cluster.replicated_log import ACCESS_GROUP
lazy from quorate.cluster.backup import restoring
lazy from quorate.cluster.backup.contents import BackupContents
lazy from quorate.cluster.config.loading import load_with_origin
lazy from quorate.cluster.config.settings import NodeConfig
lazy from quorate.cluster.node.services import settings_of_services
lazy from quorate.cluster.storage.backups import BackupReader

RestoresUsers = Annotated[
    bool, typer.Option("--with-users", help="Restore the backup's users and roles, with credentials that were revoked since.")
]
SkipsUsers = Annotated[
    bool,
    typer.Option("--without-users", help="Exclude the backup's users and roles, so that their credentials are not valid in this cluster."),
]


def restore(
    context: typer.Context,
    file: FileArgument,
    config: Annotated[
        Path | None,
        typer.Option("--config", metavar="FILE", help="The configuration file of this node in the new cluster.", show_default=False),
    ] = None,
    data: Annotated[Path | None, typer.Option("--data", metavar="DIR", help="The data directory to create.", show_default=False)] = None,
    with_users: RestoresUsers = False,
    without_users: SkipsUsers = False,
    compose: ComposeOption = False,
    replaces: Annotated[bool, typer.Option("--replace", help="With --compose: confirm that the cluster's data is deleted.")] = False,
    json: JsonOption = False,
) -> None:
    """Restore a backup into this node's empty data directory, making the node a member of a new cluster.

    Run this command on every node with the same file, and then start all nodes. The new cluster may reuse the names of the old cluster. It
    gets a new cluster ID, which prevents the old nodes from joining. Nothing is changed if the directory is in use or the file is damaged.

    Check the clocks of the nodes first. The initial revision, lease ID and fencing token are derived from the time at which the new cluster
    first starts. These numbers are therefore higher than in any earlier cluster, even one that was restored from the same file.

    If the cluster had users, choose --with-users or --without-users.

    Without --config, a node's QUORATE_* environment variables are used if QUORATE_NODE is set. Otherwise --data is enough for an embedded
    or single node, which keeps its names and its engine.

    With --compose, the command stops all nodes of the project, replaces their data and starts them. The engine and the size are kept.

    Do not use a backup to recover one member of a working cluster. Use `quorate member replace` instead.

    Examples:

    - `quorate restore cluster.backup --config /etc/quorate/n1.toml --with-users`
    - `quorate restore app.backup --data ./.quorate`
    - `quorate --compose restore cluster.backup --replace`
    """
    invocation = replace(context.obj, compose=compose or context.obj.compose, json=json)
    users = choice_of_users(with_users, without_users)
    check = partial(check_users, users=users)
    if config or data:
        invocation.check_options(f"restore {'--config' if config else '--data'}", ())
    if invocation.compose:
        with invocation.reporting_waits():
            _restore_compose(invocation, file, is_confirmed=replaces, with_users=users)
        return
    if replaces:
        raise UsageError("--replace requires --compose; otherwise, the data directory must be empty")
    settings = _node_settings(config, data) if config or os.environ.get("QUORATE_NODE") else None
    with nullcontext(sys.stdin.buffer) if file == STDIO else open(file, "rb") as opened:
        name = "standard input" if file == STDIO else file
        if settings is not None:
            restored = restoring.restore(opened.read, name, settings, with_users=not without_users, check=check)
            cluster, node, data = settings.cluster, settings.node, settings.data
        elif data is not None:
            restored = restoring.restore_as_source(opened.read, name, data, with_users=not without_users, check=check)
            cluster, node = restored.header.cluster, restored.header.node
        else:
            raise UsageError("specify the node's configuration with --config FILE, or --data DIR for an embedded or single node")
    header, contents = restored.header, restored.contents
    has_users = ACCESS_GROUP in contents.groups and not without_users
    warn_of_restored(settings, contents, has_users=has_users)
    if json:
        about: dict[str, Json] = {"node": node, "cluster": cluster, "data": str(data)}
        output.document({**about, "backup_of": header.cluster, **contents_json(contents), "users_restored": has_users})
        return
    others = [name for name in settings.members if name != node] if settings else []
    if settings and settings.discover.is_on:
        others = ["the other members"]
    output.line(f"Restored the backup of cluster {header.cluster} on {node}, a node of the new cluster {cluster}.")
    if has_users:
        output.line(f"Restored {accounts(contents)}. Their tokens and passwords, as of the backup, are valid in the new cluster.")
    elif ACCESS_GROUP in contents.groups:
        output.line(f"Skipped {accounts(contents)}. Pass --without-users on every node.")
    output.line(f"Restore it on {', '.join(others)} too, then start all nodes." if others else "Start the node.")


def _restore_compose(invocation: Invocation, file: str, *, is_confirmed: bool, with_users: bool | None) -> None:
    project = invocation.compose_project()
    if not is_confirmed:
        raise UsageError(f"restoring deletes the current {project.engine} data of {project.description}; add --replace to confirm")
    with tempfile.TemporaryFile(buffering=0) as copy:  # Each node reads the backup, which may come from a pipe.
        with nullcontext(sys.stdin.buffer) if file == STDIO else open(file, "rb") as opened:
            shutil.copyfileobj(opened, copy)
        for warning in project.restore(copy, with_users=with_users).splitlines():
            output.error_line(warning)
        copy.seek(0)
        if (engine := BackupReader(copy.read, file).header.engine) != project.engine:
            output.error_line(f"warning: the backup is of a {engine} cluster, but {project.description} keeps its engine, {project.engine}")
    project.wait_ready(*project.names)
    text = f"Restored the backup on {', '.join(project.names)}, which now form a new {project.engine} cluster."
    invocation.report({"nodes": project.names, "engine": project.engine}, text)


def _node_settings(config: Path | None, data: Path | None) -> NodeConfig:
    settings, location, _ = load_with_origin(config, {"data": str(data)} if data else {}, settings_of_services())
    location.check()
    location.record()
    if warning := location.warning():
        output.error_line(f"warning: {warning}")
    return settings


def warn_of_restored(settings: NodeConfig | None, contents: BackupContents, *, has_users: bool) -> None:
    """Warns if the backup is incomplete or leaves work to an operator, or if its users do not fit the access mode of the new cluster."""
    warn_of_missing(contents)
    for warning in contents.restore_warnings:
        output.error_line(f"warning: {warning}")
    mode = settings.access.mode if settings else None
    if has_users and mode == "open":
        output.error_line(
            'warning: access.mode is "open", so the restored users and roles are not enforced, and backups of the running cluster omit '
            "their secrets until access control is turned on"
        )
    elif mode == "required" and ACCESS_GROUP not in contents.groups | contents.created_groups:
        output.error_line(
            'warning: the backup contains no users or roles, and access.mode is "required", so only access.administrators can log in'
        )


def check_users(contents: BackupContents, users: bool | None) -> None:
    """Refuses a restore that would revive users, or do without them, although that was not asked for."""
    if users is None and contents.user_count:
        raise UsageError(
            f"the backup contains {accounts(contents)}, and restoring them revives the tokens, passwords and permissions that were "
            "revoked after it was taken; add --with-users or --without-users, the same on every node"
        )
    is_lacking = users is not False and ACCESS_GROUP in contents.missing_groups
    omissions = ["nothing was restored, because the backup lacks the cluster's users and roles"] if is_lacking else []
    require_complete(omissions, "restore an administrator's backup, or pass --without-users on every node", has_acted=False)


def add_to(app: typer.Typer) -> None:
    app.command("restore", rich_help_panel="Cluster")(restore)
