"""One row of an ablation table: the removed safeguard, the source that requires it, and a seed that detects its removal.

An ablation runs in the standard simulation for its seed, with the standard faults, clients and rates.
"""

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
"""The number of seeds to try before an ablation counts as undetected."""

STEPS = EVENTS
"""The number of events in the safety phase. It equals the simulator's default, so that an ablation's seed gives a comparable run with the
safeguard in place.
"""

SAFETY = "safety"
LIVENESS = "liveness"

# Groups of invariants that the ablations of several engines are expected to violate.
STALE = (FRESH_READ, FRESH_LEASE_READ)
STALE_LEASE = (ONE_LEASE, FRESH_LEASE_READ)
LIVENESS_INVARIANTS = (PROGRESS, STABILITY, CONVERGENCE)


@dataclass(frozen=True, slots=True)
class AblationRow:
    """An engine, driver, disk or session layer with one safeguard removed."""

    name: str
    safeguard: str
    """A description of the removed safeguard."""
    source: str
    """The source that requires the safeguard: a section of a paper, a design document, or a rule of the engine interface."""
    invariants: tuple[str, ...]
    """The invariants that may be reported for this ablation. One bug usually violates several invariants, and any of them may be detected
    first.
    """
    seed: int | None
    """A seed that detects the ablation, or None if no such seed is known.

    If there is no seed, a test with a hand-written event order demonstrates the bug
    (tests/deterministic/protocols/test_ablations_on_schedules.py).
    """
    engine: Engine
    kind: str = SAFETY
    """`SAFETY` or `LIVENESS`. A liveness safeguard is needed only for progress, so only a time limit can detect its absence."""
    node_class: type[Node] = Node
    disk_class: type[SimulatedDisk] = SimulatedDisk
    sessions: Callable[[StateMachine], StateMachine] = Sessions
    rare: str = ""
    """The reason why no seed detects the ablation. It is given only if there is no such seed."""

    def run(self, seed: int, steps: int = STEPS) -> Result:
        """Runs the standard simulation for `seed` without the safeguard."""
        campaign = Campaign(self.engine, seed, node_class=self.node_class, disk_class=self.disk_class, sessions=self.sessions)
        return campaign.run(steps, liveness=self.kind == LIVENESS)


def with_rules(engine: Engine, core: type, rules: object) -> Engine:
    """Returns a copy of `engine` that uses `rules`. `core` is the engine's core class, whose constructor must match `CoreFactory`."""
    return replace(engine, factory=cast(CoreFactory, type("Broken", (core,), {"rules": rules})))


def make_row(
    engine: Engine, core: type, broken: type, seed: int | None, source: str, safeguard: str, *invariants: str, kind: str = SAFETY
) -> AblationRow:
    """Returns an ablation that uses a deliberately faulty class (`broken`).

    Depending on its base class, the faulty class replaces the driver, the disk, the session layer or the `Rules` of the engine's core.
    """
    row = AblationRow(broken.__name__, safeguard, source, invariants, seed, engine, kind)
    if issubclass(broken, Node):
        return replace(row, node_class=broken)
    if issubclass(broken, SimulatedDisk):
        return replace(row, disk_class=broken)
    if issubclass(broken, Sessions):
        return replace(row, sessions=broken)
    return replace(row, engine=with_rules(engine, core, broken()))
