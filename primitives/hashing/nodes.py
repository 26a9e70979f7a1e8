"""Nodes as callers give them: names, weights and zones."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from math import inf

from quorate.errors import BadRequest, Unavailable

Nodes = Iterable[str] | Mapping[str, float]
"""Names, or names with their weights."""


def weights_of(nodes: Nodes) -> dict[str, float]:
    """A weight for each name, 1 where none is given."""
    if isinstance(nodes, str):
        raise BadRequest(f"nodes are a list of names, not one text: [{nodes!r}]")
    weights = dict(nodes) if isinstance(nodes, Mapping) else dict.fromkeys(nodes, 1.0)
    for name, weight in weights.items():
        check_weight(name, weight)
    return weights


def check_weight(name: str, weight: float) -> None:
    if not 0 < weight < inf:
        raise BadRequest(f"{name}: a weight is above 0, not {weight!r}")


def no_nodes() -> Unavailable:
    return Unavailable("there are no nodes to choose from: add one first")


def spread(order: Iterator[str], zones: Mapping[str, str], zone_count: int, count: int) -> list[str]:
    """So many of the nodes, or all, which come in their order of preference: the first of each zone, then the second of each, and so on.

    A node that has no zone is a zone of its own."""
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
