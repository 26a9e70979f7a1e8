"""Durable sagas as a generator of the seed runner. A seed is either a scenario with a few runs under many faults, or a population."""

import gc
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from quorate.testkit.seed_runner.generator import Report, option
from tests.support.transactions.programs.options import ProgramGenerator
from tests.support.transactions.programs.sagas import campaign as scenarios
from tests.support.transactions.programs.sagas.generator import generate
from tests.support.transactions.programs.sagas.history import What
from tests.support.transactions.programs.sagas.populations import campaign as populations
from tests.support.transactions.programs.sagas.populations.generator import generate as generate_population

SCENARIOS, POPULATIONS = "scenarios", "populations"
SCENARIO_INTERVAL = 4
"""Every fourth seed is a scenario, which costs about twice as much as a population. The interval is coprime to the number of engines."""

Verdict = scenarios.Verdict | populations.Verdict


@dataclass
class Sagas(ProgramGenerator[Verdict]):
    """Generates durable sagas, runs them under faults in virtual time, and checks their guarantees. The seed also selects the engine."""

    only: str | None = option(None, "make every seed one of these, instead of letting the seed choose", choices=(SCENARIOS, POPULATIONS))
    sweep: bool = option(False, "instead of random faults, inject each fault at each point of one saga")
    _is_in_worker = False

    def prepare_worker(self) -> None:
        super().prepare_worker()
        self._is_in_worker = True

    def run(self, seeds: Sequence[int]) -> Iterator[Verdict]:
        for seed in seeds:
            if self._is_in_worker:
                # The greenlets of a killed process keep its world alive, and each later seed's collections would visit all such worlds.
                gc.freeze()
            if self.sweep:
                yield from scenarios.sweep(scenarios.first_saga(seed))
            elif self.only == SCENARIOS or (self.only is None and seed % SCENARIO_INTERVAL == 1):
                yield scenarios.run(generate(seed))
            else:
                yield populations.run(generate_population(seed))

    def shrink(self, run: Verdict) -> Verdict:
        group = run.violations[0].group
        return populations.shrunk(run, group) if isinstance(run, populations.Verdict) else scenarios.shrunk(run, group)

    def describe(self, run: Verdict) -> Report:
        plan, history, violations = run
        counts = Counter({each.saga: each.value.value for each in history.events if each.what is What.OUTCOME}.values())
        if isinstance(run, populations.Verdict):
            counts.update({POPULATIONS: 1, "runs": len(plan.runs), "faults": len(history.disturbances), "locks tried": history.lock_count})
        else:
            fault_count = sum(each.point_index < len(history.points) for each in plan.faults)
            counts.update({SCENARIOS: 1, "runs": len(plan.programs), "faults": fault_count})
        text = run.describe(with_journal=self.journal or self.trace) if violations or (self.show and not self.sweep) else ""
        return Report(plan.seed, violations[0].group if violations else "", text, counts=counts)
