"""Generates a population from a seed. Each seed has only some of the stresses, so that none of them always hides another (swarm testing).

Invariant: every run that is neither poisonous nor mistaken can end without an operator. In particular, the first worker ends up with a
release that has every version and can decode every value.

A population has up to four sagas and a few dozen runs. Up to three workers with one to four slots declare the sagas in any order, and a
supervisor restarts those that die. Most populations use a single node, which is cheaper. The stresses are:

- Quota: About ten large arguments, results or signals fill the storage quota. A run holds one while it waits, and may need more to end.
- Backlog: One saga has many runs, and another has a short deadline.
- Crashes: A step or a saga's function kills its worker, a few times or always.
- Blocking: A step blocks its worker until that worker is presumed dead, and then returns.
- Releases: Workers lack a version, cannot decode a newer result or have a defect, and are upgraded while runs are under way.
- Faults: A worker is killed, paused or shut down, or the leader is killed.

Some populations without a quota also have mistakes: a missing `await`, a swallowed error about a wrong type, a repeated start with other
arguments, or a burst of signals.
"""

from collections.abc import Iterator
from enum import Enum, auto
from random import Random

from quorate.testkit.node_simulator.settings import CONSENSUS
from tests.support.transactions.programs.sagas.generator import pick
from tests.support.transactions.programs.sagas.populations.syntax import (
    CALLS,
    FLOODED_ARGUMENT_BYTES,
    FOR_EVER_S,
    MISTAKES,
    SIGNALS,
    VALUE_BYTES_MAX,
    Fault,
    Flaw,
    Kind,
    Population,
    Release,
    Run,
    Saga,
    Step,
    Worker,
)
from tests.support.transactions.programs.sagas.syntax import FaultKind


class Stress(Enum):
    QUOTA = auto()
    BACKLOG = auto()
    CRASHES = auto()
    BLOCKING = auto()
    RELEASES = auto()
    FAULTS = auto()


KIB = 1 << 10
QUOTA_BYTES, LARGE_BYTES = (128 * KIB, 192 * KIB), (2 * KIB, 12 * KIB, VALUE_BYTES_MAX)
"""About ten large values fill the quota."""
OVERDRAFT_BYTES, TINY_OVERDRAFT_BYTES = 128 * KIB, 16 * KIB
"""Stuck runs that hold twice the overdraft need an operator, so the tiny one is only for populations in which no run can be stuck."""
KINDS = {Kind.CALL: 8, Kind.ATTEMPT: 2, Kind.SLEEP: 2, Kind.WAIT: 2, Kind.RECEIVE: 1}
CALL_SECONDS = {0: 6, 0.2: 8, 1: 4, 2.5: 1, 7: 0.3}
"""The slow calls outlast a shutdown's timeout, and the heartbeat timeout."""
ATTEMPTS = {0: 6, 1: 1, 2: 2, 5: 1}
ROUND_COUNTS = {1: 10, 2: 2, 3: 1}
CONCURRENCIES = {0: 6, 1: 1, 2: 1}
TIMEOUT_SHARE = 0.2
"""The share of the actions that limit the duration of an attempt."""
MILD_FLAWS = (Flaw.FAILS, Flaw.EXITS, Flaw.HANGS, Flaw.REFUSES, Flaw.BROKEN, Flaw.UNANSWERED)
DEADLY_FLAWS = (Flaw.KILLS, Flaw.KILLS, Flaw.KILLS_IN_FUNCTION, Flaw.CRASHES)
FAULTS = {FaultKind.KILL: 2, FaultKind.PAUSE: 1, FaultKind.SHUT_DOWN: 3, FaultKind.KILL_LEADER: 2}


def generate(seed: int) -> Population:
    population, rng = _Generator(Random(f"population {seed}")).population(seed), Random(f"mistakes {seed}")
    return population if population.quota_bytes or rng.random() < 0.5 else _with_mistakes(rng, population)


def _with_mistakes(rng: Random, population: Population) -> Population:
    runs = list(population.runs)
    healthy = [index for index, run in enumerate(runs) if run.flaw is Flaw.NONE]
    for index in rng.sample(healthy, min(len(healthy), rng.randint(1, 3))):
        flaw, steps = rng.choice((*MISTAKES, Flaw.STARTED_AGAIN, Flaw.FLOODED)), population.saga(runs[index].saga).steps
        places = [place for place, step in enumerate(steps) if step.kind is not Kind.COMMIT or flaw is not Flaw.WRONG_TYPE]
        runs[index] = runs[index]._replace(flaw=flaw, flaw_index=rng.choice(places), is_small=False)
    flooded = {run.saga for run in runs if run.flaw is Flaw.FLOODED}
    sagas = (each._replace(argument_bytes=FLOODED_ARGUMENT_BYTES) if each.name in flooded else each for each in population.sagas)
    return population._replace(sagas=tuple(sagas), runs=tuple(runs))


class _Generator:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._stresses = rng.sample(list(Stress), pick(rng, {1: 4, 2: 4, 3: 2, len(Stress): 0.5}))

    def population(self, seed: int) -> Population:
        rng, stresses = self._rng, self._stresses
        sagas = [self._saga("bulk", is_large=Stress.QUOTA in stresses)]
        sagas += [
            self._saga(f"other{index}", is_large=Stress.QUOTA in stresses and rng.random() < 0.4) for index in range(rng.randint(0, 2))
        ]
        if Stress.BACKLOG in stresses or rng.random() < 0.3:
            sagas.append(self._saga("urgent", is_large=False)._replace(timeout_s=rng.choice((5, 12))))
        workers = tuple(self._workers([each.name for each in sagas]))
        runs = [run for saga in sagas for run in self._runs(saga)]
        if Stress.CRASHES in stresses:
            self._add_flaws(sagas, runs, DEADLY_FLAWS, rng.choice((1, 1, 2)))
        if Stress.BLOCKING in stresses:
            self._add_flaws(sagas, runs, (Flaw.BLOCKS,), rng.choice((1, 1, 2)))
        self._add_flaws(sagas, runs, MILD_FLAWS, rng.randint(0, len(runs) // 3))
        fault_count = rng.randint(1, 4) if Stress.FAULTS in stresses else 0
        faults = [Fault(pick(rng, FAULTS), round(rng.uniform(0.1, 12), 3), rng.randrange(len(workers))) for _ in range(fault_count)]
        has_quota = Stress.QUOTA in stresses
        may_be_stuck = set(stresses) - {Stress.QUOTA, Stress.BACKLOG} or any(
            step.kind is Kind.COMMIT for saga in sagas for step in saga.steps
        )
        return Population(
            seed,
            CONSENSUS[seed % len(CONSENSUS)],
            tuple(sagas),
            tuple(runs),
            workers,
            tuple(sorted(faults, key=lambda each: each.time_s)),
            node_count=3 if fault_count and rng.random() < 0.25 else 1,  # Three nodes cost three times as much.
            quota_bytes=rng.choice(QUOTA_BYTES) * has_quota,
            overdraft_bytes=(OVERDRAFT_BYTES if may_be_stuck else TINY_OVERDRAFT_BYTES) * has_quota,
            block_s=rng.choice((7, 12)),
        )

    def _saga(self, name: str, *, is_large: bool) -> Saga:
        rng = self._rng
        steps = [self._step(pick(rng, KINDS), is_large=is_large) for _ in range(rng.randint(0, 2))]
        steps.insert(rng.randint(0, len(steps)), self._step(Kind.CALL, is_large=is_large))
        if is_large:  # A run holds a large value while it is suspended, and often needs further ones before it ends.
            first = self._step(Kind.CALL, is_large=False)._replace(**{rng.choice(("argument_bytes", "value_bytes")): VALUE_BYTES_MAX})
            steps = [first, self._step(rng.choice((Kind.SLEEP, Kind.WAIT)), is_large=True)._replace(seconds=4), *steps[:2]]
        elif name == "bulk" and Stress.BACKLOG in self._stresses:  # The backlog lasts until the other runs have started.
            steps.insert(0, Step(Kind.CALL, rng.choice((0.3, 1))))
        if rng.random() < 0.3:
            steps.insert(rng.randint(0, len(steps)), Step(Kind.COMMIT))
        sizes = (self._size(0.15 * is_large), self._size(0.1 * is_large))
        return Saga(name, tuple(steps), 1 if name == "bulk" else pick(rng, ROUND_COUNTS), FOR_EVER_S, pick(rng, CONCURRENCIES), *sizes)

    def _step(self, kind: Kind, *, is_large: bool) -> Step:
        rng = self._rng
        if kind in CALLS:
            seconds = pick(rng, CALL_SECONDS)
            timeout_s = seconds + 1 if rng.random() < TIMEOUT_SHARE else 0
            return Step(kind, seconds, self._size(0.4 * is_large), self._size(0.5 * is_large), pick(rng, ATTEMPTS), timeout_s)
        if kind in SIGNALS:
            return Step(kind, rng.choice((0, 0.5, 3)), value_bytes=self._size(0.3 * is_large), is_early=rng.random() < 0.4)
        return Step(kind, rng.choice((0.5, 3)))

    def _size(self, large_share: float) -> int:
        return self._rng.choice(LARGE_BYTES) if self._rng.random() < large_share else 0

    def _workers(self, names: list[str]) -> Iterator[Worker]:
        rng, has_releases = self._rng, Stress.RELEASES in self._stresses
        start_s = rng.choice((0, 0, 1))  # Runs pile up before a late worker.
        for index in range(rng.randint(1 + has_releases, 3)):
            worker = Worker(rng.choice((1, 2, 3, 4)), tuple(rng.sample(names, len(names))), start_s)
            if has_releases:
                releases = (Release.OLD, Release.DEFECTIVE, Release.NEW) if index == 0 else (Release.OLD, Release.OLD, *Release)
                release = rng.choice(releases)
                is_upgraded = release.is_old and (index == 0 or rng.random() < 0.5)
                worker = worker._replace(release=release, upgrade_s=round(rng.uniform(1.5, 10), 3) * is_upgraded)
            yield worker

    def _runs(self, saga: Saga) -> Iterator[Run]:
        rng, stresses = self._rng, self._stresses
        if saga.name == "bulk":
            count = rng.randint(14, 26) if Stress.QUOTA in stresses or Stress.BACKLOG in stresses else rng.randint(4, 10)
            first_s, spread_s = 0.0, rng.choice((0, 0, 2))
        else:
            count, first_s, spread_s = rng.randint(1, 4), rng.choice((0, 0.5, 2)), rng.choice((0, 3))
        small_share = rng.choice((0, 0, 0.3))
        for index in range(count):
            yield Run(
                f"{saga.name}-{index}",
                saga.name,
                round(first_s + rng.uniform(0, spread_s), 3),
                rng.choice((1, 1, 2)) if Stress.RELEASES in stresses else 1,
                is_small=rng.random() < small_share,
                is_started_by_worker=rng.random() < 0.2,
            )

    def _add_flaws(self, sagas: list[Saga], runs: list[Run], flaws: tuple[Flaw, ...], count: int) -> None:
        rng = self._rng
        for index in rng.sample(range(len(runs)), count):
            flaw, saga = rng.choice(flaws), next(each for each in sagas if each.name == runs[index].saga)
            if runs[index].flaw is Flaw.NONE and (places := [each for each in range(len(saga.steps)) if _can_have(saga, each, flaw)]):
                flaw_count = rng.choice((1, 2, 4) if flaw is Flaw.CRASHES else (1, 1, 2))
                runs[index] = runs[index]._replace(flaw=flaw, flaw_index=rng.choice(places), flaw_count=flaw_count)


def _can_have(saga: Saga, step_index: int, flaw: Flaw) -> bool:
    step = saga.steps[step_index]
    if flaw is Flaw.UNANSWERED:
        return step.kind in SIGNALS
    conditions = {
        Flaw.HANGS: step.timeout_s > 0,
        Flaw.BLOCKS: not step.timeout_s,
        Flaw.BROKEN: step.attempts > 0,
        Flaw.REFUSES: step.kind is Kind.ATTEMPT or not saga.is_after_commit(step_index),
    }
    return step.kind in CALLS and conditions.get(flaw, True)
