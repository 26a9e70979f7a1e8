"""A simulated operator for engines with manual failover.

The operator promotes a replica when the primary is unreachable, and sometimes promotes one by mistake. Only an operator can promote a new
primary, so without an operator, a cluster that has lost its primary commits nothing.
"""

from collections.abc import Sequence

from quorate.protocols.core import ForcePrimary, NodeId
from quorate.testkit.engine_simulator.faults.injection import Injection
from quorate.testkit.engine_simulator.faults.membership_faults import MembershipFaults
from quorate.testkit.engine_simulator.workload import Operation
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.world import World

MISTAKEN_PROMOTION_PROBABILITY = 0.1
"""The probability that the operator promotes a replica even though the primary is running and reachable."""
BEST_REPLICA_PROBABILITY = 0.5
"""The probability that the operator chooses the replica with the longest log."""


class Operator:
    """A simulated operator. It sends each command directly to the target node, without forwarding."""

    def __init__(self, world: World, changes: MembershipFaults) -> None:
        self._world = world
        self._changes = changes
        self._kept: list[NodeId] = []
        self._keeping = False

    def promote(self, injection: Injection) -> bool:
        """Promotes a replica that cannot reach the primary. Occasionally it promotes an arbitrary replica instead. Returns False if no
        promotion was requested.
        """
        world = self._world
        primary = world.leader()
        replicas = [node for node in world.nodes.values() if node.core is not None and not node.paused and not node.leads]
        if injection.rng.random() >= MISTAKEN_PROMOTION_PROBABILITY:
            replicas = [node for node in replicas if primary is None or self._is_unreachable(primary, node)]
        careful = injection.rng.random() < BEST_REPLICA_PROBABILITY
        if not replicas:
            return False
        chosen = self._best(replicas) if careful else world.nodes[injection.choose([node.name for node in replicas])]
        injection.add_hits(chosen)
        return self._request(chosen)

    def _is_unreachable(self, primary: Node, replica: Node) -> bool:
        network = self._world.network
        return primary.paused or network.is_cut(primary.name, replica.name) or network.is_cut(replica.name, primary.name)

    def _best(self, replicas: Sequence[Node]) -> Node:
        """Returns the replica with the newest generation. Ties are broken by the longest log, and then by the highest numeric ID."""
        return max(replicas, key=lambda node: (node.term, node.written.last, node.number))

    def _request(self, node: Node) -> bool:
        return self._world.request(node.name, Operation("change", self._changes.settled, change=ForcePrimary(node.name)))

    # --- liveness phase ---

    def keep_primary(self, names: Sequence[NodeId]) -> bool:
        """Periodically checks that one of `names` is the primary. If none is, promotes the most up-to-date of those nodes.

        Returns False if none of those nodes can be promoted.
        """
        self._kept = list(names)
        if not self._keeping:
            self._keeping = True
            self._check()
        return bool(self._eligible())

    def _voters(self) -> list[Node]:
        nodes = [self._world.nodes[name] for name in self._kept]
        return [node for node in nodes if node.core is not None and node.votes_in(node.core.configuration)]

    def _eligible(self) -> list[Node]:
        """Returns the voters that can be promoted.

        A replica is excluded, whatever its generation, if it has discarded its log to follow a new primary and has not yet received any
        entries.
        """
        return [node for node in self._voters() if node.written.last > 0 or not node.term]

    def _check(self) -> None:
        world = self._world
        able = self._eligible()
        if able and not any(node.leads for node in self._voters()):
            self._request(self._best(able))
        world.schedule.after(world.engine.election_ticks * world.settings.tick_ns, self._check)
