"""The random choices of one fault injection, and the nodes that it affects.

Every choice depends only on the seed, the fault's sequence number and the available nodes. A choice never depends on other faults.
"""

from collections.abc import Callable, Sequence
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.policy import mix
from quorate.testkit.engine_simulator.world.world import World


class Injection:
    """The random choices of one fault injection, and the nodes that it affects.

    Each node has its own random rank, so adding or removing other nodes does not change the choice among the remaining ones.
    """

    def __init__(self, world: World, number: int) -> None:
        self.number = number
        self.rng = Random(f"{world.seed}/strike/{number}")
        self._world = world
        self._key = self.rng.getrandbits(64)
        self._mostly_leader = self.rng.random()
        self.hit: list[tuple[str, str]] = []
        """The (name, role) of each affected node at the time of the fault. Coverage statistics and the report use this list."""
        self.detail = ""
        """Additional details about the fault, such as the links that it cut."""

    def add_hits(self, *nodes: Node) -> None:
        """Records the affected nodes and their current roles. Call this before the fault changes the nodes."""
        self.hit += [(node.name, self._world.role(node)) for node in nodes]

    def add_hits_by_name(self, names: Sequence[NodeId]) -> None:
        self.add_hits(*(self._world.nodes[name] for name in names))

    def shuffled(self) -> list[NodeId]:
        """Returns all node names in this injection's random order."""
        nodes = sorted(self._world.nodes.values(), key=lambda node: mix(self._key, node.number))
        return [node.name for node in nodes]

    def choose(self, names: Sequence[NodeId]) -> NodeId:
        """Returns whichever of the given names comes first in this injection's random order of nodes."""
        return min(names, key=lambda name: mix(self._key, self._world.nodes[name].number))

    def choose_node(self) -> Node | None:
        """Chooses a running node, with a bias towards the leader, because leader faults find the most bugs."""
        leader = self._world.leader()
        if leader is not None and self._mostly_leader < 0.4:
            return leader
        running = (node for node in self._world.nodes.values() if node.core is not None)
        return min(running, key=lambda node: mix(self._key, node.number), default=None)

    def __str__(self) -> str:
        targets = ", ".join(f"{name} ({role})" for name, role in self.hit)
        return f"{targets}: {self.detail}" if targets and self.detail else targets or self.detail


Fault = Callable[[Injection], bool]
"""A function that injects one fault. It returns False if there was no suitable target."""
