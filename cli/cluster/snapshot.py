"""`quorate snapshot`: makes a node take a snapshot."""

from typing import Annotated

import typer

from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options


@common_options(timeout=60.0)
def snapshot(
    invocation: Invocation,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", show_default=False, help="The node that takes the snapshot. Default: the leader.")
    ] = None,
) -> None:
    """Make a node take a snapshot now.

    The node then discards the log entries that the snapshot covers, except for the most recent ones.

    Examples:

    - `quorate snapshot`
    - `quorate snapshot n2`
    """
    taken = invocation.with_client(lambda client: client.snapshot(node))
    invocation.report(
        {"id": taken.id, "index": taken.index, "term": taken.term, "size": taken.size},
        f"snapshot {taken.id} up to index {taken.index} (term {taken.term}), {taken.size:,} bytes",
    )


def add_to(app: typer.Typer) -> None:
    app.command("snapshot", rich_help_panel="Cluster")(snapshot)
