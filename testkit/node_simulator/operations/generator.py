"""The simulated operator as a generator of the seed runner."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass

from quorate.cluster.config.settings import EngineName
from quorate.testkit.node_simulator.operations.actions import ACTIONS, NODES_MAX
from quorate.testkit.node_simulator.operations.run import Plan, Result, generate, run, shrink
from quorate.testkit.node_simulator.settings import CONSENSUS
from quorate.testkit.seed_runner.generator import Generator, Report, option


@dataclass
class Operators(Generator[Result]):
    """Runs generated sequences of operator actions on simulated clusters, and checks that no rule is broken."""

    engine: EngineName | None = option(None, "the engine of all seeds; otherwise, the seeds take turns over the engines", choices=CONSENSUS)
    nodes: int | None = option(None, "the initial number of nodes", type=int, choices=range(1, NODES_MAX + 1))
    actions: Sequence[str] = option((), "use this sequence, of: %(choices)s", nargs="+", choices=list(ACTIONS), metavar="ACTION")

    def run(self, seeds: Sequence[int]) -> Iterator[Result]:
        for plan in map(generate, seeds):
            chosen = Plan(plan.seed, self.engine or plan.engine, self.nodes or plan.nodes, tuple(self.actions or plan.actions))
            yield run(chosen, trace=self.trace)

    def shrink(self, run: Result) -> Result:
        return shrink(run)

    def describe(self, run: Result) -> Report:
        text = "\n".join([*run.log, *run.story, run.violation]) if run.violation or self.show else ""
        return Report(
            run.plan.seed, run.rule, text, counts={"actions": len(run.plan.actions)}, options=asdict(run.plan), details=asdict(run)
        )
