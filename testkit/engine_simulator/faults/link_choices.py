"""The link faults that both simulators inject: which links each fault affects, and how.

Recorded seeds depend on the order of the random draws in this module.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random

from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.faults.shapes import LinkChange, Pair
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND

FLAP_NS_MAX = 200 * MILLISECOND
SWIZZLE_NS_MAX = 100 * MILLISECOND
LINK_FAULTS = ("isolate", "partition", "one-way", "bridge", "ring", "minority", "flapping", "swizzle", "mix", "delay", "bandwidth")


@dataclass(frozen=True, slots=True)
class Severity:
    """How severe a simulator's link faults are. A fault chooses one of the delays or bandwidths."""

    mix_ppm: tuple[int, int, int]
    """The rates at which `mix` drops, duplicates and reorders frames."""
    delays_ms: tuple[int, ...]
    jitter_ms: int
    bytes_per_s: tuple[int, ...]
    flaps_whole_nodes: bool


@dataclass(frozen=True, slots=True)
class LinkChoice:
    """The targets of one fault. The links in `pairs` get `rule` or follow `steps`. If the fault has neither, they are cut."""

    nodes: Sequence[str]
    pairs: list[Pair]
    rule: Rule | None = None
    steps: Sequence[LinkChange] = ()


def choose(fault: str, names: Sequence[str], rng: Random, severity: Severity, ordinary: Rule) -> LinkChoice:
    """Makes the random choices of one of `LINK_FAULTS`. `names` has all nodes in random order, and a healthy link follows `ordinary`."""
    link = shapes.one_way(names[:1], names[1:2])
    match fault:
        case "isolate":
            return LinkChoice(names[:1], shapes.isolate(names, names[0]))
        case "partition":
            at = rng.randint(1, len(names))
            return LinkChoice(names, shapes.halves(names[:at], names[at:]))
        case "one-way":
            nodes = names[: rng.randint(1, len(names))]
            return LinkChoice(nodes, shapes.one_way(nodes[:1], nodes) if rng.random() < 0.5 else shapes.one_way(nodes, nodes[:1]))
        case "bridge":
            return LinkChoice(names, shapes.bridge(names))
        case "ring":
            return LinkChoice(names, shapes.ring(names))
        case "minority":
            return LinkChoice(names, shapes.minority(names))
        case "flapping":
            pairs = rng.choice((shapes.isolate(names, names[0]), link)) if severity.flaps_whole_nodes else link
            return LinkChoice(names[:2], pairs, steps=shapes.flapping(pairs, rng.randrange(FLAP_NS_MAX) + 1, rng.randint(2, 8)))
        case "swizzle":
            nodes = names[: rng.randint(1, len(names))]
            pairs = list(dict.fromkeys(pair for node in nodes for pair in shapes.isolate(names, node)))
            return LinkChoice(nodes, pairs, steps=shapes.swizzle(pairs, rng.randrange(SWIZZLE_NS_MAX) + 1, rng))
        case "mix":
            return LinkChoice(names[:2], link, Rule(MILLISECOND, 20 * MILLISECOND, *severity.mix_ppm, 50 * MILLISECOND))
        case "delay":
            return LinkChoice(names[:2], link, Rule(rng.choice(severity.delays_ms) * MILLISECOND, severity.jitter_ms * MILLISECOND))
        case "bandwidth":  # The limit is so low that a backlog builds up under load.
            return LinkChoice(names[:2], link, replace(ordinary, bytes_per_s=rng.choice(severity.bytes_per_s)))
    raise AssertionError(fault)
