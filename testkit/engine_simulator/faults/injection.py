"""One fault being injected: its random choices and the nodes that it hits.

Every choice depends only on the seed, the strike's number and the nodes that can be chosen, never on other strikes."""

from collections.abc import Callable, Sequence
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.policy import mix
from quorate.testkit.engine_simulator.world.world import World


class Injection:
    """One strike's random choices, and the nodes that it hits.

    Each node has its own random rank, so the choice among the present nodes stays the same when others are added or removed."""

    def __init__(self, world: World, number: int) -> None:
        self.number = number
        self.rng = Random(f"{world.seed}/strike/{number}")
        self._world = world
        self._key = self.rng.getrandbits(64)
        self._mostly_leader = self.rng.random()
        self.hit: list[tuple[str, str]] = []
        """(node, its role when it was hit), for the coverage and the report."""
        self.detail = ""
        """Details of the fault that the nodes' names do not tell."""

    def add_hits(self, *nodes: Node) -> None:
        """Record that these nodes are hit. Call it before the fault changes them: it notes their roles."""
        self.hit += [(node.name, self._world.role(node)) for node in nodes]

    def add_hits_by_name(self, names: Sequence[NodeId]) -> None:
        self.add_hits(*(self._world.nodes[name] for name in names))

    def shuffled(self) -> list[NodeId]:
        """All names in a random order that belongs to this strike."""
        nodes = sorted(self._world.nodes.values(), key=lambda node: mix(self._key, node.number))
        return [node.name for node in nodes]

    def choose(self, names: Sequence[NodeId]) -> NodeId:
        """One of these, by the same ranks."""
        return min(names, key=lambda name: mix(self._key, self._world.nodes[name].number))

    def choose_node(self) -> Node | None:
        """A running node; the leader more often than others, because faults of leaders find the most."""
        leader = self._world.leader()
        if leader is not None and self._mostly_leader < 0.4:
            return leader
        running = (node for node in self._world.nodes.values() if node.core is not None)
        return min(running, key=lambda node: mix(self._key, node.number), default=None)

    def __str__(self) -> str:
        told = ", ".join(f"{name} ({was})" for name, was in self.hit)
        return f"{told}: {self.detail}" if told and self.detail else told or self.detail


Fault = Callable[[Injection], bool]
"""Injects one fault; False if there was nothing that it could hit."""
