"""Lets the core of a simulated node sleep, as the real driver does (protocols/shared/sleeping.py)."""

from collections.abc import Callable, Iterable
from typing import Any

from quorate.protocols.core import NodeId, Transport
from quorate.protocols.shared.leader_based import LeaderBasedCore
from quorate.protocols.shared.sleeping import Sleeper, SleepReports
from quorate.testkit.engine_simulator.coverage import Coverage


class SimulatedSleep:
    """The sleep of one incarnation of a node."""

    def __init__(self, core: LeaderBasedCore[Any], transport: Transport, coverage: Coverage, is_settled: Callable[[], bool]) -> None:
        self._state = core.reads.state
        self._coverage = coverage
        self._is_settled = is_settled
        self._running_ticks = 0
        self.is_asleep = False
        self.reports = SleepReports(self._state.options.election_ticks, lambda: self._running_ticks, transport.send)
        self.sleeper = Sleeper("default", core, self, self.reports)

    def may_sleep(self) -> bool:
        return self._is_settled()

    def set_asleep(self, is_asleep: bool) -> None:
        self.is_asleep = is_asleep
        self._coverage.reach(f"{'follower' if self._state.serving is None else 'leader'} {'fell asleep' if is_asleep else 'woke'}")

    def on_tick(self, nodes: Iterable[NodeId]) -> None:
        self._running_ticks += 1
        if self._running_ticks % self.reports.interval_ticks == 0:
            self.reports.examine()
            self.reports.report([name for name in nodes if name != self._state.node])
