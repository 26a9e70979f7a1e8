"""A chaos scenario: the cluster, its load, the faults and their times, and the expected result.

A scenario defines everything except the engine, the seed and the duration, which each run may choose; it is checked completely before
anything starts."""

from dataclasses import dataclass, field

from quorate.cluster.local.directory import Settings
from quorate.testkit.chaos.faults.kinds import Fault
from quorate.testkit.chaos.faults.vocabulary import CLIENT, nodes_in

NODES_DEFAULT = 3
DURATION_S_DEFAULT = 20.0
FOR_S_DEFAULT = 3.0
BETWEEN_S_DEFAULT = (1.0, 4.0)
STABLE_S_DEFAULT = 1.0
TOGETHER_DEFAULT = 2
RECOVERY_TIMEOUTS = 10.0
"""Election timeouts: a split vote or two, a client's search for the leader, and a busy machine. See docs/testing/chaos-runs.md for what was
measured.
"""
CONVERGE_S = 30.0
"""For a node that was down for the whole run to start, fetch a snapshot and catch up."""


@dataclass(frozen=True, slots=True)
class Load:
    """Closed loops: a client sends its next request only after an answer, and not faster than its share of `rate`."""

    clients: int = 24
    rate: int = 900
    """Operations a second, of all clients together."""
    keys: int = 8
    """Keys that all clients write; in addition, each client has a counter that only it writes."""
    hot: float = 0.3
    """The share of the operations that use one single key."""
    reads: float = 0.5
    swaps: float = 0.15
    lease_reads: float = 0.1
    """Of the reads; the others are linearizable on a node of the client's own."""
    value_bytes: int = 16
    timeout_s: float = 2.0
    exactly_once: bool = True
    """False: clients without sessions, which repeat an uncertain write as a new command. For controls that must fail."""


@dataclass(frozen=True, slots=True)
class Step:
    """One line of the schedule. Of `at_s`, `after_s` and `every_s` exactly one is given."""

    fault: Fault
    text: str
    for_s: float = FOR_S_DEFAULT
    at_s: float | None = None
    """Since the faults' beginning."""
    after_s: float | None = None
    """Since the end of the step above it."""
    every_s: float | None = None
    """Repeatedly, from that moment on."""


@dataclass(frozen=True, slots=True)
class Random:
    """Faults that the seed chooses."""

    faults: tuple[tuple[str, Fault], ...]
    every_s: tuple[float, float] = BETWEEN_S_DEFAULT
    """Between the beginnings of two faults."""
    for_s: tuple[float, float] = BETWEEN_S_DEFAULT
    stable_s: float = STABLE_S_DEFAULT
    """After overlapping faults have ended, no fault begins for this time, so that the healed cluster can show that it works."""
    together: int = TOGETHER_DEFAULT
    """The maximum number at once."""


@dataclass(frozen=True, slots=True)
class Expectations:
    recover_within: float = RECOVERY_TIMEOUTS
    """While a majority is sound and connected, writes are acknowledged again within so many election timeouts."""
    converge_within_s: float = CONVERGE_S
    snapshots: bool = False
    """Nodes that were down or cut off must have caught up by another's snapshot; otherwise the run is INCONCLUSIVE."""
    control: bool = False
    """The run must end VIOLATED: it shows that the checkers detect violations."""


@dataclass(frozen=True, slots=True)
class Scenario:
    name: str
    doc: str
    nodes: int = NODES_DEFAULT
    settings: Settings = field(default_factory=dict)
    engine: str = ""
    """Empty: any; otherwise the only engine that it is for."""
    duration_s: float = DURATION_S_DEFAULT
    load: Load = Load()
    schedule: tuple[Step, ...] = ()
    random: Random | None = None
    expect: Expectations = Expectations()

    @property
    def breaks_client_links(self) -> bool:
        drawn = [] if self.random is None else [fault for _, fault in self.random.faults]
        return any(CLIENT in nodes_in(fault) for fault in (*(step.fault for step in self.schedule), *drawn))
