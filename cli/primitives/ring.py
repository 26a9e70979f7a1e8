"""`quorate ring`: which node a key belongs to, for shell scripts."""

from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.options import JsonOption
from quorate.cli.output import Column

if TYPE_CHECKING:
    from quorate.primitives.hashing.ring import HashRing


def ring(
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", show_default=False, help="A name, or NAME=WEIGHT.")],
    key: Annotated[list[str] | None, typer.Option("--key", "-k", metavar="KEY", show_default=False, help="May be repeated.")] = None,
    count: Annotated[int, typer.Option("--count", "-n", min=1, metavar="N", help="So many different nodes, for replicas.")] = 1,
    ketama: Annotated[bool, typer.Option("--ketama", help="Place keys as the clients of libketama do.")] = False,
    json: JsonOption = False,
) -> None:
    """Say which node a key belongs to, on a hash ring. Programs that use `HashRing` with the same nodes agree.

    Without a key: which part of all keys each node has. When a node is added or removed, only its own keys move.

    Examples:

    - `quorate ring a b c --key user/42`
    - `quorate ring cache-1 cache-2=2 --key user/42 --count 2`
    """
    from quorate.primitives.hashing.ring import HashRing, Ketama

    made = (Ketama if ketama else HashRing)(dict(map(_weighted, nodes)))
    if not key:
        _show_shares(made, json=json)
        return
    found = {each: made.nodes(each, count=count) for each in key}
    if json:
        output.document(found)
        return
    for each, places in found.items():
        output.line("\t".join([each, *places] if len(found) > 1 else places))


def _weighted(node: str) -> tuple[str, float]:
    name, equals, weight = node.rpartition("=")
    if not equals:
        return node, 1.0
    try:
        return name, float(weight)
    except ValueError:
        raise UsageError(f"{node}: after = comes a weight, such as 2") from None


def _show_shares(ring: "HashRing", *, json: bool) -> None:
    shares = ring.shares()
    if json:
        output.document(shares)
    else:
        output.table([Column("NODE"), Column("SHARE", number=True)], [[node, f"{share:.1%}"] for node, share in shares.items()])


def add_to(app: typer.Typer) -> None:
    app.command("ring", rich_help_panel="Discovery and limits")(ring)
