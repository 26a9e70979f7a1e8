"""`quorate leader`: shows the leader and transfers leadership."""

from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cluster.replicated_log import DEFAULT_GROUP
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.status import NodeStatus

TRANSFER_TIMEOUT_S = 30.0
"""The default timeout of a leadership transfer. It allows time for the target node to catch up."""

leader_app = typer.Typer(rich_markup_mode="markdown", invoke_without_command=True)


@leader_app.callback()
@common_options()
def leader(invocation: Invocation) -> None:
    """Show the leader, or transfer leadership.

    Exits with code 3 if there is no leader.

    Examples:

    - `quorate leader`
    - `quorate leader transfer n2`
    """
    status = invocation.with_client(lambda client: client.status())
    group = status.groups.get(invocation.group or DEFAULT_GROUP)
    if group is None or not group.leader:
        output.error_line("error: no leader\n  next: `quorate status` shows which nodes respond")
        raise ExitWith(Exit.UNAVAILABLE)
    if invocation.json:
        output.document({"leader": group.leader, "address": group.leader_address, "term": group.term})
    else:
        where = f" at {group.leader_address}" if group.leader_address else ""
        output.line(f"{group.leader}{where}, term {group.term}")


@leader_app.command("transfer")
@common_options(timeout=TRANSFER_TIMEOUT_S)
def transfer(
    invocation: Invocation,
    to: Annotated[
        str, typer.Argument(metavar="NODE", show_default=False, help="The new leader. Default: any node that has caught up.")
    ] = "",
) -> None:
    """Transfer leadership to another node.

    The transfer does not wait for an election timeout. The command returns once the other node is the leader.

    Examples:

    - `quorate leader transfer`
    - `quorate leader transfer n2`
    """

    async def work(client: Client) -> NodeStatus:
        await client.transfer_leadership(to=to)
        return await client.status()

    group = invocation.with_client(work).groups.get(invocation.group or DEFAULT_GROUP)
    assert group is not None
    invocation.report(
        {"leader": group.leader, "address": group.leader_address, "term": group.term},
        f"{group.leader} is now the leader, term {group.term}",
    )


def add_to(app: typer.Typer) -> None:
    app.add_typer(leader_app, name="leader", rich_help_panel="Cluster")
