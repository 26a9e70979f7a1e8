"""One removed safeguard: what is removed, the source that requires it, and the seed whose ordinary world detects it.

A row adds nothing to the world that a seed stands for. Faults, clients and rates are the ordinary ones."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import cast

from quorate.protocols.core import CoreFactory, StateMachine
from quorate.protocols.shared.sessions import Sessions
from quorate.testkit.engine_simulator.campaign import CONVERGENCE, EVENTS, PROGRESS, STABILITY, Campaign, Result
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.invariants.consensus import FRESH_LEASE_READ, FRESH_READ, ONE_LEASE
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.node import Node

SEEDS_MAX = 2_000
"""A removed safeguard that this many ordinary seeds do not detect counts as not found."""

STEPS = EVENTS
"""Events of the safety phase: as many as usual, so that any row's world can also be run with the safeguard."""

SAFETY = "safety"
LIVENESS = "liveness"

# Groups of invariants that the tables of several engines expect to break.
STALE = (FRESH_READ, FRESH_LEASE_READ)
STALE_LEASE = (ONE_LEASE, FRESH_LEASE_READ)
STANDSTILL = (PROGRESS, STABILITY, CONVERGENCE)


@dataclass(frozen=True, slots=True)
class Row:
    """An engine, driver, disk or session layer without one safeguard."""

    name: str
    safeguard: str
    """What is taken out, in words."""
    source: str
    """Where it is asked for: a section of the paper, or a rule of docs/internals/writing-an-engine.md."""
    invariants: tuple[str, ...]
    """Any of these may be seen first: once one is broken, others break too."""
    seed: int | None
    """None: no ordinary seed was found yet; a fixed schedule shows it (tests/deterministic/protocols/test_ablations_on_schedules.py)."""
    engine: Engine
    kind: str = SAFETY
    """SAFETY, or LIVENESS: the cluster needs it for progress, and only a bound in ticks detects its absence."""
    node_class: type[Node] = Node
    disk_class: type[SimulatedDisk] = SimulatedDisk
    sessions: Callable[[StateMachine], StateMachine] = Sessions
    rare: str = ""
    """Why no ordinary seed detects it, if none does."""

    def run(self, seed: int, steps: int = STEPS) -> Result:
        """The ordinary world of this seed, without the safeguard."""
        campaign = Campaign(self.engine, seed, node_class=self.node_class, disk_class=self.disk_class, sessions=self.sessions)
        return campaign.run(steps, liveness=self.kind == LIVENESS)


def without(engine: Engine, core: type, rules: object) -> Engine:
    """The engine as the simulator runs it, but with these rules. `core`: its class, which is made as a CoreFactory is called."""
    return replace(engine, factory=cast(CoreFactory, type("Broken", (core,), {"rules": rules})))


def make_row(
    engine: Engine, core: type, broken: type, seed: int | None, source: str, safeguard: str, *invariants: str, kind: str = SAFETY
) -> Row:
    """Returns the row in which `broken` replaces the driver, the disk, the sessions or the rules of `core`, depending on its base class."""
    row = Row(broken.__name__, safeguard, source, invariants, seed, engine, kind)
    if issubclass(broken, Node):
        return replace(row, node_class=broken)
    if issubclass(broken, SimulatedDisk):
        return replace(row, disk_class=broken)
    if issubclass(broken, Sessions):
        return replace(row, sessions=broken)
    return replace(row, engine=without(engine, core, broken()))
