"""`quorate logs`: shows the logs of the nodes of a local or Compose cluster, merged by timestamp."""

import json
from typing import Annotated
lazy from json import loads

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.clock import sleep_blocking
lazy from quorate.cluster.targets import logs as files

FOLLOW_INTERVAL_S = 0.1
"""The polling interval of --follow. It is short enough that users notice no delay."""
LINES_MAX = 100_000


@common_options(endpoints=False, timeout=None)
def logs(
    invocation: Invocation,
    nodes: Annotated[
        list[str] | None, typer.Argument(metavar="NODE", help="The nodes to show. Default: all nodes.", show_default=False)
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines until Ctrl-C.")] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, max=LINES_MAX, help="The number of recent lines to show for each node.")
    ] = 20,
) -> None:
    """Show the logs of the nodes of a local or Compose cluster, oldest first.

    Examples:

    - `quorate logs`
    - `quorate logs n2 --lines 100`
    - `quorate logs --follow`
    """
    target = invocation.target()
    known = target.names
    for node in nodes or ():
        if node not in known:
            raise UsageError(f"no node {node!r} in {target.description}; the nodes are {', '.join(known)}")
    following = target.follow_logs(nodes or known)
    if follow:
        next(following)  # Record the file positions before reading the last lines. A line may then appear twice, but none is lost.
    for entry in files.merged({node: target.log_lines(node, lines) for node in nodes or known}):
        output.line(as_json(entry.node, entry.text) if invocation.json else files.readable(entry.node, entry.text))
    if not follow:
        return
    try:
        for node, text in following:
            if node:
                output.line(as_json(node, text) if invocation.json else files.readable(node, text))
            else:
                sleep_blocking(FOLLOW_INTERVAL_S)
    except KeyboardInterrupt:
        return


def as_json(node: str, text: str) -> str:
    """Returns a log line as JSON. Any other text, such as a line of a traceback, is wrapped in a JSON object together with the
    node name.
    """
    try:
        if isinstance(fields := loads(text), dict):
            return text if text.isprintable() else json.dumps(fields)
    except ValueError:
        pass
    return json.dumps({"node": node, "event": text})


def add_to(app: typer.Typer) -> None:
    app.command("logs", rich_help_panel="Local cluster")(logs)
