"""Helpers for node names, weights and zones, shared by the hashing algorithms."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from math import inf

from quorate.errors import BadRequest, Unavailable
from quorate.inputs.arguments import check_instance, check_integer, check_number, require

Nodes = Iterable[str] | Mapping[str, float]
"""The names of the nodes, or a mapping from names to weights."""


def weights_of(nodes: Nodes) -> dict[str, float]:
    """Returns the weight of each node. The default weight is 1."""
    if isinstance(nodes, str):
        raise BadRequest(f"nodes must be a list of names, got a single string; write [{nodes!r}]")
    weights = dict(nodes) if isinstance(nodes, Mapping) else dict.fromkeys(nodes, 1.0)
    for name, weight in weights.items():
        check_node(name, weight)
    return weights


def check_node(name: str, weight: float = 1, zone: str | None = None) -> None:
    check_instance("a node", name, str, "a string")
    check_instance("zone", zone, str | None, "a string")
    check_weight(name, weight)


def check_weight(name: str, weight: float) -> None:
    check_number(weight, f"the weight of {name}", above=0)
    require(weight < inf, f"the weight of {name}", "finite", weight)


def no_nodes() -> Unavailable:
    return Unavailable("there are no nodes to choose from; add a node first")


def spread(order: Iterator[str], zones: Mapping[str, str], zone_count: int, count: int) -> list[str]:
    """Returns up to `count` nodes, spread across zones.

    The result has the most preferred node of each zone first, then the second most preferred node of each zone, and so on. `order` yields
    the nodes in order of preference. A node without a zone counts as being in a zone of its own.
    """
    if type(count) is not int or count < 0:
        check_integer(count, "count")
    chosen: list[str] = []
    while len(chosen) < count:
        used, skipped = set[str](), list[str]()
        for node in order:
            zone = zones.get(node, node)
            if zone in used:
                skipped.append(node)
                continue
            used.add(zone)
            chosen.append(node)
            if len(chosen) == count or len(used) == zone_count:
                break
        if not used:
            break
        order = chain(skipped, order)
    return chosen
