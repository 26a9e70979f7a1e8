"""`quorate replicas`: compares the states of the replicas, and rebuilds a replica that has diverged."""

from dataclasses import asdict, replace
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.errors import BadRequest, NotLeader, Unavailable, Uncertain
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.replicas import ReplicaReport, check_replicas, rebuild_replica

CONTACT_TIMEOUT_S = 5.0
"""How long to wait for a node or a leader. `--timeout` is much longer, because it covers hashing or copying a large state."""
COLUMNS = (Column("GROUP"), Column("INDEX", number=True), Column("COMPARED", number=True), Column("RESULT"))
HELP = """Check that all replicas have the same state, and rebuild one that does not.

Examples:

- `quorate replicas check`
- `quorate replicas rebuild n2`
"""
replicas_app = typer.Typer(no_args_is_help=True, help=HELP, rich_markup_mode="markdown")


@replicas_app.command("check")
@common_options(timeout=600.0)
def check(invocation: Invocation) -> None:
    """Compare a hash of each group's state on all members, at the same log index.

    A replica that a majority contradicts stops serving. The exit code is 0 if all replicas are equal, 1 if any have diverged, and 3 if some
    could not be compared. The timeout applies to each group.

    Examples:

    - `quorate replicas check`
    - `quorate --group orders replicas check --json`
    """

    async def work(client: Client) -> list[ReplicaReport]:
        await client.members()
        groups = [invocation.group] if invocation.group else (await client.status()).groups
        return [await _check(invocation, client, group) for group in groups]

    _finish(invocation, _contacting(invocation).with_client(work), {})


@replicas_app.command("rebuild")
@common_options(timeout=600.0)
def rebuild(
    invocation: Invocation,
    node: Annotated[str, typer.Argument(metavar="NODE", show_default=False, help="The node whose replicas have diverged.")],
    source: Annotated[
        str | None, typer.Option("--from", metavar="SOURCE", help="The node to copy the state from. Default: a member of the majority.")
    ] = None,
) -> None:
    """Replace the state of a node's diverged replicas with that of another node, and then compare the replicas again.

    The node keeps running, and keeps its log and its votes. With `quorate --group`, that group is rebuilt even if no check has stopped the
    replica. The exit codes are those of `quorate replicas check`.

    Examples:

    - `quorate replicas rebuild n2`
    - `quorate --group orders replicas rebuild n2 --from n1`
    """
    sources: dict[str, Json] = {}

    async def work(client: Client) -> list[ReplicaReport]:
        await client.status()  # The client learns the names of the nodes.
        status = await client.status(node)
        groups = [invocation.group] if invocation.group else [name for name, group in status.groups.items() if group.has_diverged]
        if source:
            await client.status(source)  # This reports a mistyped name.
        if not groups and (source or any(alarm.kind == "replica_diverged" for alarm in status.alarms)):
            raise UsageError(f"no replica of {node} is out of service; name the group to overwrite with `quorate --group NAME`")
        for group in groups:
            try:
                if source is None:
                    await client.group(group).members()
            except Unavailable as error:
                raise Unavailable(f"no majority of group {group} can confirm a source ({error}); choose one with --from") from None
            sources[group] = await rebuild_replica(client, group, status.node, source=source, timeout=invocation.timeout)
            if not invocation.json:
                output.line(f"Rebuilt group {group} on {node} from {sources[group]}.")
        return [await _check(invocation, client, group) for group in groups]

    reports = _contacting(invocation).with_client(work)
    if reports or invocation.json:
        _finish(invocation, reports, {"rebuilt_from": sources})
    else:
        output.line(f"No replica of {node} is out of service, so nothing was rebuilt.")


def _contacting(invocation: Invocation) -> Invocation:
    return replace(invocation, timeout=min(invocation.timeout, CONTACT_TIMEOUT_S))


async def _check(invocation: Invocation, client: Client, group: str) -> ReplicaReport:
    try:
        await client.group(group).members()
        return await check_replicas(client, group, timeout=invocation.timeout)
    except (Unavailable, Uncertain, NotLeader, BadRequest) as error:
        return ReplicaReport(group, "incomplete", problems={"the leader": error.message})


def _finish(invocation: Invocation, reports: list[ReplicaReport], extra: dict[str, Json]) -> None:
    result = next((each for each in ("diverged", "incomplete") if any(report.result == each for report in reports)), "equal")
    if invocation.json:
        output.document({"result": result, **extra, "groups": [asdict(report) for report in reports]})
    else:
        output.table(COLUMNS, [[report.group, str(report.index), str(len(report.hashes)), report.result] for report in reports])
        for report in reports:
            if report.detail:
                output.line(f"Group {report.group}: {report.detail}.")
            for name in report.diverged:
                output.line(f"Run `quorate --group {report.group} replicas rebuild {name}`.")
    if result != "equal":
        raise typer.Exit(Exit.NO if result == "diverged" else Exit.UNAVAILABLE)


def add_to(app: typer.Typer) -> None:
    app.add_typer(replicas_app, name="replicas", rich_help_panel="Cluster")
