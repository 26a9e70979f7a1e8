"""The node simulator as a generator of the seed runner."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from quorate.cluster.config.settings import EngineName
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.verdict import Budget, Validity
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.run import Result, run
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings, network_swarm, swarm
from quorate.testkit.node_simulator.workload import MODEL
from quorate.testkit.seed_runner.generator import Generator, Report, option

BUDGET = Budget(seconds=10)
"""The time limit for checking one history. Most histories take under a tenth of a second. A history that combines many uncertain writes
with range reads can take far longer.
"""


@dataclass
class Nodes(Generator[Result]):
    """Runs simulated clusters of complete nodes and their clients under faults, and checks the histories."""

    engine: EngineName | None = option(None, "the engine of all seeds; otherwise, the seeds take turns over the engines", choices=CONSENSUS)
    without: Sequence[str] = option((), "the kinds of fault to omit", nargs="+", metavar="FAULT")

    def _swarm(self, seed: int, engine: EngineName) -> RunSettings:
        return swarm(seed, engine)

    def run(self, seeds: Sequence[int]) -> Iterator[Result]:
        for seed in seeds:
            settings = self._swarm(seed, self.engine or CONSENSUS[seed % len(CONSENSUS)])
            settings = replace(settings, weights={**settings.weights, **dict.fromkeys(self.without, 0)})
            yield run(seed, settings, check=lambda history: check(history, MODEL, BUDGET), trace=self.trace)

    def shrink(self, run: Result) -> Result:
        """Omits each kind of fault without which the same kind of violation occurs."""
        for fault in [name for name, weight in run.settings.weights.items() if weight]:
            [smaller] = replace(self, without=(*self._omitted(run), fault)).run([run.seed])
            if _kind(smaller) == _kind(run):
                run = smaller
        return run

    def describe(self, run: Result) -> Report:
        faults = ", ".join(f"{count} {name}" for name, count in run.faults.items()) or "none"
        lines = [*run.lines, f"{run.settings.engine}, {run.settings.nodes} nodes; faults: {faults}", run.violation]
        return Report(
            run.seed,
            _kind(run),
            "\n".join(lines) if run.violation or self.show else "",
            undecided=run.verdict.reason if run.verdict is not None and run.verdict.answer is Validity.UNKNOWN else "",
            counts={"events": run.calls, "virtual seconds": run.virtual_ns // SECOND, f"seeds with {run.settings.engine}": 1},
            options={"engine": run.settings.engine, "without": self._omitted(run)},
        )

    def _omitted(self, run: Result) -> tuple[str, ...]:
        return tuple(name for name, weight in self._swarm(run.seed, "raft").weights.items() if weight and not run.settings.weights[name])


@dataclass
class Networks(Nodes):
    """Runs simulated clusters on thin, lossy and filtered networks, and checks that they keep their leader, leases and requests."""

    def _swarm(self, seed: int, engine: EngineName) -> RunSettings:
        return network_swarm(seed, engine)


def _kind(result: Result) -> str:
    return result.violation.partition(":")[0]
