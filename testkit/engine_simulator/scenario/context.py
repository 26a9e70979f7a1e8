"""The state on which scenario commands operate: a simulated cluster that advances only on command, and the output so far."""

from collections.abc import Mapping
from dataclasses import replace

from quorate.protocols.core import Message, NodeId, Transfer
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.swarm import QUIET, Settings
from quorate.testkit.engine_simulator.world.machine import Image
from quorate.testkit.engine_simulator.world.network import Network
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.world import World

OptionValues = Mapping[str, int]
"""An engine's options, by name."""


class CommandError(ValueError):
    """A command is invalid or cannot be executed. The interpreter adds the command's usage, the file name and the line number to the
    message.
    """

    usage = ""


class ManualNetwork(Network):
    """A network that holds messages until a command delivers or drops them."""

    waiting: list[tuple[NodeId, NodeId, Message]]

    def send(self, source: NodeId, destination: NodeId, message: Message) -> bool:
        if not self.is_cut(source, destination):
            self.waiting.append((source, destination, message))
        return True


class ScenarioWorld(World):
    """A simulated cluster in which nothing happens until a scenario command causes it."""

    def __init__(
        self, engine: Engine, nodes: int, option_values: OptionValues, own: Mapping[NodeId, OptionValues], node_class: type[Node]
    ) -> None:
        self._option_values = option_values
        self._own = own
        self.transfers: list[tuple[Node, Transfer, Image]] = []
        self.sync_ns: dict[NodeId, int] = {}
        """The duration of a sync on each disk that has been slowed down."""
        settings = Settings(nodes=nodes, rule=QUIET, hint_ppm=0, compact_every=0, fsync_ns=1)
        # Commands can move clocks far beyond the drift bound, so the lease invariant is disabled. Only an actual stale read is a violation.
        configured = replace(engine, lease=None, options=lambda settings: engine.configure(**option_values))
        super().__init__(configured, settings, seed=1, node_class=node_class, trace=True, timed=False)

    def make_network(self) -> Network:
        self.mailbox = ManualNetwork(self.seed, self.schedule, self.deliver, self.settings.rule)
        self.mailbox.waiting = []
        return self.mailbox

    def options_of(self, name: NodeId) -> object:
        return self.engine.configure(**{**self._option_values, **self._own.get(name, {})})

    def _fsync_ns(self, name: NodeId) -> int:
        return self.sync_ns.get(name) or super()._fsync_ns(name)

    def transfer(self, source: Node, transfer: Transfer, image: Image) -> None:
        self.transfers.append((source, transfer, image))


class ScenarioContext:
    """The context of a running scenario. It holds the helpers that all commands share and, after the `cluster` command has run, the
    simulated cluster.
    """

    def __init__(self, engine: Engine, node_class: type[Node]) -> None:
        self.engine = engine
        self._node_class = node_class
        self._world: ScenarioWorld | None = None

    @property
    def world(self) -> ScenarioWorld:
        if self._world is None:
            raise CommandError("a scenario must begin with the `cluster` command")
        return self._world

    @property
    def nodes(self) -> dict[NodeId, Node]:
        return {} if self._world is None else self._world.nodes

    def start_cluster(self, nodes: int, option_values: OptionValues, own: Mapping[NodeId, OptionValues]) -> None:
        """Replaces the simulated cluster with a new one that has `nodes` nodes, and starts all of them."""
        self._world = world = ScenarioWorld(self.engine, nodes, option_values, own, self._node_class)
        world.trace.on = False
        for node in world.nodes.values():
            world.start(node)
        world.trace.on = True

    def record(self, who: str, what: str) -> None:
        self.world.trace.record(who, what)

    def run_due_events(self) -> None:
        """Completes the disk syncs that are due and runs a full invariant check. No other kind of event can be due in a scenario."""
        world = self.world
        world.schedule.run_until(world.schedule.now + 1)
        world.checker.full_check()
