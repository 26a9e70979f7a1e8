"""Runs simulator seeds, either in this process or in the workers of testkit/worker_pool.py."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from quorate.testkit.engine_simulator.ablations import rows_of
from quorate.testkit.engine_simulator.campaign import Result
from quorate.testkit.engine_simulator.case import Case, SystemUnderTest
from quorate.testkit.engine_simulator.engines import load


@dataclass(frozen=True, slots=True)
class SeedJob:
    """Describes what to simulate, using only strings and numbers so that it can be sent to another process."""

    engine: str
    case: Case
    """The simulation parameters. Every run uses a copy that differs only in its seed."""
    ablation: str | None = None
    """The name of the safeguard to remove from the engine, the driver or the disk, or None to keep all safeguards."""

    def subject(self) -> SystemUnderTest:
        if self.ablation is None:
            return SystemUnderTest(load(self.engine))
        [row] = [row for row in rows_of(self.engine) if row.name == self.ablation]
        return SystemUnderTest(row.engine, row.node_class, row.disk_class, row.sessions)

    def begin(self) -> Callable[[int], SeedOutcome]:
        return partial(run_seed, self, self.subject())

    def describe(self, seed: int) -> str:
        return f"seed {seed}"

    def what(self) -> str:
        return self.engine if self.ablation is None else f"{self.engine} without {self.ablation}"

    def command(self, case: Case) -> str:
        """Returns the command that replays `case`."""
        less = "" if self.ablation is None else f" --ablation {self.ablation}"
        return f"quorate sim --engine {self.engine}{less} {case.options()} --trace"


@dataclass(frozen=True, slots=True)
class SeedOutcome:
    """The result of one seed, reduced to what a report needs."""

    seed: int
    events: int
    violation: tuple[str, str] | None
    """The name of the violated invariant and a description of the violation, or None if the seed passed."""
    coverage: dict[tuple[str, str, str], int]
    counts: dict[str, int]


def outcome(result: Result) -> SeedOutcome:
    violation = None if result.violation is None else (result.violation.invariant, result.violation.detail)
    return SeedOutcome(result.seed, result.events, violation, result.coverage, {**result.sometimes, **result.counts})


def run_seed(job: SeedJob, subject: SystemUnderTest, seed: int) -> SeedOutcome:
    return outcome(subject.run(replace(job.case, seed=seed)))


def run_in_process(job: SeedJob, seeds: Iterable[int]) -> Iterator[SeedOutcome]:
    """Runs the seeds sequentially in this process."""
    return map(job.begin(), seeds)
