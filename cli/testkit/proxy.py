"""`quorate proxy`: runs the fault proxy between the nodes of a cluster."""

from pathlib import Path
from typing import Annotated

import typer
lazy import uvloop

from quorate.cli import output
from quorate.cli.options import JsonOption
from quorate.cluster.node.process.hangup import surviving_hangup
from quorate.cluster.node.process.termination import exit_when_stdin_closes
lazy from quorate.testkit.proxy.api.control import Control
lazy from quorate.testkit.proxy.api.views import ports_view
lazy from quorate.testkit.proxy.serving import load, serve


def add_to(app: typer.Typer) -> None:
    app.command("proxy", rich_help_panel="Nodes")(proxy)


@surviving_hangup()
def proxy(
    config: Annotated[Path, typer.Argument(metavar="FILE", help="A TOML file that lists the nodes and their listening addresses.")],
    json: JsonOption = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
) -> None:
    """Run a proxy between nodes that can delay, drop, duplicate, reorder, corrupt or block their messages.

    The command prints one port for each ordered pair of nodes. The source node must connect to the destination only through that port.
    Without a fault, the proxy only relays traffic. Faults are set over HTTP, each for a limited time, and are listed in
    docs/reference/fault-proxy-api.md. When the proxy stops, the nodes see their connections close.

    A sample file:

        control = "127.0.0.1:8474"
        [nodes.n1]
        peer = "127.0.0.1:7101"
        client = "127.0.0.1:7001"
        [nodes.n2]
        peer = "127.0.0.1:7102"
        [links]
        "n1>n2" = "127.0.0.1:9012"

    Examples:

    - `quorate proxy cluster.toml`
    - `quorate proxy cluster.toml --json`
    - `curl -X PUT localhost:8474/faults -d '{"id": "cut", "ttl_s": 10, "faults": [{"shape": {"kind": "isolate", "node": "leader"}}]}'`
    - `curl -X POST localhost:8474/heal`
    """
    if until_stdin_closes:
        exit_when_stdin_closes()
    uvloop.run(serve(load(config), _show_json if json else _show))


def _show(control: Control) -> None:
    columns = [output.Column(title) for title in ("LINK", "DIAL", "LEADS TO", "FOR")]
    rows = [[str(port[name]) for name in ("link", "listen", "leads_to", "for")] for port in ports_view(control.network)]
    output.table(columns, rows)
    output.line(f"Control: http://{control.address} (PUT /faults, POST /heal, GET /links, GET /events)")


def _show_json(control: Control) -> None:
    ports = {port.name: port.address for port in control.network.ports.values()}
    output.document({"control": control.address, "ports": ports})
