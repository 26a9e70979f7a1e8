"""The engine simulator as a generator of the seed runner. `quorate sim` runs the same seeds, and adds ablations and fault coverage."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.campaign import EVENTS, Result
from quorate.testkit.engine_simulator.case import Case, SystemUnderTest, format_numbers, parse_numbers
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.shrink import shrink
from quorate.testkit.seed_runner.generator import Generator, Report, option


class Run(NamedTuple):
    engine: str
    case: Case
    result: Result


@dataclass
class Engines(Generator[Run]):
    """Runs consensus engines on simulated networks, disks and clocks, and checks all invariants after each step."""

    engine: str | None = option(None, "the engine of all seeds; otherwise, the seeds take turns over the engines", choices=list(ENGINES))
    steps: int = option(EVENTS, "the number of events during which faults occur", type=int)
    nodes: int | None = option(None, "the initial number of nodes", type=int)
    clients: int | None = option(None, "the number of clients", type=int)
    only: frozenset[int] | None = option(None, "inject only the faults with these numbers", type=parse_numbers, metavar="3,5-9|none")

    def run(self, seeds: Sequence[int]) -> Iterator[Run]:
        for seed in seeds:
            yield self._run(self.engine or list(ENGINES)[seed % len(ENGINES)], Case(seed, self.steps, self.nodes, self.clients, self.only))

    def _run(self, engine: str, case: Case) -> Run:
        return Run(engine, case, SystemUnderTest(load(engine)).run(case, trace=self.trace))

    def shrink(self, run: Run) -> Run:
        return self._run(run.engine, shrink(run.case, SystemUnderTest(load(run.engine)).run).case)

    def describe(self, run: Run) -> Report:
        engine, case, result = run
        violation, only = result.violation, None if case.only is None else format_numbers(case.only)
        size = f"{engine}, {result.settings.nodes} nodes, {result.events} events, {len(result.injected_faults)} faults"
        return Report(
            case.seed,
            f"{engine}: {violation.invariant}" if violation else "",
            "\n".join([*result.lines, size, violation.detail if violation else ""]) if violation or self.show else "",
            counts={"events": result.events, f"seeds with {engine}": 1},
            options={"engine": engine, "steps": case.steps, "nodes": case.nodes, "clients": case.clients, "only": only},
        )
