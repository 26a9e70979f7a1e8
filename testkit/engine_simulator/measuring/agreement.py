"""Measures failover time after a leader's crash, and split brain during a network partition.

The `ElectionCluster` interface lets the same measurements run on the engines and on the algorithms of protocols/textbook/elections.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from quorate.protocols.core import NodeId
from quorate.protocols.textbook.elections import Bully, ChangRoberts, HirschbergSinclair
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.faults.shapes import Pair, minority
from quorate.testkit.engine_simulator.measuring.advisory import AdvisoryWorld, MakeNode
from quorate.testkit.engine_simulator.measuring.harness import Counts, Harness, Latencies, MessageSize
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

ALGORITHMS: dict[str, MakeNode] = {"bully": Bully, "chang-roberts": ChangRoberts, "hirschberg-sinclair": HirschbergSinclair}
AGREED_NS_MAX = 60 * SECOND
PARTITION_NS = 5 * SECOND
"""The duration of the partition. Five election timeouts are enough for both sides to detect it and react."""
SAMPLE_INTERVAL_NS = MILLISECOND


class ElectionCluster(Protocol):
    """A simulated cluster that elects a leader."""

    counts: Counts

    @property
    def now(self) -> int: ...

    def advance(self, ns: int) -> None:
        """Advances virtual time by `ns` nanoseconds."""

    def run(self, until: Callable[[], bool], within_ns: int, what: str) -> None:
        """Advances virtual time until a condition (`until`) is true."""

    def following(self) -> dict[NodeId, NodeId | None]:
        """Returns the leader that each running node follows."""

    def leading(self) -> list[tuple[NodeId, int]]:
        """Returns (node, epoch) for every node that considers itself the leader."""

    def kill(self, name: NodeId) -> None:
        """Kills a node and closes its connections."""

    def cut(self, pairs: Iterable[Pair]) -> None: ...


class EngineElectionCluster(Harness):
    """An `ElectionCluster` that runs a consensus engine. It reports the engine's term or ballot as the epoch. An epoch has at most one
    leader.
    """

    def following(self) -> dict[NodeId, NodeId | None]:
        return {name: node.core.leader for name, node in self.nodes.items() if node.core is not None}

    def leading(self) -> list[tuple[NodeId, int]]:
        return [(name, node.leads) for name, node in self.nodes.items() if node.core is not None and node.leads]

    def kill(self, name: NodeId) -> None:
        self.crash(self.nodes[name])

    def cut(self, pairs: Iterable[Pair]) -> None:
        self.network.cut(pairs)


def engine_cluster(engine: Engine, options: object, size: MessageSize, seed: int, *, nodes: int) -> ElectionCluster:
    made = EngineElectionCluster(engine, options, size, seed, nodes=nodes, latencies=Latencies())
    made.boot()
    return made


def advisory_cluster(algorithm: str, seed: int, *, nodes: int) -> ElectionCluster:
    """Creates a cluster that runs `algorithm` and starts an election. The seed determines the ring order."""
    ids = list(range(1, nodes + 1))
    Random(f"{seed}/ring").shuffle(ids)
    made = AdvisoryWorld(ALGORITHMS[algorithm], ids, seed)
    made.elect(*ids)
    return made


def agreed_leader(cluster: ElectionCluster) -> NodeId | None:
    """Returns the leader that all running nodes follow, or None if they disagree or the leader is down."""
    following = cluster.following()
    leaders = set(following.values())
    leader = leaders.pop()
    return leader if not leaders and leader in following else None


def settled_leader(cluster: ElectionCluster, seed: int) -> NodeId:
    """Waits until all nodes agree on a leader, runs for a further random time, and returns the leader."""
    cluster.run(lambda: agreed_leader(cluster) is not None, AGREED_NS_MAX, "agreement on the first leader")
    cluster.advance(SECOND + Random(f"{seed}/moment").randrange(SECOND))
    leader = agreed_leader(cluster)
    assert leader is not None, cluster
    return leader


@dataclass(frozen=True, slots=True)
class FailoverResult:
    """The cost of a failover, from the leader's crash until all running nodes follow its successor."""

    took_ns: int
    messages: int


def measure_failover(cluster: ElectionCluster, seed: int) -> FailoverResult:
    leader = settled_leader(cluster, seed)
    begun_ns, before = cluster.now, cluster.counts.copy()
    cluster.kill(leader)
    cluster.run(lambda: agreed_leader(cluster) is not None, AGREED_NS_MAX, "agreement on the next leader")
    return FailoverResult(cluster.now - begun_ns, cluster.counts.since(before).total)


@dataclass(frozen=True, slots=True)
class SplitBrainResult:
    """The result of isolating the leader in a minority partition for PARTITION_NS."""

    together_ns: int
    """The time during which more than one node considered itself the leader."""
    in_one_epoch: bool
    """True if two nodes led in the same epoch. In that case, epoch numbers cannot be used to reject the stale leader."""


def measure_split_brain(cluster: ElectionCluster, seed: int) -> SplitBrainResult:
    leader = settled_leader(cluster, seed)
    cluster.cut(minority([leader, *(name for name in cluster.following() if name != leader)]))
    together_ns, in_one_epoch = 0, False
    for _ in range(PARTITION_NS // SAMPLE_INTERVAL_NS):
        cluster.advance(SAMPLE_INTERVAL_NS)
        epochs = [epoch for _, epoch in cluster.leading()]
        if len(epochs) > 1:
            together_ns += SAMPLE_INTERVAL_NS
            in_one_epoch = in_one_epoch or len(set(epochs)) < len(epochs)
    return SplitBrainResult(together_ns, in_one_epoch)
