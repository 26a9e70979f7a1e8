"""What the simulator needs from an engine beyond the common interface: how to create its cores and how to check them."""

from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass, replace

from quorate.protocols.core import CoreFactory
from quorate.testkit.engine_simulator.engines.traits import EngineTraits
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.disk import LogContents


def on_disk(options: object, storage: str) -> object:
    """Returns `options` with the `storage` field set to the node's disk ID, if the engine's options have such a field."""
    if is_dataclass(options) and not isinstance(options, type) and "storage" in {field.name for field in fields(options)}:
        return replace(options, storage=storage)
    return options


@dataclass(frozen=True, slots=True)
class Engine(EngineTraits):
    """The simulator's adapter for one consensus engine."""

    name: str
    factory: CoreFactory
    options: Callable[[Settings], object]
    """Returns the engine's options for one simulator run. `settings.variant` selects one of the option combinations to be tested."""
    configure: Callable[..., object]
    """Builds options from the keyword arguments in a scenario, for example `configure(election_ticks=10)`."""
    election_ticks: int
    """The maximum time that a follower waits for a leader. Liveness limits are multiples of this value."""
    messages: tuple[str, ...] = ()
    """The names of the engine's message types, for faults that target specific types."""
    alpha: Callable[[object], int] | None = None
    """Returns the number of slots by which a membership change is delayed under the given options. This attribute is None if changes take
    effect immediately.
    """
    known: Callable[[LogContents], int] | None = None
    """Returns the highest index up to which a log on disk records every entry as committed. This attribute is set only for engines that set
    `alpha`.

    A new configuration stops depending on the previous one once a quorum has durably recorded that all slots of the previous configuration
    are decided.
    """
    manual_failover: bool = False
    """True if only an operator can promote a new primary. The simulator then simulates an operator, and committed entries may be lost."""
    checker: type[InvariantChecker] | None = None
    """A checker that replaces the standard consensus checker."""
