"""Defines a chaos scenario: the cluster, its load, the fault schedule, and the expected result.

Each run can choose its own engine, seed and duration, and the scenario defines everything else. A scenario is fully validated before
anything starts.
"""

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
"""The default recovery deadline, in election timeouts.

It allows time for one or two split votes, for a client to find the leader, and for delays on a busy machine. See
docs/reference/benchmarks.md for figures.
"""
CONVERGE_S = 30.0
"""The time allowed for a node that was down for the whole run to start, fetch a snapshot and catch up."""


@dataclass(frozen=True, slots=True)
class Load:
    """The parameters of a closed-loop load. Each client waits for a response before it sends the next request, and never exceeds its share
    of the total request rate.
    """

    clients: int = 24
    rate: int = 900
    """The total number of operations per second across all clients."""
    keys: int = 8
    """The number of shared keys, which every client writes. Each client also has a private counter key that no other client writes."""
    hot: float = 0.3
    """The fraction of operations that target the single hot key."""
    reads: float = 0.5
    swaps: float = 0.15
    lease_reads: float = 0.1
    """The fraction of reads that are served under the leader's lease. The remaining reads are linearizable, and each client sends them to
    its assigned node.
    """
    value_bytes: int = 16
    timeout_s: float = 2.0
    exactly_once: bool = True
    """If False, clients use no sessions. When the outcome of a write is unknown, they send the write again as a new command. Use False only
    for control runs, which are expected to fail.
    """
    stale_reads: bool = False
    """If True, each client reads the local state of its assigned node, which may be out of date. Use True only for control runs."""
    large_value_bytes: int = 0
    """If this is not 0, the default workload has a further client, which writes a value of this size every few seconds."""


@dataclass(frozen=True, slots=True)
class ScenarioStep:
    """One entry of the schedule. Exactly one of `at_s`, `after_s` and `every_s` is set."""

    fault: Fault
    text: str
    for_s: float = FOR_S_DEFAULT
    at_s: float | None = None
    """The start time, measured from the start of the fault phase."""
    after_s: float | None = None
    """The start time, measured from the end of the previous step."""
    every_s: float | None = None
    """The interval at which the step repeats, starting at the beginning of the fault phase."""


@dataclass(frozen=True, slots=True)
class RandomFaults:
    """The settings for a scenario's random faults: which faults can be chosen, and how they are timed."""

    faults: tuple[tuple[str, Fault], ...]
    every_s: tuple[float, float] = BETWEEN_S_DEFAULT
    """The minimum and maximum time between the starts of two consecutive faults."""
    for_s: tuple[float, float] = BETWEEN_S_DEFAULT
    stable_s: float = STABLE_S_DEFAULT
    """The length of the fault-free period that follows each group of overlapping faults. It gives the cluster time to show that it has
    recovered.
    """
    together: int = TOGETHER_DEFAULT
    """The maximum number of concurrent faults."""


@dataclass(frozen=True, slots=True)
class Expectations:
    recover_within: float = RECOVERY_TIMEOUTS
    """The recovery deadline, in election timeouts. Once a majority is healthy and connected, the cluster must acknowledge writes again
    within this time.
    """
    converge_within_s: float = CONVERGE_S
    snapshots: bool = False
    """If True, nodes that were down or partitioned must catch up from a snapshot. If any such node does not, the run is INCONCLUSIVE."""
    control: bool = False
    """If True, the scenario is a negative control. Its run must end as VIOLATED, which shows that the checkers detect violations."""
    stable_leader: bool = False
    """If True, an election during the faults is a violation."""
    writes_succeed: bool = False
    """If True, a write of the default workload that fails or times out is a violation."""


@dataclass(frozen=True, slots=True)
class Scenario:
    name: str
    doc: str
    nodes: int = NODES_DEFAULT
    settings: Settings = field(default_factory=dict)
    engine: str = ""
    """The only engine that the scenario supports, or an empty string if it supports all engines."""
    duration_s: float = DURATION_S_DEFAULT
    load: Load = Load()
    schedule: tuple[ScenarioStep, ...] = ()
    random: RandomFaults | None = None
    expect: Expectations = Expectations()

    @property
    def faults(self) -> tuple[Fault, ...]:
        """Every fault that a run of the scenario might inject."""
        drawn = [] if self.random is None else [fault for _, fault in self.random.faults]
        return (*(step.fault for step in self.schedule), *drawn)

    @property
    def breaks_client_links(self) -> bool:
        return any(CLIENT in nodes_in(fault) for fault in self.faults)
