"""Partition shapes: the links that each kind of partition cuts. Faults on live clusters use the same names.

A shape depends only on the node names and their order, so reordering the names selects different targets.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

Pair = tuple[str, str]
"""A directed pair: (source, destination)."""


def isolate(names: Sequence[str], victim: str) -> list[Pair]:
    """Returns the links that connect one node to all others, in both directions."""
    return [pair for other in names if other != victim for pair in ((victim, other), (other, victim))]


def halves(left: Sequence[str], right: Sequence[str]) -> list[Pair]:
    """Returns the links between two groups of nodes, in both directions."""
    return [pair for one in left for other in right for pair in ((one, other), (other, one))]


def minority(names: Sequence[str]) -> list[Pair]:
    """Returns the links between a minority and the remaining nodes. The minority is as large as possible and is taken from the start of
    `names`.
    """
    count = (len(names) - 1) // 2
    return halves(names[:count], names[count:])


def one_way(sources: Sequence[str], destinations: Sequence[str]) -> list[Pair]:
    """Returns the links from `sources` to `destinations`, without the reverse direction."""
    return [(source, destination) for source in sources for destination in destinations if source != destination]


def bridge(names: Sequence[str]) -> list[Pair]:
    """Returns the links to cut so that the two halves of the cluster can communicate only through the node in the middle of `names`."""
    middle = len(names) // 2
    return halves(names[:middle], names[middle + 1 :])


def ring(names: Sequence[str]) -> list[Pair]:
    """Returns the links to cut so that every node sees a different majority, made up of its nearest neighbours on a ring."""
    count = len(names)
    reach = (count // 2 + 1) // 2
    cut: list[Pair] = []
    for one in range(count):
        for other in range(count):
            apart = (one - other) % count
            if min(apart, count - apart) > reach:
                cut.append((names[one], names[other]))
    return cut


@dataclass(frozen=True, slots=True)
class LinkChange:
    """One step of a multi-step fault. It cuts or heals some links (`pairs`) at a given time after the start of the fault (`after_ns`)."""

    after_ns: int
    cut: bool
    pairs: tuple[Pair, ...]


def flapping(pairs: Sequence[Pair], half_period_ns: int, count: int) -> list[LinkChange]:
    """Returns steps that cut and heal the links `count` times."""
    return [LinkChange(turn * half_period_ns, turn % 2 == 0, tuple(pairs)) for turn in range(2 * count)]


def swizzle(pairs: Sequence[Pair], step_ns: int, rng: Random) -> list[LinkChange]:
    """Returns steps that cut the links one by one and then heal them in a different order (FoundationDB's swizzle-clogging)."""
    stops, heals = list(pairs), list(pairs)
    rng.shuffle(stops)
    rng.shuffle(heals)
    down = [LinkChange(number * step_ns, True, (pair,)) for number, pair in enumerate(stops)]
    return down + [LinkChange((len(stops) + number) * step_ns, False, (pair,)) for number, pair in enumerate(heals)]
