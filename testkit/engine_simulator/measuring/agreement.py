"""How long until all nodes follow a new leader after the old one has died, and who leads while the network is parted.

The same for engines and for the algorithms of protocols/textbook/elections: both are driven and looked at through `Electorate`."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from quorate.protocols.core import NodeId
from quorate.protocols.textbook.elections import Bully, ChangRoberts, HirschbergSinclair
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.faults.shapes import Pair, minority
from quorate.testkit.engine_simulator.measuring.advisory import AdvisoryWorld, MakeNode
from quorate.testkit.engine_simulator.measuring.rig import Counts, Physics, Rig, Size
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

ALGORITHMS: dict[str, MakeNode] = {"bully": Bully, "chang-roberts": ChangRoberts, "hirschberg-sinclair": HirschbergSinclair}
AGREED_NS_MAX = 60 * SECOND
PARTED_NS = 5 * SECOND
"""Five election timeouts: both sides have noticed, and done what they do about it."""
LOOK_NS = MILLISECOND


class Electorate(Protocol):
    """Nodes that have a leader."""

    counts: Counts

    @property
    def now(self) -> int: ...

    def rest(self, ns: int) -> None:
        """Let that time pass."""

    def run(self, until: Callable[[], bool], within_ns: int, what: str) -> None:
        """Let time pass until something holds."""

    def following(self) -> dict[NodeId, NodeId | None]:
        """Whom each node that lives takes for the leader."""

    def leading(self) -> list[tuple[NodeId, int]]:
        """(node, epoch) of all that take themselves for the leader."""

    def kill(self, name: NodeId) -> None:
        """The process dies, and its connections close."""

    def cut(self, pairs: Iterable[Pair]) -> None: ...


class EngineElectorate(Rig):
    """An engine. The epoch is its term, ballot or epoch, which the log's voters grant to one leader only."""

    def following(self) -> dict[NodeId, NodeId | None]:
        return {name: node.core.leader for name, node in self.nodes.items() if node.core is not None}

    def leading(self) -> list[tuple[NodeId, int]]:
        return [(name, node.leads) for name, node in self.nodes.items() if node.core is not None and node.leads]

    def kill(self, name: NodeId) -> None:
        self.crash(self.nodes[name])

    def cut(self, pairs: Iterable[Pair]) -> None:
        self.network.cut(pairs)


def engine_electorate(engine: Engine, options: object, size: Size, seed: int, *, nodes: int) -> Electorate:
    made = EngineElectorate(engine, options, size, seed, nodes=nodes, physics=Physics())
    made.boot()
    return made


def advisory_electorate(algorithm: str, seed: int, *, nodes: int) -> Electorate:
    """The order of the ring is drawn by the seed."""
    ids = list(range(1, nodes + 1))
    Random(f"{seed}/ring").shuffle(ids)
    made = AdvisoryWorld(ALGORITHMS[algorithm], ids, seed)
    made.elect(*ids)
    return made


def agreed(electorate: Electorate) -> NodeId | None:
    """The leader whom all living nodes follow, if it lives itself."""
    following = electorate.following()
    leaders = set(following.values())
    leader = leaders.pop()
    return leader if not leaders and leader in following else None


def settled(electorate: Electorate, seed: int) -> NodeId:
    """The leader, at some moment after all have agreed on it."""
    electorate.run(lambda: agreed(electorate) is not None, AGREED_NS_MAX, "the first agreement")
    electorate.rest(SECOND + Random(f"{seed}/moment").randrange(SECOND))
    leader = agreed(electorate)
    assert leader is not None, electorate
    return leader


@dataclass(frozen=True, slots=True)
class Succession:
    """From the death of a leader until all that live follow the next one."""

    took_ns: int
    messages: int


def succession(electorate: Electorate, seed: int) -> Succession:
    leader = settled(electorate, seed)
    begun_ns, before = electorate.now, electorate.counts.copy()
    electorate.kill(leader)
    electorate.run(lambda: agreed(electorate) is not None, AGREED_NS_MAX, "agreement on the next leader")
    return Succession(electorate.now - begun_ns, electorate.counts.since(before).total)


@dataclass(frozen=True, slots=True)
class Rivalry:
    """Who led while the leader was cut off, with fewer than half of the nodes, for PARTED_NS."""

    together_ns: int
    """How long more than one node took itself for the leader."""
    in_one_epoch: bool
    """Two did in the same epoch: nothing tells them apart."""


def rivalry(electorate: Electorate, seed: int) -> Rivalry:
    leader = settled(electorate, seed)
    electorate.cut(minority([leader, *(name for name in electorate.following() if name != leader)]))
    together_ns, in_one_epoch = 0, False
    for _ in range(PARTED_NS // LOOK_NS):
        electorate.rest(LOOK_NS)
        epochs = [epoch for _, epoch in electorate.leading()]
        if len(epochs) > 1:
            together_ns += LOOK_NS
            in_one_epoch = in_one_epoch or len(set(epochs)) < len(epochs)
    return Rivalry(together_ns, in_one_epoch)
