"""Computes when each fault of a run starts and ends, based only on the scenario, the seed and the duration.

- The same inputs give the same schedule, so a run can be repeated. Selectors such as `leader` are resolved when the fault begins.
- Every step of the scenario runs in full at least once. A run duration that is too short for that is rejected.
- No fault is planned to outlast the fault phase, and the last faults end exactly when that phase ends, so that the load stops while they
  are active. Operations in flight at that time get no response, which produces the histories that are hardest to check.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from random import Random as Dice

from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.kinds import Fault
from quorate.testkit.chaos.scenario import RandomFaults, Scenario, ScenarioStep
from quorate.units import format_duration

FAULTS_MAX = 5_000
"""The maximum number of faults in one run. At one fault per second, this allows a run of more than an hour."""
ROUND_PAUSE_S = 2.0
"""The pause between two repetitions of a scenario's steps."""
SEED_BITS = 32
"""The number of bits in the seed that each fault receives."""


class Unplannable(QuorateError):
    """The scenario cannot be scheduled in the given duration. Nothing was started."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    number: int
    text: str
    fault: Fault
    at_s: float
    """The start time, measured from the start of the fault phase."""
    for_s: float
    seed: int
    drawn: bool = False
    """True if the fault was chosen at random. Such a fault might be impossible to inject at its planned time."""
    repeats: bool = False
    """True if the fault is a repetition of a step."""

    @property
    def until_s(self) -> float:
        return self.at_s + self.for_s

    @property
    def is_needed(self) -> bool:
        """True if the fault must be injected. If False, the fault can be skipped on a slow machine."""
        return not (self.drawn or self.repeats)


def schedule(scenario: Scenario, seed: int, duration_s: float) -> list[PlannedFault]:
    """Returns the planned faults in order of start time. If the duration is too short, raises Unplannable with a message that states the
    minimum duration.
    """
    least_s = max([*ends_s(scenario.schedule), scenario.random.for_s[1] if scenario.random is not None else 0.0])
    if duration_s < least_s:
        least, given = format_duration(least_s * 1_000, "parseable"), format_duration(duration_s * 1_000, "parseable")
        raise Unplannable(f"the duration of {scenario.name} must be at least {least} to run all of its faults, got {given}")
    faults = _plan_steps(scenario.schedule, duration_s)
    if scenario.random is not None:
        faults += _plan_random(scenario.random, Dice(f"{seed}/schedule"), duration_s)
    if len(faults) > FAULTS_MAX:
        given = format_duration(duration_s * 1_000, "parseable")
        raise Unplannable(f"scenario {scenario.name} would inject more than {FAULTS_MAX:,} faults in {given}; use several shorter runs")
    rng = Dice(f"{seed}/faults")
    faults.sort(key=lambda each: each.at_s)
    plan = [replace(each, number=number, seed=rng.getrandbits(SEED_BITS)) for number, each in enumerate(faults, 1)]
    return _align_with_end(plan, duration_s)


def ends_s(steps: Sequence[ScenarioStep]) -> list[float]:
    """Returns the end time of each step's first occurrence. The time is infinite if the step never starts because it follows a step that
    repeats forever.
    """
    found: list[float] = []
    above_s = 0.0
    for step in steps:
        if step.every_s is not None:
            found.append(step.for_s)
            above_s = inf
        else:
            above_s = (step.at_s if step.at_s is not None else above_s + (step.after_s or 0.0)) + step.for_s
            found.append(round(above_s, 3))
    return found


def _align_with_end(plan: list[PlannedFault], duration_s: float) -> list[PlannedFault]:
    """Delays the last fault so that it ends exactly at `duration_s`. Faults that overlap or adjoin the last fault are delayed by the same
    amount.
    """
    first, until_s = 0, 0.0
    for at, planned in enumerate(plan):
        if planned.at_s > until_s:
            first = at
        until_s = max(until_s, planned.until_s)
    later_s = max(0.0, duration_s - until_s)
    return plan[:first] + [replace(planned, at_s=round(planned.at_s + later_s, 3)) for planned in plan[first:]]


def _plan_steps(steps: Sequence[ScenarioStep], duration_s: float) -> list[PlannedFault]:
    """Plans the scenario's steps. A step that has an `every` field repeats at its own interval. The remaining steps repeat as one sequence
    for as long as the whole sequence fits in the remaining time.
    """
    found: list[PlannedFault] = []
    ends = ends_s(steps)
    length_s = max((end_s for step, end_s in zip(steps, ends) if step.every_s is None), default=0.0)
    for step, end_s in zip(steps, ends):
        every_s, whole_s = (length_s + ROUND_PAUSE_S, length_s) if step.every_s is None else (step.every_s, step.for_s)
        # The count is capped to bound memory, but the cap is high enough that the FAULTS_MAX check still fails.
        count = min(int((duration_s - whole_s) / every_s) + 1, FAULTS_MAX + 1)
        found += [
            _planned_fault(end_s - step.for_s + at * every_s, step.for_s, step.text, step.fault, repeats=at > 0) for at in range(count)
        ]
    return found


def _planned_fault(at_s: float, for_s: float, text: str, fault: Fault, *, drawn: bool = False, repeats: bool = False) -> PlannedFault:
    """Creates a planned fault. Its number and seed are assigned later, once all faults are known."""
    return PlannedFault(0, text, fault, round(at_s, 3), round(for_s, 3), 0, drawn, repeats)


def _plan_random(random: RandomFaults, rng: Dice, duration_s: float) -> list[PlannedFault]:
    """Plans the random faults in groups. Up to `random.together` faults overlap, and each group is followed by a fault-free period."""
    found: list[PlannedFault] = []
    now_s = 0.0
    running: list[float] = []
    while len(found) <= FAULTS_MAX:
        for_s = rng.uniform(*random.for_s)
        text, fault = random.faults[rng.randrange(len(random.faults))]
        pause_s = rng.uniform(*random.every_s)
        if now_s + for_s > duration_s:
            return found
        found.append(_planned_fault(now_s, for_s, text, fault, drawn=True))
        running.append(now_s + for_s)
        now_s += pause_s
        still = [end_s for end_s in running if end_s > now_s]
        if len(still) >= random.together or not still:
            # The limit has been reached or no fault is active, so the next fault waits until the cluster has been healthy for a while.
            now_s, still = max(now_s, max(running) + random.stable_s), []
        running = still
    return found
