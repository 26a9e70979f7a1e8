"""When each fault of a run begins and ends: a function of the scenario, the seed and the duration only.

The rules:
- The same three give the same schedule, so that a run can be repeated; selectors such as `leader` are resolved when the fault begins.
- Every step runs for its full time at least once. A duration that is too short for that is refused.
- Nothing is planned to end after the duration, and the last faults end with it, so that the load stops while they act. Operations of that
  moment stay without an answer, which gives the histories that are hardest to explain.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from random import Random as Dice

from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.kinds import Fault
from quorate.testkit.chaos.scenario import Random, Scenario, Step
from quorate.units import format_duration

FAULTS_MAX = 5_000
"""Of one run: hours of a fault a second."""
REST_S = 2.0
"""Between two rounds of a schedule."""
SEED_BITS = 32
"""Of a fault's own seed."""


class Unplannable(QuorateError):
    """The duration is too short for the scenario; nothing was started."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One planned fault."""

    number: int
    text: str
    fault: Fault
    at_s: float
    """Since the faults' beginning."""
    for_s: float
    seed: int
    drawn: bool = False
    """Chosen by the seed, not by the scenario: it may be impossible at its time."""
    repeats: bool = False
    """A repetition of a step."""

    @property
    def until_s(self) -> float:
        return self.at_s + self.for_s

    @property
    def is_needed(self) -> bool:
        """Other faults may be skipped on a slow machine."""
        return not (self.drawn or self.repeats)


def schedule(scenario: Scenario, seed: int, duration_s: float) -> list[PlannedFault]:
    """In the order of their beginnings. Unplannable says which duration would do."""
    least_s = max([*ends_s(scenario.schedule), scenario.random.for_s[1] if scenario.random is not None else 0.0])
    if duration_s < least_s:
        least, given = format_duration(least_s * 1_000, "parseable"), format_duration(duration_s * 1_000, "parseable")
        raise Unplannable(f"{scenario.name} takes {least} for each of its faults to have its time; {given} would leave some out")
    strikes = _told(scenario.schedule, duration_s)
    if scenario.random is not None:
        strikes += _drawn(scenario.random, Dice(f"{seed}/schedule"), duration_s)
    if len(strikes) > FAULTS_MAX:
        given = format_duration(duration_s * 1_000, "parseable")
        raise Unplannable(f"{scenario.name} has more than {FAULTS_MAX:,} faults in {given}; do several shorter runs")
    dice = Dice(f"{seed}/faults")
    strikes.sort(key=lambda each: each.at_s)
    plan = [replace(each, number=number, seed=dice.getrandbits(SEED_BITS)) for number, each in enumerate(strikes, 1)]
    return _to_the_end(plan, duration_s)


def ends_s(steps: Sequence[Step]) -> list[float]:
    """When each step has run once; infinity if it follows a step that repeats to the end."""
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


def _to_the_end(plan: list[PlannedFault], duration_s: float) -> list[PlannedFault]:
    """Delay the last fault so that it ends with the plan, together with all faults that overlap or adjoin it, so that their relative times
    stay the same."""
    first, until_s = 0, 0.0
    for at, planned in enumerate(plan):
        if planned.at_s > until_s:
            first = at
        until_s = max(until_s, planned.until_s)
    later_s = max(0.0, duration_s - until_s)
    return plan[:first] + [replace(planned, at_s=round(planned.at_s + later_s, 3)) for planned in plan[first:]]


def _told(steps: Sequence[Step], duration_s: float) -> list[PlannedFault]:
    """The scenario's steps: those with `every` repeat by themselves; the others repeat in rounds while a whole round fits."""
    found: list[PlannedFault] = []
    ends = ends_s(steps)
    length_s = max((end_s for step, end_s in zip(steps, ends) if step.every_s is None), default=0.0)
    for step, end_s in zip(steps, ends):
        every_s, whole_s = (length_s + REST_S, length_s) if step.every_s is None else (step.every_s, step.for_s)
        # Limited, but enough that the check for FAULTS_MAX fails.
        count = min(int((duration_s - whole_s) / every_s) + 1, FAULTS_MAX + 1)
        found += [_strike(end_s - step.for_s + at * every_s, step.for_s, step.text, step.fault, repeats=at > 0) for at in range(count)]
    return found


def _strike(at_s: float, for_s: float, text: str, fault: Fault, *, drawn: bool = False, repeats: bool = False) -> PlannedFault:
    """Its number and its seed are set when all are known."""
    return PlannedFault(0, text, fault, round(at_s, 3), round(for_s, 3), 0, drawn, repeats)


def _drawn(random: Random, dice: Dice, duration_s: float) -> list[PlannedFault]:
    """One after another; up to `together` at once, and then a pause without faults."""
    found: list[PlannedFault] = []
    now_s = 0.0
    running: list[float] = []
    while len(found) <= FAULTS_MAX:
        for_s = dice.uniform(*random.for_s)
        text, fault = random.faults[dice.randrange(len(random.faults))]
        pause_s = dice.uniform(*random.every_s)
        if now_s + for_s > duration_s:
            return found
        found.append(_strike(now_s, for_s, text, fault, drawn=True))
        running.append(now_s + for_s)
        now_s += pause_s
        still = [end_s for end_s in running if end_s > now_s]
        if len(still) >= random.together or not still:
            # The limit is reached, or no fault is active: the next one waits until the cluster was healthy for a while.
            now_s, still = max(now_s, max(running) + random.stable_s), []
        running = still
    return found
