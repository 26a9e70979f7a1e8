"""`quorate backup` and `quorate restore`: the whole cluster as one file, and a new cluster from it."""

import os
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, BinaryIO

import typer
from typer.core import TyperGroup

from quorate.cluster.cli import output
from quorate.cluster.cli.exits import Exit, ExitWith, HintedError, UsageError, explain
from quorate.cluster.cli.invocation import with_client
from quorate.cluster.cli.options import EndpointsOption, JsonOption
from quorate.cluster.cli.output import Column, Json

if TYPE_CHECKING:
    from typer._click import Context

    from quorate.cluster.backup.merging import Choice
    from quorate.cluster.backup.verification import VerifiedBackup
    from quorate.cluster.client import Client

STDIO = "-"
PIECE_S = 10.0
"""For the next piece of a state: a busy node takes milliseconds."""
NICENESS = 10
"""Verifying takes a core for seconds, often on the machine of a node."""
COLUMNS = (Column("GROUP"), Column("MACHINE"), Column("INDEX", number=True), Column("TERM", number=True), Column("BYTES", number=True))


class _CreateUnlessNamed(TyperGroup):
    """`quorate backup FILE` is `quorate backup create FILE`."""

    def parse_args(self, ctx: "Context", args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = ["create", *args]
        return super().parse_args(ctx, args)


BACKUP_HELP = """Make, merge and verify backups.

`quorate backup FILE` is short for `quorate backup create FILE`.

Examples:

- `quorate backup cluster.backup`
- `quorate backup verify cluster.backup`
"""
backup_app = typer.Typer(cls=_CreateUnlessNamed, no_args_is_help=True, help=BACKUP_HELP, rich_markup_mode="markdown")
FileArgument = Annotated[str, typer.Argument(metavar="FILE", show_default=False, help="`-` for standard output or input.")]


@backup_app.command("create")
def create(
    context: typer.Context,
    file: FileArgument,
    node: Annotated[
        str | None, typer.Option("--node", metavar="NODE", help="Who gives it. Default: a follower that has caught up.", show_default=False)
    ] = None,
    data: Annotated[
        Path | None, typer.Option("--data", metavar="DIR", help="From the data directory of a stopped node.", show_default=False)
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option("--config", metavar="FILE", help="With --data: that node's settings, if they name a `machine`.", show_default=False),
    ] = None,
    with_users: Annotated[bool, typer.Option("--with-users", help="Also users, roles, and the digests of their secrets.")] = False,
    endpoints: EndpointsOption = None,
    timeout: Annotated[
        float, typer.Option("--timeout", "-t", min=0.01, max=3600, metavar="SECONDS", help="Give up when nothing has come for so long.")
    ] = PIECE_S,
    json: JsonOption = False,
) -> None:
    """Back up all groups of a cluster into one file.

    Each group is as it was at one moment after the command began. The file gets its name once it is whole, on the disk and
    verified; it replaces no other. What is written to standard output is checked on its way: verify what becomes of it.

    If a majority of the nodes is permanently lost, `--data` reads the disk of a stopped survivor without changing it. Some of the last
    writes may be missing, and unacknowledged writes may be included. If there are several survivors, back up each of them and continue
    with `quorate backup merge`.

    Examples:

    - `quorate backup cluster.backup`
    - `quorate backup - | gzip >cluster.backup.gz`
    - `quorate backup n2.backup --data /var/lib/quorate`
    """
    if data is None and config is not None:
        raise UsageError("--config goes with --data; a running cluster knows its settings")
    if data is not None and (node or endpoints):
        raise UsageError("--data is of a stopped node; --node and --endpoints are of a running one")

    def write_to(opened: BinaryIO) -> None:
        if data is None:
            _take(context, opened, node, endpoints, timeout, with_users=with_users)
        else:
            _take_from_disk(data, config, opened, with_users=with_users)

    if file == STDIO:
        try:
            write_to(sys.stdout.buffer)
            sys.stdout.buffer.flush()
        except BrokenPipeError:
            # Elsewhere a reader may stop when it has seen enough. Half a backup is none.
            output.discard_output()
            output.error_line("error: standard output was closed before the backup was whole\n  next: see why its reader ended")
            raise ExitWith(Exit.SYSTEM) from None
    else:
        from quorate.cluster.backup.files import new_file
        from quorate.cluster.backup.verification import verify

        with new_file(Path(file).absolute()) as new:
            write_to(new)
            new.seek(0)
            os.nice(NICENESS)
            made = verify(new.read, file)
        _show(file, made, json=json)
    if data is None:
        _report_done(context, node, endpoints, timeout)


def _report_done(context: typer.Context, node: str | None, endpoints: str | None, timeout: float) -> None:
    from quorate.cluster.backup.taking import report_done

    try:
        with_client(context, endpoints, None, timeout, lambda client: report_done(client, node))
    except HintedError:
        output.error_line("warning: the backup is whole, but the cluster could not be told; it shows the age of the one before")


def _take_from_disk(data: Path, config: Path | None, file: BinaryIO, *, with_users: bool) -> None:
    from quorate.cluster.backup.disk import take_from_disk
    from quorate.cluster.runtime.clock import unix_ms
    from quorate.cluster.runtime.config_loading import load
    from quorate.cluster.runtime.services import settings_of_services

    settings = None if config is None else load(config, {}, settings_of_services())
    taken = take_from_disk(data, file.write, settings, taken_unix_ms=unix_ms(), with_users=with_users)
    # Not to standard output, where the backup may be.
    for reached in taken.groups:
        output.error_line(f"{taken.node} was last in term {reached.term}, at index {reached.index} of the group {reached.group}.")
    output.error_line(
        "Another survivor may be further ahead in any of these groups. Back up the disk of every survivor, run "
        "`quorate backup merge OUT FILE...`, and restore OUT.\n"
        "Acknowledged writes that only the lost nodes had are missing, and writes that were never acknowledged may be included."
    )
    for group, left in taken.left_out.items():
        output.error_line(f"Group {group}: {output.count(left, 'vote')} after the first gap in its log left out.")


def _take(context: typer.Context, file: BinaryIO, node: str | None, endpoints: str | None, timeout: float, *, with_users: bool) -> None:
    import asyncio

    from quorate.cluster.backup.taking import take
    from quorate.cluster.runtime.clock import unix_ms

    async def write(data: bytes) -> None:
        # In a thread: the connection is looked after while the reader of a pipe takes its time.
        await asyncio.to_thread(file.write, data)

    async def work(client: "Client") -> None:
        await take(client, write, node=node, taken_unix_ms=unix_ms(), with_users=with_users, timeout=timeout)

    with_client(context, endpoints, None, timeout, work, heavy=True)


@backup_app.command("merge")
def merge(
    out: Annotated[str, typer.Argument(metavar="OUT", show_default=False, help="The new backup.")],
    files: Annotated[list[str], typer.Argument(metavar="FILE...", show_default=False, help="Backups of one cluster.")],
    json: JsonOption = False,
) -> None:
    """Merge the backups of several survivors, taking each group from the file that is furthest ahead in it.

    The highest term wins, then the highest index. The output shows which file each group came from. OUT is created only after it has
    been written, synced and verified, and never replaces an existing file. Backups of different clusters or engines are refused.

    Example:

    - `quorate backup merge merged.backup n2.backup n3.backup`
    """
    from quorate.cluster.backup import merging, verification
    from quorate.cluster.backup.files import new_file

    if STDIO in (out, *files):
        raise UsageError("merging takes files, not `-`: it reads each twice, and verifies what it wrote")
    with ExitStack() as stack, new_file(Path(out).absolute()) as new:
        choices = merging.merge({file: stack.enter_context(open(file, "rb")) for file in files}, new.write)
        new.seek(0)
        made = verification.verify(new.read, out)
    _show(out, made, json=json, choices=choices)
    for group, choice in choices.items():
        for other in choice.diverging:
            output.error_line(
                f"warning: group {group}: {other.file} (term {other.header.term}, index {other.header.index}) has entries that "
                f"{choice.taken.file} lacks. They are left out; they may have been acknowledged, so keep that file"
            )


@backup_app.command("verify")
def verify(file: FileArgument, json: JsonOption = False) -> None:
    """Rebuild all that a backup holds, without a cluster, and compare it with what was backed up.

    Exit code 1 if the file is cut short or changed anywhere. It takes as much memory as a node.

    Examples:

    - `quorate backup verify cluster.backup`
    - `gzip -dc cluster.backup.gz | quorate backup verify -`
    """
    from quorate.cluster.backup import verification
    from quorate.cluster.storage.errors import DamagedBackup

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


def _show(name: str, backup: "VerifiedBackup", *, json: bool, choices: "Mapping[str, Choice] | None" = None) -> None:
    """Print a summary of a backup. For a merged backup, `choices` says which file each group came from."""
    from datetime import UTC, datetime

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
        about["cluster_id"] = header.cluster_id
        output.document({**about, "release": header.release, "taken": taken.isoformat(), "of_disk": header.is_of_disk, "groups": rows})
        return
    output.line(f"{name} is whole: cluster {header.cluster} as {header.node} had it at {taken:%Y-%m-%d %H:%M:%S} UTC")
    shown = [(group.header.group, group.header.machine, group.header.index, group.header.term, group.size) for group in groups]
    if choices:
        output.table((*COLUMNS, Column("FROM")), [[*map(str, row), choices[row[0]].taken.file] for row in shown])
    else:
        output.table(COLUMNS, [[*map(str, row)] for row in shown])


def _source(choice: "Choice") -> dict[str, Json]:
    return {"from": choice.taken.file, "node": choice.taken.node, "diverging": [other.file for other in choice.diverging]}


def restore(
    file: FileArgument,
    config: Annotated[Path, typer.Option("--config", metavar="FILE", help="The settings of this node in the new cluster.")],
    json: JsonOption = False,
) -> None:
    """Restore a backup into this node's empty data directory, as a member of a new cluster.

    Run it on every node with the same file, then start all nodes. The new cluster may reuse the names of the old one: its cluster id
    keeps the old nodes out. Nothing is changed if the directory is in use or the file is damaged.

    Check the clocks of the nodes first. Revisions, lease ids and fencing tokens continue from the time at which the new cluster is
    first started, so they exceed those of every earlier cluster, even one that was restored from the same file.

    A single lost node never comes back from a backup: see `quorate member replace`.

    Example:

    - `quorate restore cluster.backup --config /etc/quorate/n1.toml`
    """
    from quorate.cluster.backup import restoring
    from quorate.cluster.runtime.config_loading import load_with_origin
    from quorate.cluster.runtime.data_location import location_warning
    from quorate.cluster.runtime.services import settings_of_services

    settings, location, _ = load_with_origin(config, {}, settings_of_services())
    location.check()
    location.record()
    if warning := location_warning(settings.data):
        output.error_line(f"warning: {warning}")
    if file == STDIO:
        header = restoring.restore(sys.stdin.buffer.read, "standard input", settings)
    else:
        with open(file, "rb") as opened:
            header = restoring.restore(opened.read, file, settings)
    if json:
        output.document({"node": settings.node, "cluster": settings.cluster, "data": str(settings.data), "backup_of": header.cluster})
        return
    others = [name for name in settings.members if name != settings.node]
    if settings.discover.is_on:
        others = ["the other members"]
    output.line(f"{settings.node} holds the backup of cluster {header.cluster}, as a node of the new cluster {settings.cluster}.")
    output.line(f"Restore it on {', '.join(others)} too, then start all." if others else "Start it.")


def add_to(app: typer.Typer) -> None:
    app.add_typer(backup_app, name="backup", rich_help_panel="The cluster")
    app.command("restore", rich_help_panel="The cluster")(restore)
