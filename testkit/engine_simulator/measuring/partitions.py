"""Measures leadership and write availability under permanent one-way and partial partitions."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.faults.shapes import Pair, bridge, halves, isolate, one_way, ring
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies, MessageSize, Request
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

DURATION_NS = 20 * SECOND
"""The duration of a measurement, which is twenty election timeouts. A cluster that has not stabilized by then is assumed never to
stabilize.
"""
SETTLING_NS = 10 * SECOND
"""The time that a cluster has to recover from a partition. A cluster that acknowledges no write after this time counts as stopped."""
PROBE_NS = 50 * MILLISECOND
SLOT_NS = 100 * MILLISECOND
"""The length of a time slot. A slot counts as available if a write is acknowledged during it."""

OLD, ANOTHER, NOBODY = "the old leader", "another", "nobody"


@dataclass(frozen=True, slots=True)
class Shape:
    """A partition shape. `pairs` returns the links to cut, given the node names with the leader first."""

    name: str
    nodes: int
    about: str
    pairs: Callable[[Sequence[NodeId]], list[Pair]]


def star(names: Sequence[NodeId]) -> list[Pair]:
    """Returns the links to cut to form a star, whose centre is the last node in the list."""
    return [pair for one in names[:-1] for pair in halves([one], [other for other in names[:-1] if other != one])]


def in_the_middle(names: Sequence[NodeId]) -> list[NodeId]:
    """Reorders `names` so that the leader is in the middle of a bridge, connected to both halves."""
    return [*names[1 : 1 + len(names) // 2], names[0], *names[1 + len(names) // 2 :]]


SHAPES = (
    Shape("leader cut off", 3, "the leader is cut off in both directions", lambda names: isolate(names, names[0])),
    Shape("leader mute", 3, "the leader can receive but cannot send", lambda names: one_way(names[:1], names[1:])),
    Shape("leader deaf", 3, "the leader can send but cannot receive", lambda names: one_way(names[1:], names[:1])),
    Shape(
        "one link cut",
        3,
        "the link between the leader and one follower is cut; the other follower reaches both",
        lambda names: bridge([names[0], names[2], names[1]]),
    ),
    Shape("bridge, leader beside it", 5, "two halves are connected only through one node; the leader is in one of the halves", bridge),
    Shape("bridge, leader on it", 5, "two halves are connected only through the leader", lambda names: bridge(in_the_middle(names))),
    Shape("star, leader at its edge", 5, "every node reaches only one follower, which reaches all nodes", star),
    Shape("ring", 5, "every node reaches two others", ring),
)


@dataclass(frozen=True, slots=True)
class PartitionResult:
    """The behaviour of a cluster that is partitioned in one shape for DURATION_NS."""

    available: float
    """The fraction of time slots in which a write was acknowledged."""
    gap_ms: float
    """The longest time without an acknowledged write."""
    changes: int
    """The number of times that a node became leader."""
    disks: int
    """The smallest number of disks on which any write was stored at the moment of its acknowledgement, or 0 if no write was
    acknowledged.
    """
    leader: str
    """Identifies the node that acknowledged the last write: `OLD` for the original leader, `ANOTHER` for any other node, or `NOBODY` if no
    write was acknowledged after `SETTLING_NS`.
    """


def measure_partition(engine: Engine, options: object, size: MessageSize, seed: int, shape: Shape) -> PartitionResult:
    """Measures the behaviour of a cluster under one partition shape.

    Every `PROBE_NS`, a client that can reach all nodes sends a write to each node that claims to be the leader.
    """
    harness = Harness(engine, options, size, seed, nodes=shape.nodes, latencies=Latencies())
    leader = harness.boot()
    rest = [name for name in harness.nodes if name != leader.name]
    Random(f"{seed}/shape").shuffle(rest)
    harness.advance(SECOND)
    harness.network.cut(shape.pairs([leader.name, *rest]))
    begun_ns, led = harness.now, len(harness.election_history.leaders)
    asked: list[Request] = []
    while harness.now < begun_ns + DURATION_NS:
        asked += [harness.submit(node) for node in harness.nodes.values() if node.leads]
        harness.advance(PROBE_NS)
    done = [request for request in asked if request.done]
    ends = sorted(request.ended_ns - begun_ns for request in done)
    last = max(done, key=lambda request: request.ended_ns, default=None)
    fresh = last is not None and last.ended_ns > begun_ns + SETTLING_NS
    return PartitionResult(
        len({at // SLOT_NS for at in ends}) / (DURATION_NS // SLOT_NS),
        max(later - earlier for earlier, later in zip([0, *ends], [*ends, DURATION_NS])) / MILLISECOND,
        len(harness.election_history.leaders) - led,
        min((request.disks for request in done), default=0),
        NOBODY if last is None or not fresh else OLD if last.operation.node == leader.name else ANOTHER,
    )
