"""Populations of durable sagas do not harm each other, and ablations show that the model notices when a safeguard is removed."""

import pytest

from quorate.cluster.node.capacity.quota import RESERVE_SHARE, Quota
from quorate.transactions.application.sagas.attempts import Attempt
from quorate.transactions.application.sagas.journal import Journal
from quorate.transactions.node.coordinator.sagas import transitions
from quorate.transactions.node.coordinator.sagas.queues import DeclinedRuns, ReadyRuns
from quorate.transactions.node.coordinator.sagas.space import Space
from quorate.transactions.node.coordinator.sagas.table import RunTable
from tests.support.seeds import campaign_seeds, first_in_gate
from tests.support.transactions.programs.sagas.campaign import require_no_violation
from tests.support.transactions.programs.sagas.populations.campaign import run
from tests.support.transactions.programs.sagas.populations.generator import KIB, generate
from tests.support.transactions.programs.sagas.populations.model import Rule
from tests.support.transactions.programs.sagas.populations.syntax import (
    VALUE_BYTES_MAX,
    Flaw,
    Kind,
    Population,
    Release,
    Run,
    Saga,
    Step,
    Worker,
)

QUICK, SLOW, SLEEP = Step(Kind.CALL, 0.2), Step(Kind.CALL, 2), Step(Kind.SLEEP, 4)
FETCH = Step(Kind.CALL, 0.2, value_bytes=VALUE_BYTES_MAX)
QUOTA = {"quota_bytes": 64 * KIB, "overdraft_bytes": 16 * KIB}


def orders(*steps: Step, count: int, first: Run | None = None, slots: tuple[int, ...] = (4,), **options) -> Population:
    """Returns a population with one saga. `first` is a run that precedes the `count` healthy ones."""
    runs = (*filter(None, [first]), *(Run(f"order-{index}", "order", 0.1) for index in range(count)))
    return Population(0, "raft", (Saga("order", steps),), runs, tuple(Worker(each, ("order",), 0.5) for each in slots), **options)


def with_saga(population: Population, **changes) -> Population:
    return population._replace(sagas=(population.sagas[0]._replace(**changes),))


def with_releases(population: Population, *releases: Release) -> Population:
    return population._replace(
        workers=tuple(each._replace(release=release) for each, release in zip(population.workers, releases, strict=True))
    )


def flawed(flaw: Flaw, step_index: int = 0) -> Run:
    return Run("flawed", "order", flaw=flaw, flaw_index=step_index)


FULL_QUOTA = orders(FETCH, SLEEP, FETCH, count=8, slots=(2,), **QUOTA)
KILLER = Population(
    0,
    "raft",
    (Saga("order", (SLOW._replace(attempts=2),)), Saga("render", (QUICK,))),
    (*(Run(f"order-{index}", "order") for index in range(3)), Run("bad", "render", flaw=Flaw.KILLS)),
    (Worker(4, ("order", "render"), 0.5),),
)
BACKLOG = Population(
    0,
    "raft",
    (Saga("newsletter", (QUICK,)), Saga("checkout", (Step(Kind.WAIT),), timeout_s=2)),
    (*(Run(f"reader-{index}", "newsletter") for index in range(15)), Run("order", "checkout", 0.5)),
    (Worker(1, ("newsletter", "checkout")),),
)
TWO_RELEASES = with_releases(orders(QUICK, SLEEP, QUICK, count=5, slots=(1, 2)), Release.NEW, Release.OLD)
BLOCKER = orders(QUICK, count=0, first=flawed(Flaw.BLOCKS), slots=(1, 1))
LIMITED = with_saga(orders(SLOW, count=4, slots=(2, 2)), concurrency=1)
RESTARTED = with_saga(orders(Step(Kind.RECEIVE, is_early=True), SLOW, count=1), round_count=2)
STUCK_IN_OVERDRAFT = orders(SLEEP, *[FETCH._replace(argument_bytes=VALUE_BYTES_MAX)] * 5, QUICK, count=0, **QUOTA)._replace(
    runs=(flawed(Flaw.KILLS, 6), Run("healthy", "order", 3)), overdraft_bytes=72 * KIB
)
POPULATIONS = {
    "runs fill the quota": FULL_QUOTA,
    "a run kills its worker": KILLER,
    "a saga has a backlog": BACKLOG,
    "a worker cannot decode a result": TWO_RELEASES,
    "a step blocks its worker": BLOCKER,
    "a saga limits its concurrency": LIMITED,
    "signals arrive before a restart": RESTARTED,
    "large signals arrive at once": orders(
        FETCH, Step(Kind.WAIT, 4, value_bytes=VALUE_BYTES_MAX, is_early=True), count=16, slots=(1,), **QUOTA
    ),
    "two steps with large arguments begin at once on Fast Paxos": orders(Step(Kind.CALL, argument_bytes=12 * KIB), count=2)._replace(
        engine="fastpaxos"
    ),
    "a run becomes stuck in the overdraft": STUCK_IN_OVERDRAFT,
    "a step hangs after it has caught the failure of a TaskGroup": orders(
        QUICK._replace(attempts=2, timeout_s=1), count=1, first=flawed(Flaw.HANGS)._replace(flaw_count=9)
    ),
    "an old worker declines a run that kills the new ones": with_releases(
        orders(QUICK, count=0, first=flawed(Flaw.KILLS), slots=(1, 1)), Release.NEW, Release.DEFECTIVE
    ),
}
GATE_COUNT = 4


@pytest.mark.parametrize("name", first_in_gate(POPULATIONS, GATE_COUNT))
def test_healthy_runs_end_without_an_operator_when(name: str) -> None:
    require_no_violation([run(POPULATIONS[name])])


@pytest.mark.full
@pytest.mark.parametrize("seed", campaign_seeds(range(300), 20))
def test_the_runs_of_a_generated_population_do_not_harm_each_other(seed: int) -> None:
    require_no_violation([run(generate(seed))])


def sagas_are_served_in_the_order_of_their_declarations(patch: pytest.MonkeyPatch) -> None:
    in_turns = ReadyRuns.in_turns

    def in_order(ready, sagas, *arguments):
        for saga, limit in sagas.items():
            yield from in_turns(ready, {saga: limit}, *arguments)

    patch.setattr(ReadyRuns, "in_turns", in_order)


def there_is_no_overdraft(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Space, "grants_overdraft", lambda *arguments: False)


def the_overdraft_is_unlimited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Space, "grants_overdraft", lambda *arguments: True)


def a_run_waits_for_space_in_its_slot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("quorate.transactions.application.sagas.journal.POSTPONABLE", ())


def runs_use_up_the_reserve_of_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Quota, "_limit_with_reserve", lambda quota, group: int(quota.limit_bytes * (1 + RESERVE_SHARE)))


def every_crash_counts_as_an_attempt(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Attempt, "_forgive", lambda attempt: False)


def suspects_are_not_kept_apart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("quorate.transactions.node.coordinator.sagas.scheduler.SUSPECT_COUNT", 100)


def lost_workers_are_counted_for_longer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "LOST_COUNT_MAX", 12)


def no_other_worker_tries_a_stuck_run(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DeclinedRuns, "untried", lambda *arguments: iter(()))


def a_late_result_is_dropped(patch: pytest.MonkeyPatch) -> None:
    async def dropping(*arguments, **options) -> None: ...

    patch.setattr(Journal, "_report_result", dropping)


def the_concurrency_is_ignored(patch: pytest.MonkeyPatch) -> None:
    next_gid = ReadyRuns._next
    patch.setattr(ReadyRuns, "_next", lambda ready, saga, limit, *arguments: next_gid(ready, saga, 0, *arguments))
    patch.setattr(RunTable, "held_count", lambda *arguments: 0)


def a_restart_drops_the_signals(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "carried_signals", lambda run: ())


ABLATIONS = {
    sagas_are_served_in_the_order_of_their_declarations: (Rule.TURNS, BACKLOG),
    there_is_no_overdraft: (Rule.NO_PROGRESS, FULL_QUOTA),
    the_overdraft_is_unlimited: (Rule.STORAGE, orders(FETCH, FETCH, SLEEP, count=12, slots=(1,), **QUOTA)),
    a_run_waits_for_space_in_its_slot: (Rule.SLOT, FULL_QUOTA),
    runs_use_up_the_reserve_of_locks: (Rule.LOCK, FULL_QUOTA),
    every_crash_counts_as_an_attempt: (Rule.BLAME, KILLER),
    suspects_are_not_kept_apart: (Rule.BLAME, KILLER),
    lost_workers_are_counted_for_longer: (Rule.POISON, orders(QUICK, count=0, first=flawed(Flaw.KILLS))),
    no_other_worker_tries_a_stuck_run: (Rule.BLAME, TWO_RELEASES),
    a_late_result_is_dropped: (Rule.WASTE, BLOCKER),
    the_concurrency_is_ignored: (Rule.CONCURRENCY, LIMITED),
    a_restart_drops_the_signals: (Rule.NO_PROGRESS, RESTARTED),
}
"""The violation that each ablation causes, and a population that shows it."""


@pytest.mark.parametrize("ablation", first_in_gate(ABLATIONS))
def test_a_population_violates_the_model_only_if(ablation, monkeypatch: pytest.MonkeyPatch) -> None:
    rule, population = ABLATIONS[ablation]
    if population not in POPULATIONS.values():
        require_no_violation([run(population)])
    ablation(monkeypatch)
    verdict = run(population)
    assert rule in {each.rule for each in verdict.violations}, verdict.describe()
