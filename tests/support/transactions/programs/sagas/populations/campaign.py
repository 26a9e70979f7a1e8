"""Executes and judges populations, and reduces those that violate the model."""

from typing import NamedTuple

from tests.support.transactions.programs.history import Violation
from tests.support.transactions.programs.sagas.history import What
from tests.support.transactions.programs.sagas.populations.history import History
from tests.support.transactions.programs.sagas.populations.model import judge
from tests.support.transactions.programs.sagas.populations.syntax import Population
from tests.support.transactions.programs.sagas.populations.world import execute

REPLAYED = (What.BEGAN, What.REACHED, What.EFFECT)
"""The events that a description omits, because the others imply them."""


class Verdict(NamedTuple):
    population: Population
    history: History
    violations: list[Violation]

    def describe(self, *, with_journal: bool = True) -> str:
        lines, history = self.population.lines(), self.history
        lines += [f"{name} is a worker of the release {life.release}" for name, life in history.lives.items() if with_journal]
        if with_journal:
            events = {each[2:]: each for each in reversed(history.events) if each.what not in REPLAYED}
            timeline = [*history.changes, *reversed(events.values()), *history.disturbances]
            lines += sorted(map(str, timeline), key=lambda line: float(line.split()[0]))
        return "\n".join([*lines, *(f"# {each.group} ({each.detail})" for each in self.violations)])


def run(population: Population) -> Verdict:
    history = execute(population)
    return Verdict(population, history, judge(population, history))


def shrunk(verdict: Verdict, group: str) -> Verdict:
    """Removes the faults and runs that a violation does not need."""
    for field in ("faults", "runs"):
        for item in reversed(getattr(verdict.population, field)):
            rest = tuple(each for each in getattr(verdict.population, field) if each is not item)
            smaller = run(verdict.population._replace(**{field: rest}))
            if any(each.group == group for each in smaller.violations):
                verdict = smaller
    return verdict
