"""What a simulated node needs of the world it lives in."""

from random import Random
from typing import TYPE_CHECKING, Protocol

from quorate.protocols.core import NodeId, Transfer
from quorate.testkit.engine_simulator.coverage import Coverage
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.trace import Trace
from quorate.testkit.engine_simulator.world.machine import Image, MakeMachine
from quorate.testkit.engine_simulator.world.schedule import Schedule

if TYPE_CHECKING:
    from quorate.testkit.engine_simulator.world.node import Node


class Host(Protocol):
    """A world, or a scenario in which nothing happens without a command."""

    schedule: Schedule
    settings: Settings
    engine: Engine
    checker: InvariantChecker
    trace: Trace
    coverage: Coverage
    rng: Random
    machine: MakeMachine
    """Makes an empty replicated state."""

    def options_of(self, name: NodeId) -> object: ...

    def crash(self, node: "Node") -> None: ...

    def transfer(self, source: "Node", transfer: Transfer, image: Image) -> None: ...
