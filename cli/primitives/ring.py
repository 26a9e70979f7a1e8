"""`quorate ring`: maps keys to nodes with consistent hashing, for shell scripts."""

from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.options import JsonOption
from quorate.cli.output import Column
lazy from quorate.primitives.hashing.ring import HashRing, Ketama


def ring(
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", show_default=False, help="A node, as NAME or NAME=WEIGHT.")],
    key: Annotated[
        list[str] | None, typer.Option("--key", "-k", metavar="KEY", show_default=False, help="A key to look up. May be repeated.")
    ] = None,
    count: Annotated[
        int,
        typer.Option(
            "--count", "-n", min=1, metavar="N", help="The number of distinct nodes to print for each key, for example to place replicas."
        ),
    ] = 1,
    ketama: Annotated[bool, typer.Option("--ketama", help="Map keys as libketama clients do.")] = False,
    json: JsonOption = False,
) -> None:
    """Print the node that owns a key on a hash ring. The result matches that of `HashRing` with the same nodes.

    Without a key, print each node's share of the key space. When a node is added or removed, only the keys of that node move.

    Examples:

    - `quorate ring a b c --key user/42`
    - `quorate ring cache-1 cache-2=2 --key user/42 --count 2`
    """
    made = (Ketama if ketama else HashRing)(dict(map(_weighted, nodes)))
    if not key:
        _show_shares(made, json=json)
        return
    found = {each: made.nodes(each, count=count) for each in key}
    if json:
        output.document(found)
        return
    for each, owners in found.items():
        output.line("\t".join([each, *owners] if len(found) > 1 else owners))


def _weighted(node: str) -> tuple[str, float]:
    name, equals, weight = node.rpartition("=")
    if not equals:
        return node, 1.0
    try:
        return name, float(weight)
    except ValueError:
        raise UsageError(f"the weight in NAME=WEIGHT must be a number, got {node!r}") from None


def _show_shares(ring: HashRing, *, json: bool) -> None:
    shares = ring.shares()
    if json:
        output.document(shares)
    else:
        output.table([Column("NODE"), Column("SHARE", number=True)], [[node, f"{share:.1%}"] for node, share in shares.items()])


def add_to(app: typer.Typer) -> None:
    app.command("ring", rich_help_panel="Discovery and limits")(ring)
