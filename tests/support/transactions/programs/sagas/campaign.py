"""Executes and judges scenarios, sweeps faults over all points of a scenario, and reduces the scenarios that violate the model.

By default, six concurrent runs meet several random faults on three nodes that take snapshots. Afterwards, the replicas must agree, and no
task or connection may remain.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tests.support.transactions.programs.history import Violation
from tests.support.transactions.programs.sagas.generator import generate
from tests.support.transactions.programs.sagas.history import History
from tests.support.transactions.programs.sagas.model import judge
from tests.support.transactions.programs.sagas.syntax import Fault, FaultKind, Scenario
from tests.support.transactions.programs.sagas.world import execute

SWEPT = (FaultKind.KILL, FaultKind.PAUSE, FaultKind.SHUT_DOWN, FaultKind.KILL_LEADER)


class Verdict(NamedTuple):
    scenario: Scenario
    history: History
    violations: list[Violation]

    def describe(self, *, with_journal: bool = True) -> str:
        lines, points = self.scenario.lines(), self.history.points
        lines += [
            f"point {each.point_index} is {points[each.point_index]}" for each in self.scenario.faults if each.point_index < len(points)
        ]
        if with_journal:
            lines += sorted(map(str, self.history.events + self.history.disturbances), key=lambda line: float(line.split()[0]))
        return "\n".join([*lines, *(f"# {each.group} ({each.detail})" for each in self.violations)])


def run(scenario: Scenario) -> Verdict:
    history = execute(scenario)
    return Verdict(scenario, history, judge(scenario, history))


def first_saga(seed: int) -> Scenario:
    """Returns the scenario in which a seed's first saga runs alone and without faults."""
    scenario = generate(seed)
    return Scenario(seed, scenario.engine, scenario.programs[:1])


def sweep(scenario: Scenario, kinds: Iterable[FaultKind] = SWEPT) -> Iterator[Verdict]:
    """Executes a scenario as it is, and then once for each kind of fault at each of its points."""
    yield (plain := run(scenario))
    for kind in kinds:
        for index in range(len(plain.history.points)):
            verdict = run(scenario._replace(faults=(*scenario.faults, Fault(kind, index))))
            assert plain.history.points[: index + 1] == verdict.history.points[: index + 1], "the simulation is not deterministic"
            yield verdict


def shrunk(verdict: Verdict, group: str) -> Verdict:
    """Removes the faults and sagas that a violation does not need. Removing one renumbers the points, so the result is not minimal."""
    for field in ("faults", "programs"):
        for item in reversed(getattr(verdict.scenario, field)):
            smaller = run(
                verdict.scenario._replace(**{field: tuple(each for each in getattr(verdict.scenario, field) if each is not item)})
            )
            if any(each.group == group for each in smaller.violations):
                verdict = smaller
    return verdict


def require_no_violation(verdicts: Iterable[Verdict]) -> None:
    for verdict in verdicts:
        assert not verdict.violations, f"a scenario violates the model:\n{verdict.describe()}"
