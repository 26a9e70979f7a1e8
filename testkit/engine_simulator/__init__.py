"""The seeded simulator that runs any core: simulated time, network, disks and clocks, faults, clients, invariants, scenarios."""

from quorate.testkit.engine_simulator.campaign import Campaign, Result
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.traits import View
from quorate.testkit.engine_simulator.faults.nemesis import Strike
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.swarm import Settings, swarm
from quorate.testkit.engine_simulator.world.world import World

__all__ = ["Campaign", "Engine", "Result", "Settings", "Strike", "View", "Violation", "World", "swarm"]
