"""Executes the fault schedule of a chaos run. Each fault starts and ends at its planned time and is recorded as an interval on the run's
timeline (a `FaultBand`).

- A node fault lasts until the node is ready again, because a node that is still starting is not healthy.
- Faults that are consecutive in the plan never overlap. On a slow machine, the later fault waits for the earlier one to end.
- A fault that lasts until the end of the plan is not ended here. The load stops first, and the final healing ends the fault.
- These final faults and the first occurrence of each scenario step are never skipped. If they are delayed, the plan ends late. Random
  faults and repetitions of steps are skipped and reported once the planned duration has elapsed.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import Fault, blocks_links
from quorate.testkit.chaos.record import FaultBand
from quorate.testkit.chaos.schedule import PlannedFault

TTL_MARGIN_S = 60.0
"""The margin added to each fault's planned duration to get its TTL. If the process that runs the plan dies, the proxy and the nodes end the
remaining faults when their TTLs expire.
"""
END_TIMEOUT_S = 30.0
"""How long to retry ending a fault. A lost disk can be replaced only while the other nodes form a quorum, and another fault can temporarily
break that quorum.
"""
RETRY_S = 0.5
READY_TIMEOUT_S = 20.0
"""How long to wait for a node to start on a busy machine and read its log. The wait needs a limit because the node cannot become ready at
all while another fault leaves the cluster without a majority.
"""


TOLERANCE_S = 0.002
"""The tolerance for comparing times, because plans are rounded to milliseconds."""


class PlanInjector(Protocol):
    """The part of FaultInjector that a plan uses."""

    async def begin(self, fault: Fault, *, ttl_s: float, seed: int) -> Injection: ...

    async def end(self, injection: Injection) -> Injection: ...

    async def take_over(self, injection: Injection) -> None: ...


class PlanMonitor(Protocol):
    """The part of ClusterMonitor that a plan uses."""

    async def wait_ready(self, name: str, within_s: float) -> None: ...


class FaultPlan:
    """Executes a fault plan and records the interval during which each fault was active."""

    def __init__(
        self,
        injector: PlanInjector,
        observer: PlanMonitor,
        names: tuple[str, ...],
        now_ms: Callable[[], float],
        report_progress: Callable[[str], None],
    ) -> None:
        self._injector = injector
        self._names = names
        self._observer = observer
        self._now_ms = now_ms
        self._report_progress = report_progress
        self._begun: dict[int, tuple[PlannedFault, Injection, float]] = {}
        self._bands: dict[int, FaultBand] = {}
        self.injections: dict[str, Injection] = {}
        """The injection of each band, keyed by the band's ID."""
        self.troubles: list[str] = []
        """Sentences that describe the faults that could not be started or ended."""
        self.left_out: list[str] = []
        """One sentence for each optional fault that was skipped, either because time ran out or because the fault could not be injected at
        its planned time.
        """
        self.drawn: set[str] = set()
        """The IDs of the randomly chosen faults."""
        self.severing: set[str] = set()
        """The IDs of the faults that blocked their links completely."""
        self.idle: set[str] = set()
        """The IDs of the faults that had no effect. A combination of faults (`Mix`) is included if any of its parts had no effect."""

    async def carry_out(self, plan: Sequence[PlannedFault], duration_s: float) -> None:
        """Executes the plan, starting now and lasting for `duration_s`."""
        until_s = asyncio.get_running_loop().time() + duration_s
        done = {planned.number: asyncio.Event() for planned in plan}
        async with asyncio.TaskGroup() as tasks:
            for planned in plan:
                before = [done[other.number] for other in plan if other.until_s <= planned.at_s]
                tasks.create_task(self._one(planned, until_s - duration_s, until_s, before, done[planned.number]))
            await _until(until_s)

    async def _one(
        self, planned: PlannedFault, began_s: float, until_s: float, before: Sequence[asyncio.Event], done: asyncio.Event
    ) -> None:
        await _until(began_s + planned.at_s)
        for other in before:
            await other.wait()
        is_last = began_s + planned.until_s > until_s - TOLERANCE_S
        has_time = asyncio.get_running_loop().time() < until_s
        if not (planned.is_needed or is_last or has_time):
            self.left_out.append(f"`{planned.text}` was planned for {planned.at_s:g} s, but earlier faults used up the remaining time.")
        elif await self._begin(planned):
            await asyncio.sleep(planned.for_s)
            if not is_last:
                await self._end(planned.number)
        done.set()

    async def _begin(self, planned: PlannedFault) -> bool:
        start_ms = self._now_ms()
        try:
            injection = await self._injector.begin(planned.fault, ttl_s=planned.for_s + TTL_MARGIN_S, seed=planned.seed)
        except QuorateError as error:
            self._report_progress(f"{planned.text}: {error.message}")
            if not error.definite:
                self._note_attempt(planned, start_ms)
            (self.left_out if planned.drawn else self.troubles).append(f"`{planned.text}` could not be injected: {error.message}.")
            return False
        self._begun[planned.number] = planned, injection, start_ms
        self._report_progress(f"{injection.text}, for {planned.for_s:g} s")
        return True

    def _note_attempt(self, planned: PlannedFault, start_ms: float) -> None:
        """Records a failed injection. The partly injected fault might have affected any node, so no node counts as healthy during the
        attempt.
        """
        if planned.drawn:
            self.drawn.add(str(planned.number))
            self.idle.add(str(planned.number))  # An attempt is no evidence of an effect.
        text = f"{planned.text} (failed partway)"
        self._bands[planned.number] = FaultBand(
            str(planned.number), planned.fault.verb, text, self._names, (), start_ms, self._now_ms(), {"attempts": 1}
        )

    async def _end(self, number: int) -> None:
        planned, injection, _ = self._begun[number]
        loop = asyncio.get_running_loop()
        until_s = loop.time() + END_TIMEOUT_S
        while True:
            try:
                await self._injector.end(injection)
                break
            except QuorateError as error:
                if loop.time() >= until_s:
                    self.troubles.append(f"`{planned.text}` could not be ended: {error.message}.")
                    return
            await asyncio.sleep(RETRY_S)
            await self._injector.take_over(injection)
        for name in injection.nodes:
            await self._observer.wait_ready(name, READY_TIMEOUT_S)
        self._close(number)

    def _close(self, number: int) -> None:
        planned, injection, start_ms = self._begun.pop(number)
        self.injections[str(number)] = injection
        if planned.drawn:
            self.drawn.add(str(number))
        if injection.links and blocks_links(planned.fault):
            self.severing.add(str(number))
        if injection.had_no_effect:
            self.idle.add(str(number))
        nodes = () if injection.links else injection.nodes
        touched = dict(injection.touched)
        self._bands[number] = FaultBand(
            str(number), planned.fault.verb, injection.text, nodes, injection.links, start_ms, self._now_ms(), touched
        )

    def close(self) -> None:
        """Records the end time of every fault that is still marked as active. It is called after the cluster has been healed."""
        for number in list(self._begun):
            self._close(number)

    @property
    def bands(self) -> tuple[FaultBand, ...]:
        """The interval in which each fault could affect the cluster, in plan order. `recording.as_observed` narrows it."""
        return tuple(self._bands[number] for number in sorted(self._bands))


async def _until(at_s: float) -> None:
    await asyncio.sleep(at_s - asyncio.get_running_loop().time())
