"""Runs many programs on one runner, and describes those that violate the model."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import NamedTuple, Protocol

from tests.support.transactions.programs.generator import generate
from tests.support.transactions.programs.history import Violation
from tests.support.transactions.programs.journal import Evidence
from tests.support.transactions.programs.model import judge
from tests.support.transactions.programs.shrinking import shrink
from tests.support.transactions.programs.source import source
from tests.support.transactions.programs.syntax import Api, Kind, Node

RUNS_PER_WORLD_MAX = 200
"""A world keeps its crashed processes and the outcomes of its transactions, so it is replaced from time to time."""


class World(Protocol):
    def run(self, programs: Sequence[Node]) -> list[Evidence]:
        """Runs programs concurrently. They all have the same fault, if any, because it affects their whole process."""


class Verdict(NamedTuple):
    seed: int
    program: Node
    evidence: Evidence
    violations: list[Violation]


class Campaign(ExitStack):
    def __init__(
        self,
        open_world: Callable[[], AbstractContextManager[World]],
        api: Api,
        *,
        batch_counts: Mapping[Kind | None, int],
        time_scale: int = 1,
    ) -> None:
        """`batch_counts` is the number of programs that run together, by their fault. `time_scale` is passed to `generate`."""
        super().__init__()
        self._open_world, self._api, self._batch_counts, self._time_scale = open_world, api, batch_counts, time_scale
        self._world: World
        self._left_count = 0

    def run(self, seeds: Iterable[int]) -> Iterator[Verdict]:
        batches: dict[object, dict[int, Node]] = {}
        for seed in seeds:
            program = generate(seed, self._api, time_scale=self._time_scale)
            batches.setdefault(program.fault, {})[seed] = program
            if len(batches[program.fault]) == self._batch_counts[program.fault]:
                yield from self._judge(batches.pop(program.fault))
        for batch in batches.values():
            yield from self._judge(batch)

    def _judge(self, batch: dict[int, Node]) -> list[Verdict]:
        if not self._left_count:
            self.close()
            self._world, self._left_count = self.enter_context(self._open_world()), RUNS_PER_WORLD_MAX
        found = self._world.run(list(batch.values()))
        verdicts = [Verdict(seed, program, each, judge(program, each)) for (seed, program), each in zip(batch.items(), found)]
        self._left_count -= 1
        if found[0].leftovers:
            self._left_count = 0  # Later programs would be blamed for what has been left behind.
            # The whole batch is blamed, unless one of its programs does the same alone.
            alone = [each for item in batch.items() if len(batch) > 1 for each in self._judge(dict([item]))]
            if any(each.evidence.leftovers for each in alone):
                return alone
        return verdicts

    def shrunk(self, verdict: Verdict, group: str) -> Verdict:
        """Returns the verdict on the smallest program that has a violation of the same group."""

        def still_fails(program: Node) -> bool:
            nonlocal verdict
            [smaller] = self._judge({verdict.seed: program})
            if fails := any(each.group == group for each in smaller.violations):
                verdict = smaller
            return fails

        shrink(verdict.program, self._api, still_fails)
        return verdict

    def describe(self, verdict: Verdict, *, with_journal: bool = False) -> str:
        lines = [f"# seed {verdict.seed}", source(verdict.program, self._api)]
        if with_journal:
            nodes = {node.id: node for node in verdict.program.walk()}
            lines += [f"#   {nodes.get(each.id, 'the process')}: {each.what} {each.detail}" for each in verdict.evidence.events]
        return "\n".join([*lines, *(f"# {each.rule.name}: {each.detail}" for each in verdict.violations)])

    def require_no_violation(self, seeds: Iterable[int]) -> None:
        for verdict in self.run(seeds):
            assert not verdict.violations, f"a program violates the model:\n{self.describe(verdict, with_journal=True)}"
