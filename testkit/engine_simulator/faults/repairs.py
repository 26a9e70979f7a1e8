"""Delayed repairs of injected faults: restarting crashed nodes and healing cut links.

Nothing is repaired once `Repairs.on` is False.
"""

from quorate.testkit.engine_simulator.faults.injection import Injection
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.world.crash_point import CrashPoint
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.world import World


class Repairs:
    def __init__(self, world: World) -> None:
        self._world = world
        self.on = True

    def restart_later(self, injection: Injection, node: Node) -> None:
        """Schedules a restart within twice the mean repair time. The restart has no effect if the node is already running."""
        self._world.schedule.after(injection.rng.randrange(2 * self._world.settings.repair_ns) + 1, self.restart, node)

    def restart(self, node: Node, crash_point: CrashPoint | None = None) -> None:
        if node.core is None and self.on and self._world.start(node, crash_point):
            self._world.run_clock(node)

    def replace_process(self, injection: Injection, node: Node, incarnation: int) -> None:
        """Kills the node and restarts it later, unless the node has already restarted since the given `incarnation`."""
        if node.incarnation == incarnation:
            self._world.crash(node)
            self.restart_later(injection, node)

    def heal_later(self, injection: Injection, pairs: list[Pair]) -> None:
        self._world.schedule.after(injection.rng.randrange(2 * self._world.settings.heal_ns) + 1, self.heal, pairs)

    def heal(self, pairs: list[Pair]) -> None:
        if self.on:
            self._world.network.heal(pairs)

    def cut(self, pairs: list[Pair]) -> None:
        """Cuts links as one step of a multi-step fault."""
        if self.on:
            self._world.network.cut(pairs)
