"""`quorate backup`: back up a whole cluster to one file, and merge or verify such files."""

import os
import shlex
import stat
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Annotated, BinaryIO
lazy import asyncio
lazy from datetime import UTC, datetime

import typer
from typer.core import TyperGroup
lazy from typer._click import Context

from quorate.cli import output
from quorate.cli.cluster.backup_contents import STDIO, FileArgument, accounts, choice_of_users, contents_json, warn_of_missing
from quorate.cli.exits import Exit, ExitWith, HintedError, UsageError, explain, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import JsonOption, common_options
from quorate.cli.output import Column, Json
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.wire.permissions import Verb
from quorate.errors import Forbidden
from quorate.inputs.files import exists
from quorate.text import counted
lazy from quorate.clock import unix_ms
lazy from quorate.cluster.backup import merging, verification
lazy from quorate.cluster.backup.contents import BackupContents
lazy from quorate.cluster.backup.copies import Source
lazy from quorate.cluster.backup.disk import DiskBackupResult, take_from_disk
lazy from quorate.cluster.backup.files import new_file
lazy from quorate.cluster.backup.merging import MergeChoice
lazy from quorate.cluster.backup.rescue import rescue, take_from_single
lazy from quorate.cluster.backup.taking import report_done, take
lazy from quorate.cluster.backup.verification import VerifiedBackup
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.config.loading import load
lazy from quorate.cluster.local.directory import Directory
lazy from quorate.cluster.node.services import settings_of_services
lazy from quorate.cluster.storage import errors
lazy from quorate.cluster.storage.errors import DamagedBackup

CHUNK_TIMEOUT_S = 10.0
"""The default timeout for receiving each chunk of a replication group's state. Even a busy node sends a chunk within milliseconds."""
NICENESS = 10
"""The `nice` increment that is applied before a backup is verified. Verification uses a full CPU core for several seconds, often on a
machine that also runs a node.
"""
SECRETS_NOTICE = "including the hashes of their tokens and passwords. Keep the backup secret."
NO_SECRETS = "the backup lacks the users' tokens and passwords, because anyone can take one while access control is off"
COLUMNS = (Column("GROUP"), Column("MACHINE"), Column("INDEX", number=True), Column("TERM", number=True), Column("BYTES", number=True))


class _DefaultToCreateGroup(TyperGroup):
    """A command group that treats `quorate backup FILE` as `quorate backup create FILE`."""

    def parse_args(self, ctx: Context, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = ["create", *args]
        return super().parse_args(ctx, args)


BACKUP_HELP = """Create, merge and verify backups.

`quorate backup FILE` is short for `quorate backup create FILE`.

Examples:

- `quorate backup cluster.backup`
- `quorate backup verify cluster.backup`
"""
backup_app = typer.Typer(cls=_DefaultToCreateGroup, no_args_is_help=True, help=BACKUP_HELP, rich_markup_mode="markdown")


@backup_app.command("create")
@common_options(data=False, timeout=None)
def create(
    invocation: Invocation,
    file: FileArgument,
    node: Annotated[
        str | None,
        typer.Option(
            "--node", metavar="NODE", help="The node to back up from. Default: a follower that has caught up.", show_default=False
        ),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            metavar="DIR",
            help="Back up from a data directory. Only an embedded or single node may be running.",
            show_default=False,
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            help="The configuration file of the stopped node. Required with --data if the file sets `machine`.",
            show_default=False,
        ),
    ] = None,
    with_users: Annotated[
        bool, typer.Option("--with-users", help="Also fail if the users' secrets are withheld because access control is off.")
    ] = False,
    without_users: Annotated[bool, typer.Option("--without-users", help="Exclude users and roles.")] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Save an incomplete backup, such as the readable part of a damaged directory.")
    ] = False,
    timeout: Annotated[
        float, typer.Option("--timeout", "-t", min=0.01, max=3600, metavar="SECONDS", help="Fail if no data arrives for this long.")
    ] = CHUNK_TIMEOUT_S,
) -> None:
    """Back up all groups of a cluster to one file.

    Each group is captured at a single point in time after the command starts. The file is created only after it has been written, synced
    and verified, and it never replaces an existing file. A backup to standard output is checked as it is streamed, so verify the stored
    copy separately.

    The backup includes users and roles with the hashes of their tokens and passwords, so keep it secret. Only an administrator may read
    users and roles. Any other caller must pass `--without-users`. While access control is off, a running node omits the
    hashes.

    `--data` reads a node's files without changing them. For an embedded or single node, this is a complete backup, even while the node
    runs. A stopped member of a larger cluster may lack the last writes, and unacknowledged writes may be included. `quorate recover`
    combines the directories of several members.

    Examples:

    - `quorate backup cluster.backup`
    - `(umask 077; quorate backup - | gzip >cluster.backup.gz)`
    - `quorate backup n2.backup --data /var/lib/quorate`
    """
    if data is None and config is not None:
        raise UsageError("--config can be used only with --data; omit --config to back up a running cluster")
    if data is not None and (node or invocation.endpoints):
        raise UsageError("--data cannot be combined with --node or --endpoints, because it backs up the disk of a stopped node")
    if data is not None:
        invocation.check_options("backup --data", honoured=())
    invocation = replace(invocation, timeout=timeout)
    users = choice_of_users(with_users, without_users)

    def write_to(opened: BinaryIO, before_secrets: Callable[[], None] = lambda: None) -> BackupContents:
        if data is not None:
            taken = _take_from_disk(
                data, config, opened, accept_loss=accept_loss, with_users=not without_users, before_secrets=before_secrets
            )
        else:
            taken = _take(invocation, opened, node, with_users=not without_users, before_secrets=before_secrets)
            if ACCESS_GROUP in taken.groups and not taken.has_secrets:
                require_complete([NO_SECRETS] if users else [], "turn access control on, or omit --with-users", has_acted=False)
                output.error_line(f"warning: {NO_SECRETS}")
        missing = [group for group in taken.missing_groups if not (users is False if group == ACCESS_GROUP else accept_loss)]
        options = dict.fromkeys("--without-users" if group == ACCESS_GROUP else "--accept-loss" for group in missing)
        omissions = [f"the backup would lack group {group}, which this node does not have" for group in missing]
        require_complete(omissions, f"back up another node, or add {' '.join(options)}", has_acted=False)
        return taken

    if file == STDIO:
        try:
            contents = write_to(sys.stdout.buffer, _protect_standard_output)
            sys.stdout.buffer.flush()
        except OSError as error:
            if error.filename is not None or not output.is_closed_pipe(error):
                raise
            # Other commands ignore a closed pipe. Here it is an error, because an incomplete backup is useless.
            output.discard_output()
            output.error_line(
                "error: standard output was closed before the backup was complete\n  next: check why the reading program exited"
            )
            raise ExitWith(Exit.SYSTEM) from None
        if contents.has_secrets:
            output.error_line(f"The backup contains users and roles, {SECRETS_NOTICE}")
    else:
        with new_file(Path(file).absolute()) as new:
            write_to(new)
            new.seek(0)
            if sys.platform != "win32":
                os.nice(NICENESS)
            made = verification.verify(new.read, file)
        _show(file, made, json=invocation.json)
        contents = made.contents
    warn_of_missing(contents, "--without-users was given")
    if data is None:
        _report_done(invocation, node)


def _protect_standard_output() -> None:
    """Raises `UsageError` if standard output is a terminal. If standard output is a file, restricts access to the file's owner."""
    if sys.stdout.isatty():
        raise UsageError("standard output is a terminal, and the backup contains secrets; specify a file, or pipe the output to a program")
    try:
        descriptor = sys.stdout.fileno()
    except OSError:  # Standard output has no file descriptor.
        return
    mode = os.fstat(descriptor).st_mode
    if sys.platform != "win32" and stat.S_ISREG(mode) and mode & 0o077:
        try:
            os.fchmod(descriptor, stat.S_IMODE(mode) & 0o700)
        except OSError as error:
            output.error_line(
                "warning: other users can access the file that standard output is redirected to, and it cannot be made "
                f"private: {error.strerror}"
            )


def _report_done(invocation: Invocation, node: str | None) -> None:
    try:
        invocation.with_client(lambda client: report_done(client, node))
    except HintedError:
        output.error_line(
            "warning: the backup is complete, but the cluster could not be notified, so it still reports the age of the previous backup"
        )


def _take_from_disk(
    data: Path, config: Path | None, file: BinaryIO, *, accept_loss: bool, with_users: bool, before_secrets: Callable[[], None]
) -> BackupContents:
    if exists(Directory(data).record_path) and not exists(data / "identity.json"):
        raise UsageError(
            f"{data} contains a local cluster, but here --data names the directory of one node, such as {data / 'n1/data'}. To back up "
            f"the running cluster, run `quorate --data {shlex.quote(str(data))} backup FILE`"
        )
    settings = None if config is None else load(config, {}, settings_of_services())
    try:
        if not accept_loss:
            return _report(
                take_from_disk(data, file.write, settings, taken_unix_ms=unix_ms(), with_users=with_users, before_secrets=before_secrets)
            )
        found = rescue([Source(str(data))], (rescued := BytesIO()).write, settings, taken_unix_ms=unix_ms(), with_users=with_users)
        backup = rescued.getvalue()
    except errors.DirectoryInUse as error:
        backup, found = take_from_single(Source(str(data)), settings, taken_unix_ms=unix_ms(), with_users=with_users)
        if not found.is_single_node:
            raise HintedError(error, "that node is one of several members; to back up a running cluster, omit --data") from None
    except (errors.DamagedLog, errors.DamagedSnapshot, errors.DamagedDirectory) as error:
        remedy = f"`quorate recover {shlex.quote(str(data))}` shows what is readable, and --accept-loss saves it"
        raise errors.StorageError(f"{errors.without_advice(error)}. {remedy}") from None
    if ACCESS_GROUP in found.contents.groups:
        before_secrets()
    file.write(backup)
    for loss in found.losses:
        output.error_line(f"warning: {loss}")
    return found.contents


def _report(taken: DiskBackupResult) -> BackupContents:
    """Describes a backup of a disk on standard error, because the backup itself may be going to standard output."""
    omissions = [f"the end of the log of {taken.node} is missing, so the backup would lack its last writes"] if taken.is_incomplete else []
    require_complete(omissions, "back up another node, or add --accept-loss", has_acted=False)
    if not taken.is_alone:
        for reached in taken.groups:
            output.error_line(f"{taken.node} had reached term {reached.term}, index {reached.index} in group {reached.group}.")
        output.error_line(
            "Another survivor may be further ahead in any of these groups. Back up the disk of every survivor, run "
            "`quorate backup merge OUT FILE...`, and restore OUT.\n"
            "Acknowledged writes that only the lost nodes had are missing, and writes that were never acknowledged may be included."
        )
    for group, left in taken.left_out.items():
        output.error_line(f"Group {group}: omitted {counted(left, 'vote')} after the first gap in its log.")
    return taken.contents


def _take(
    invocation: Invocation, file: BinaryIO, node: str | None, *, with_users: bool, before_secrets: Callable[[], None]
) -> BackupContents:
    async def write(data: bytes) -> None:
        # Write in a thread, so that the connection is still serviced while a slow reader blocks the pipe.
        await asyncio.to_thread(file.write, data)

    async def work(client: Client) -> BackupContents:
        return await take(
            client,
            write,
            node=node,
            taken_unix_ms=unix_ms(),
            with_users=with_users,
            before_secrets=before_secrets,
            timeout=invocation.timeout,
        )

    try:
        return invocation.with_client(work, heavy=True)
    except HintedError as hinted:
        if isinstance(hinted.error, Forbidden) and Verb.ADMINISTER in hinted.error.message:
            raise HintedError(
                hinted.error, "only an administrator may back up users and roles; log in as one, or add --without-users"
            ) from None
        raise


@backup_app.command("merge")
def merge(
    out: Annotated[str, typer.Argument(metavar="OUT", show_default=False, help="The merged backup file to create.")],
    files: Annotated[
        list[str], typer.Argument(metavar="FILE...", show_default=False, help="The backups to merge, all from the same cluster.")
    ],
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Merge although entries that may have been acknowledged are omitted.")
    ] = False,
    json: JsonOption = False,
) -> None:
    """Merge the backups of several surviving nodes, using the most recent copy of each group.

    The most recent copy is the one with the highest term, and then the highest log index. The output shows which file each group came from.
    OUT is created only after it has been written, synced and verified, and it never replaces an existing file. Backups of different
    clusters or engines cannot be merged.

    Example:

    - `quorate backup merge merged.backup n2.backup n3.backup`
    """
    if STDIO in (out, *files):
        raise UsageError(
            "`quorate backup merge` requires files and does not accept `-` (standard input or output), because it reads each input "
            "twice and verifies its output"
        )
    with ExitStack() as stack, new_file(Path(out).absolute()) as new:
        choices = merging.merge({file: stack.enter_context(open(file, "rb")) for file in files}, new.write)
        losses = [
            f"group {group}: {other.file} (term {other.header.term}, index {other.header.index}) has entries that {choice.taken.file} "
            "lacks, and that may have been acknowledged"
            for group, choice in choices.items()
            for other in choice.diverging
        ]
        require_complete([] if accept_loss else losses, "add --accept-loss to omit those entries, and keep the files", has_acted=False)
        new.seek(0)
        made = verification.verify(new.read, out)
    _show(out, made, json=json, choices=choices)
    warn_of_missing(made.contents)
    for loss in losses:
        output.error_line(f"warning: {loss}")


@backup_app.command("verify")
def verify(file: FileArgument, json: JsonOption = False) -> None:
    """Verify a backup by rebuilding its contents and comparing them with the state that was backed up.

    No cluster is needed, but verification uses as much memory as a node. Exits with code 1 if the file is truncated or modified. Prints a
    warning if the backup lacks part of the cluster's state, such as users and roles.

    Examples:

    - `quorate backup verify cluster.backup`
    - `gzip -dc cluster.backup.gz | quorate backup verify -`
    """
    try:
        if file == STDIO:
            found = verification.verify(sys.stdin.buffer.read, "standard input")
        else:
            with open(file, "rb") as opened:
                found = verification.verify(opened.read, file)
    except DamagedBackup as damaged:
        output.error_line(explain(damaged))
        raise ExitWith(Exit.NO) from None
    _show("standard input" if file == STDIO else file, found, json=json)
    warn_of_missing(found.contents)


def _show(name: str, backup: VerifiedBackup, *, json: bool, choices: Mapping[str, MergeChoice] | None = None) -> None:
    """Prints a summary of a backup. For a merged backup, `choices` records which file each group came from."""
    header, groups = backup.header, backup.groups
    taken = datetime.fromtimestamp(header.taken_unix_ms / 1000, UTC)
    if json:
        rows: list[Json] = [
            {
                "group": group.header.group,
                "machine": group.header.machine,
                "index": group.header.index,
                "term": group.header.term,
                "size": group.size,
                "digest": group.digest,
                **(_source(choices[group.header.group]) if choices else {}),
            }
            for group in groups
        ]
        about: dict[str, Json] = {"file": name, "cluster": header.cluster, "node": header.node, "engine": header.engine}
        about |= {"cluster_id": header.cluster_id, **contents_json(backup.contents)}
        output.document({**about, "release": header.release, "taken": taken.isoformat(), "of_disk": header.is_of_disk, "groups": rows})
        return
    output.line(f"{name} is intact: cluster {header.cluster}, backed up from {header.node} at {taken:%Y-%m-%d %H:%M:%S} UTC")
    shown = [(group.header.group, group.header.machine, group.header.index, group.header.term, group.size) for group in groups]
    if choices:
        output.table((*COLUMNS, Column("FROM")), [[*map(str, row), choices[row[0]].taken.file] for row in shown])
    else:
        output.table(COLUMNS, [[*map(str, row)] for row in shown])
    if ACCESS_GROUP in backup.contents.groups:
        secrets = SECRETS_NOTICE if backup.contents.has_secrets else "but no tokens or passwords."
        output.line(f"It contains {accounts(backup.contents)}, {secrets}")


def _source(choice: MergeChoice) -> dict[str, Json]:
    return {"from": choice.taken.file, "node": choice.taken.node, "diverging": [other.file for other in choice.diverging]}


def add_to(app: typer.Typer) -> None:
    app.add_typer(backup_app, name="backup", rich_help_panel="Cluster")
