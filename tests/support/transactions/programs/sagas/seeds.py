"""Durable sagas as a generator of the seed runner. A seed is a scenario with a few runs under many faults, a population, or a plan
with several services.
"""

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
from tests.support.transactions.programs.sagas.services import plan as service_plans, world as services

SCENARIOS, POPULATIONS, SERVICES = "scenarios", "populations", "services"
KINDS = POPULATIONS, SCENARIOS, POPULATIONS, SERVICES
"""The kinds of consecutive seeds. A population costs about half as much as the others. The length is coprime to the number of engines."""

Verdict = scenarios.Verdict | populations.Verdict | services.Verdict


@dataclass
class Sagas(ProgramGenerator[Verdict]):
    """Generates durable sagas, runs them under faults in virtual time, and checks their guarantees. The seed also selects the engine."""

    only: str | None = option(None, "make every seed one of these, instead of letting the seed choose", choices=sorted({*KINDS}))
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
            elif (kind := self.only or KINDS[seed % len(KINDS)]) == SCENARIOS:
                yield scenarios.run(generate(seed))
            elif kind == SERVICES:
                yield services.run(service_plans.generate(seed))
            else:
                yield populations.run(generate_population(seed))

    def shrink(self, run: Verdict) -> Verdict:
        group = run.violations[0].group
        if isinstance(run, services.Verdict):
            return services.shrunk(run, group)
        return populations.shrunk(run, group) if isinstance(run, populations.Verdict) else scenarios.shrunk(run, group)

    def describe(self, run: Verdict) -> Report:
        plan, *_, violations = run
        text = run.describe(with_journal=self.journal or self.trace) if violations or (self.show and not self.sweep) else ""
        return Report(plan.seed, violations[0].group if violations else "", text, counts=_counts(run))


def _counts(run: Verdict) -> Counter[str]:
    if isinstance(run, services.Verdict):
        counts = Counter(f"{what} effects" for _, what in run.effects)
        counts.update({SERVICES: 1, "runs": len(run.plan.programs), "faults": len(run.plan.faults)})
        return counts
    plan, history, _ = run
    counts = Counter({each.saga: each.value.value for each in history.events if each.what is What.OUTCOME}.values())
    if isinstance(run, populations.Verdict):
        counts.update({POPULATIONS: 1, "runs": len(plan.runs), "faults": len(history.disturbances), "locks tried": history.lock_count})
    else:
        fault_count = sum(each.point_index < len(history.points) for each in plan.faults)
        counts.update({SCENARIOS: 1, "runs": len(plan.programs), "faults": fault_count})
    return counts
