"""`quorate recover`: rescues a cluster's data from the data directories of stopped nodes."""

import shlex
import sys
from contextlib import ExitStack
from io import BytesIO
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.options import JsonOption
from quorate.cli.output import Column, Json
from quorate.errors import QuorateError
lazy from quorate.clock import unix_ms
lazy from quorate.cluster.backup import files, rescue, restoring, verification
lazy from quorate.cluster.backup.contents import UserInclusion
lazy from quorate.cluster.backup.copies import Source
lazy from quorate.cluster.backup.rescue import Rescue
lazy from quorate.cluster.config.loading import load
lazy from quorate.cluster.node.services import settings_of_services

COLUMNS = (Column("GROUP"), Column("INDEX", number=True), Column("REVISION", number=True), Column("FROM"))
GROUPS_SHOWN = 8
"""The number of groups that the line of a directory lists. --json lists all of them."""


def recover(
    directories: Annotated[
        list[Path], typer.Argument(metavar="DIR...", show_default=False, help="Data directories of one cluster, or copies of them.")
    ],
    file: Annotated[
        Path | None, typer.Option("--output", metavar="FILE", help="Write a backup, to be restored on every node.", show_default=False)
    ] = None,
    into: Annotated[
        Path | None,
        typer.Option("--into", metavar="DIR", help="Create a new data directory for an embedded or single node.", show_default=False),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config", metavar="FILE", help="The configuration file of a node. Required if it sets `machine`.", show_default=False
        ),
    ] = None,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help="Do not ask if acknowledged writes may be lost.")] = False,
    json: JsonOption = False,
) -> None:
    """Rescue the data of stopped nodes whose directories are damaged, set aside, or copied at different moments.

    The command reports what each directory holds, combines the most recent readable parts of each group, and says what would be lost. It
    never changes the directories, and writes nothing without --output or --into. If acknowledged writes may be lost, it asks first. Without
    a terminal, it exits with code 5 instead.

    The result starts a new cluster, whose revisions and fencing tokens exceed all earlier ones. If the cluster still has a leader, use
    `quorate member replace` instead.

    Examples:

    - `quorate recover n1 n2 n3`
    - `quorate recover n1 n2 n3 --output recovered.backup`
    - `quorate recover .quorate.damaged --into .quorate`
    """
    if file and into:
        raise UsageError("--output and --into are mutually exclusive")
    if file == Path("-"):
        raise UsageError("--output must name a file, because the report goes to standard output")
    if (target := file or into) and (inside := [each for each in directories if target.resolve().is_relative_to(each.resolve())]):
        raise UsageError(
            f"cannot write to {target}, because {inside[0]} must stay unchanged; choose another path, or rename {inside[0]} first"
        )
    settings = None if config is None else load(config, {}, settings_of_services())
    with ExitStack() as stack:
        backup: BinaryIO = stack.enter_context(files.new_file(file.absolute())) if file else BytesIO()
        found = rescue.rescue([Source(str(each)) for each in directories], backup.write, settings, taken_unix_ms=unix_ms())
        if into and not found.is_single_node:
            raise UsageError("--into is for a single node, but this cluster has several; use --output FILE, and restore it on every node")
        backup.seek(0)
        verification.verify(backup.read, "the rescued data")
        if not json:
            _show(found)
        if target and (found.losses or found.contents.missing_groups) and not accept_loss:
            _ask(found, json=json)
        if into:
            backup.seek(0)
            restoring.restore_as_source(backup.read, "the rescued data", into)
    if json:
        output.document(_as_json(found, target))
    elif file:
        users = {UserInclusion.INCLUDED: " --with-users", UserInclusion.OMITTED: " --without-users"}.get(found.contents.users, "")
        command = f"quorate restore {shlex.quote(str(file))}{users} --config FILE"
        output.line(f"Wrote {file}. On every node, move the data directory away and run `{command}`.")
    elif into:
        output.line(f"Created {into}. Start the node or the program with this data directory.")
        output.line("Never start the old directory again: both have the same coordinator ID, and would undo each other's transactions.")
    else:
        output.line(f"Nothing was written. To save this data, add {'--into DIR' if found.is_single_node else '--output FILE'}.")


def _ask(found: Rescue, *, json: bool) -> None:
    if json:
        output.document(_as_json(found, None))
    elif sys.stdin.isatty() and typer.confirm("Accept this loss?"):
        return
    raise QuorateError("nothing was written, because acknowledged writes may be lost; add more directories, or pass --accept-loss")


def _show(found: Rescue) -> None:
    for copy in found.copies:
        held = [f"{name} to index {group.last_index}" for name, group in copy.groups.items()]
        more = f" and {len(held) - GROUPS_SHOWN} more groups" if len(held) > GROUPS_SHOWN else ""
        output.line(f"{copy.source} (node {copy.identity.node if copy.identity else 'unknown'})")
        output.line(f"  holds: {', '.join(held[:GROUPS_SHOWN]) or 'nothing'}{more}")
        output.line(f"  state: {'; '.join(copy.problems) or 'intact'}")
    revisions = found.contents.revisions
    rows = [(each.header.group, each.header.index, revisions.get(each.header.group, ""), ", ".join(each.sources)) for each in found.groups]
    output.line("\nThis can be rescued:")
    output.table(COLUMNS, [[*map(str, row)] for row in rows])
    output.line("")
    for line in found.losses or ["Every write that was acknowledged before these directories were stopped or copied is included."]:
        output.line(line)
    for group in found.contents.missing_groups:
        output.line(f"No directory has any data of group {group}, so it will be empty.")


def _as_json(found: Rescue, written: Path | None) -> Json:
    directories: list[Json] = [
        {
            "path": str(copy.source),
            "node": copy.identity.node if copy.identity else None,
            "problems": [*copy.problems],
            "last_indexes": {name: group.last_index for name, group in copy.groups.items()},
        }
        for copy in found.copies
    ]
    groups: list[Json] = [
        {
            "group": each.header.group,
            "index": each.header.index,
            "revision": found.contents.revisions.get(each.header.group),
            "from": [*each.sources],
        }
        for each in found.groups
    ]
    return {
        "cluster": found.identity.cluster,
        "engine": found.identity.engine,
        "directories": directories,
        "groups": groups,
        "missing_groups": [*found.contents.missing_groups],
        "losses": [*found.losses],
        "written": str(written) if written else None,
    }


def add_to(app: typer.Typer) -> None:
    app.command("recover", rich_help_panel="Cluster")(recover)
