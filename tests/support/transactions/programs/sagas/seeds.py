"""Durable sagas as a generator of the seed runner."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from quorate.testkit.seed_runner.generator import Report, option
from tests.support.transactions.programs.options import ProgramGenerator
from tests.support.transactions.programs.sagas.campaign import Verdict, first_saga, run, shrunk, sweep
from tests.support.transactions.programs.sagas.generator import generate
from tests.support.transactions.programs.sagas.history import What


@dataclass
class Sagas(ProgramGenerator[Verdict]):
    """Generates durable sagas, runs them under faults in virtual time, and checks their guarantees. The seed also selects the engine."""

    sweep: bool = option(False, "instead of random faults, inject each fault at each point of one saga")

    def run(self, seeds: Sequence[int]) -> Iterator[Verdict]:
        for seed in seeds:
            yield from sweep(first_saga(seed)) if self.sweep else [run(generate(seed))]

    def shrink(self, run: Verdict) -> Verdict:
        return shrunk(run, run.violations[0].group)

    def describe(self, run: Verdict) -> Report:
        scenario, history, violations = run
        counts = Counter({each.saga: each.value.value for each in history.events if each.what is What.OUTCOME}.values())
        fault_count = sum(each.point_index < len(history.points) for each in scenario.faults)
        counts.update(scenarios=1, faults=fault_count, runs=len(scenario.programs))
        text = run.describe(with_journal=self.journal or self.trace) if violations or (self.show and not self.sweep) else ""
        return Report(scenario.seed, violations[0].group if violations else "", text, counts=counts)
