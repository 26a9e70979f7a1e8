"""What the simulator needs of an engine beyond the common interface: how to make its cores, and how to check them."""

from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass, replace

from quorate.protocols.core import CoreFactory
from quorate.testkit.engine_simulator.engines.traits import EngineTraits
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.disk import LogContents


def on_disk(options: object, storage: str) -> object:
    """These options for a node that votes with that disk, where the engine asks for it."""
    if is_dataclass(options) and not isinstance(options, type) and "storage" in {field.name for field in fields(options)}:
        return replace(options, storage=storage)
    return options


@dataclass(frozen=True, slots=True)
class Engine(EngineTraits):
    """One consensus engine as the simulator runs it."""

    name: str
    factory: CoreFactory
    options: Callable[[Settings], object]
    """The engine's options for a world; `settings.variant` chooses among those that it should be tried with."""
    configure: Callable[..., object]
    """Makes options from named values, as scenarios give them: configure(election_ticks=10)."""
    election_ticks: int
    """The longest that a follower waits for a leader, the unit of the liveness bounds."""
    messages: tuple[str, ...] = ()
    """The names of its message types, for faults that choose among them."""
    alpha: Callable[[object], int] | None = None
    """By its options: how many slots after its own a configuration begins to govern. None: at once."""
    known: Callable[[LogContents], int] | None = None
    """Up to where a disk says that all is committed, for engines with an alpha: a configuration can do without the one before when a
    quorum of it has on disk that there is nothing left for that one to decide."""
    manual_failover: bool = False
    """Whether only an operator makes another node primary. The simulator then runs one, and committed entries may be lost."""
    checker: type[InvariantChecker] | None = None
    """Checks that replace those of consensus."""
