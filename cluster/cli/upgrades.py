"""`quorate upgrade`: how far a rolling upgrade is, and its end."""

from typing import TYPE_CHECKING

import typer

from quorate.cluster.cli import output
from quorate.cluster.cli.invocation import with_client
from quorate.cluster.cli.options import DataOption, EndpointsOption, JsonOption, TimeoutOption
from quorate.cluster.cli.output import Column, Json
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.errors import ChangeRefused, Unavailable

if TYPE_CHECKING:
    from quorate.cluster.client import Client
    from quorate.cluster.client.status import NodeIdentity

ASK_S = 2.0
"""For each member to say what it runs."""
COLUMNS = (Column("MEMBER"), Column("RELEASE"), Column("PROTOCOL", number=True), Column("STATE"))
FINISHED = "The upgrade is finished: no node can go back to the older release."
SILENT, OLDER, NEWER, DONE = "no answer", "older release", "may go back", "finished"

HELP = """Upgrade a cluster while it serves.

Restart one node after the other with the new release, then finish. Until then each node may go back.

Examples:

- `quorate upgrade status`
- `quorate upgrade finish`
"""
upgrade_app = typer.Typer(no_args_is_help=True, help=HELP, rich_markup_mode="markdown")


@upgrade_app.command("status")
def status(
    context: typer.Context,
    endpoints: EndpointsOption = None,
    data: DataOption = None,
    timeout: TimeoutOption = 5.0,
    json: JsonOption = False,
) -> None:
    """Show which release each member runs, and what comes next.

    Example:

    - `quorate upgrade status`
    """
    members = with_client(context, endpoints, data, timeout, _identities)
    states = {name: _state(identity) for name, identity in members.items()}
    is_finished = DONE in states.values()
    left = [name for name, state in states.items() if state in (SILENT, OLDER)]
    if json:
        rows: list[Json] = [
            {"name": name, "release": its.version if its else None, "protocol": its.protocol if its else None, "state": states[name]}
            for name, its in members.items()
        ]
        output.document({"finished": is_finished, "can_finish": not is_finished and not left, "members": rows})
        return
    output.table(COLUMNS, [[name, *((its.version, str(its.protocol)) if its else ("", "")), states[name]] for name, its in members.items()])
    if is_finished:
        output.line(FINISHED)
    elif left:
        output.line(f"Not finished. Start {', '.join(left)} with this release, one node at a time; then `quorate upgrade finish`.")
    else:
        output.line("Not finished. All members run this release; after `quorate upgrade finish` none can go back.")


@upgrade_app.command("finish")
def finish(
    context: typer.Context,
    endpoints: EndpointsOption = None,
    data: DataOption = None,
    timeout: TimeoutOption = 30.0,
    json: JsonOption = False,
) -> None:
    """Let the cluster use what only this release can read. There is no way back.

    Refused (exit code 5) unless every member is up and runs this release. Where it is finished already, nothing changes.

    Example:

    - `quorate upgrade finish`
    """

    async def work(client: "Client") -> None:
        # The leader checks this too, unless it is of the older release itself.
        if older := [name for name, identity in (await _identities(client)).items() if _state(identity) == OLDER]:
            raise ChangeRefused(f"the older release runs on {', '.join(older)}: start every member with this release first")
        await client.group(DEFAULT_GROUP).call("finish_upgrade")

    with_client(context, endpoints, data, timeout, work)
    if json:
        output.document({"finished": True})
    else:
        output.line(FINISHED)


async def _identities(client: "Client") -> "dict[str, NodeIdentity | None]":
    """Of all members, also where nobody leads; None for one that does not answer."""
    import asyncio

    async def ask(name: str) -> "NodeIdentity | None":
        try:
            return await client.identity(name, timeout=ASK_S)
        except Unavailable:
            return None

    asked = await client.group(DEFAULT_GROUP).status()
    group = asked.groups.get(DEFAULT_GROUP)
    if group is None or not group.members:
        raise Unavailable(f"{asked.node} is not part of a cluster: {asked.ready_detail}")
    names = [member.name for member in group.members]
    return dict(zip(names, await asyncio.gather(*map(ask, names))))


def _state(identity: "NodeIdentity | None") -> str:
    from quorate.cluster.runtime.hello import PROTOCOL_VERSION

    if identity is None:
        return SILENT
    if identity.protocol < PROTOCOL_VERSION:
        return OLDER
    return DONE if identity.upgrade_finished else NEWER


def add_to(app: typer.Typer) -> None:
    app.add_typer(upgrade_app, name="upgrade", rich_help_panel="The cluster")
