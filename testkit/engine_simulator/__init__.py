"""A deterministic simulator for consensus engines, in which a seed determines the entire run.

It provides simulated time, network, disks and clocks, together with fault injection, clients, invariant checks and scripted scenarios.
"""

from quorate.testkit.engine_simulator.campaign import Campaign, Result
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.engines.traits import View
from quorate.testkit.engine_simulator.faults.nemesis import InjectedFault
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.swarm import Settings, swarm
from quorate.testkit.engine_simulator.world.world import World

__all__ = ["Campaign", "Engine", "InjectedFault", "Result", "Settings", "View", "Violation", "World", "swarm"]
