"""The nemesis (fault injector), which injects sequentially numbered faults at the rates given in `Settings`.

The time of a fault depends only on the seed and the fault's sequence number. The effect of a fault also depends on the state of the
cluster. Omitting a fault changes neither the times nor the random choices of other faults, so the shrinker can omit any fault.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.faults.disk_faults import DiskFaults
from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.link_faults import LinkFaults
from quorate.testkit.engine_simulator.faults.membership_faults import MembershipFaults
from quorate.testkit.engine_simulator.faults.operator import Operator
from quorate.testkit.engine_simulator.faults.process_faults import ProcessFaults
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.world.world import World
from quorate.testkit.fault_names import ENGINE_FAULTS

MANUAL_PROMOTION = "promote-by-hand"
MANUAL_PROMOTION_FIRST_NUMBER = 500_000
"""The fault sequence number of the simulated operator's first manual promotion. It is far higher than the number of ordinary faults in any
practical run, so promotions and faults never share a number.
"""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """The record of one injected fault."""

    number: int
    at_ns: int
    fault: str
    hit: str
    """A description of the affected nodes and links."""


class Nemesis:
    """Injects faults at random times until `stop` is called. Faults whose sequence numbers are in `omitted` are skipped."""

    def __init__(self, world: World, omitted: frozenset[int] = frozenset()) -> None:
        self._world = world
        self._omitted = omitted
        self._times = Random(f"{world.seed}/nemesis")
        self._check_times = Random(f"{world.seed}/operator")
        self._number = 0
        self._repairs = Repairs(world)
        self.injected_faults: list[InjectedFault] = []
        self._changes = MembershipFaults(world, self._repairs)
        faults = {
            **ProcessFaults(world, self._repairs).faults,
            **LinkFaults(world, self._repairs).faults,
            **DiskFaults(world, self._repairs, self._changes).faults,
            **self._changes.faults,
        }
        assert set(faults) == set(ENGINE_FAULTS), set(faults) ^ set(ENGINE_FAULTS)
        self._faults = faults
        self._operator = Operator(world, self._changes) if world.engine.manual_failover else None
        self._check_count = 0

    @property
    def counts(self) -> dict[str, int]:
        """The number of injections of each fault, and the outcomes of membership changes and leadership transfers."""
        counts = dict(self._changes.outcomes)
        for injected in self.injected_faults:
            counts[injected.fault] = counts.get(injected.fault, 0) + 1
        return counts

    def start(self) -> None:
        if self._world.settings.fault_ns and any(self._world.settings.weights):
            self._next()
            if self._operator is not None:
                self._schedule_check()

    def keep_primary(self, names: Sequence[NodeId]) -> bool:
        """Makes the simulated operator ensure that one of the given nodes is the primary, if the engine has manual failover.

        Returns False if none of those nodes can be promoted.
        """
        return self._operator is None or self._operator.keep_primary(names)

    def stop(self) -> None:
        self._repairs.on = False

    def _next(self) -> None:
        delay = self._times.randrange(2 * self._world.settings.fault_ns) + 1
        self._world.schedule.after(delay, self._on_fault_due, self._number)
        self._number += 1

    def _on_fault_due(self, number: int) -> None:
        if not self._repairs.on:
            return
        if number not in self._omitted:
            self._inject(number)
        self._next()

    def _schedule_check(self) -> None:
        """Schedules the simulated operator's next health check.

        Health checks are timed and numbered separately from faults, so they do not affect the runs of engines with automatic failover.
        """
        delay = self._check_times.randrange(4 * self._world.settings.repair_ns) + 1
        self._world.schedule.after(delay, self._check, MANUAL_PROMOTION_FIRST_NUMBER + self._check_count)
        self._check_count += 1

    def _check(self, number: int) -> None:
        assert self._operator is not None, self
        if not self._repairs.on:
            return
        if number not in self._omitted:
            self._apply(Injection(self._world, number), MANUAL_PROMOTION, self._operator.promote)
        self._schedule_check()

    def _inject(self, number: int) -> None:
        injection = Injection(self._world, number)
        fault = injection.rng.choices(ENGINE_FAULTS, self._world.settings.weights)[0]
        self._apply(injection, fault, self._faults[fault])

    def _apply(self, injection: Injection, fault: str, act: Fault) -> None:
        world = self._world
        phase = world.phase()
        is_asleep = any(node.sleep and node.sleep.is_asleep and node.leads for node in world.nodes.values())
        if not act(injection):
            return
        if is_asleep:
            world.coverage.reach(f"asleep: {fault}")
        for _, role in injection.hit:
            world.coverage.hit(fault, role, phase)
        self.injected_faults.append(InjectedFault(injection.number, world.schedule.now, fault, str(injection)))
        world.trace.record("--", f"{injection.number} {fault} {injection}".rstrip())
