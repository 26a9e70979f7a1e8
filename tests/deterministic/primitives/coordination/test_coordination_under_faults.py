"""Queues, barriers and counters keep their guarantees under faults. If any of their rules is removed, a seed finds a violation."""

from collections.abc import Callable

import pytest

from quorate.cluster.kv_api.commands import Relation, Target
from quorate.cluster.kv_api.queues import CLAIM
from quorate.testkit.checkers.verdict import Validity
from tests.deterministic.primitives.coordination.simulated_coordination import (
    Holds,
    World,
    run_barrier,
    run_chained_barrier,
    run_counter,
    run_queue,
    run_retries,
)
from tests.support.seeds import campaign_seeds

RUNS: dict[str, Callable[[int, int], World]] = {
    "queue": run_queue,
    "retries": run_retries,
    "barrier": run_barrier,
    "chained barrier": run_chained_barrier,
    "counter": run_counter,
}

RULES: dict[str, tuple[Callable[[int, int, Holds], World], Holds, int]] = {
    "only one worker claims a job at a time": (run_queue, lambda comparison: not is_absence_of_claim(comparison), 0),
    "a worker completes only its own jobs": (run_queue, lambda comparison: comparison[0] != Target.VALUE, 0),
    "a put checks the job count atomically": (run_queue, lambda comparison: comparison[2] != Relation.LESS, 0),
    "only one worker claims a due job": (run_retries, lambda comparison: b"\0future/" not in comparison[1], 0),
    "a dead letter is revived once": (run_retries, lambda comparison: b"\0letter/" not in comparison[1], 0),
    "a round admits a fixed number of parties": (run_barrier, lambda comparison: comparison[2] != Relation.LESS, 4),
    "a party leaves the barrier once": (run_barrier, lambda comparison: comparison[2:] != (Relation.EQUAL, 1), 0),
    "a swap requires an unchanged counter": (run_counter, lambda comparison: False, 0),
}
"""For each rule, the conditions that remain without it, and the first seed to try."""
SEEDS = 4


def is_absence_of_claim(comparison: tuple[int, bytes, int, bytes | int]) -> bool:
    return comparison[0] == Target.VERSION and comparison[1].endswith(CLAIM)


def test_each_job_is_completed_once_and_in_order() -> None:
    """The run is short, because the linearizability checker may give up on a long one. Every run has other checks as well."""
    world = run_queue(1, faults=6)

    assert Validity.VALID is world.verdict
    assert world.done_count > 10


@pytest.mark.full
@pytest.mark.parametrize("seed", [3, 5])
def test_each_job_is_completed_once_under_many_faults(seed: int) -> None:
    assert run_queue(seed, faults=20).done_count > 50


@pytest.mark.full
def test_a_lease_that_expires_during_an_uncertain_claim_is_reported() -> None:
    assert Validity.VALID is run_queue(1068, faults=12).verdict


def test_each_job_is_done_once_or_becomes_a_dead_letter() -> None:
    world = run_retries(1, faults=8)

    assert world.done_count > 10
    assert world.revivals


def test_parties_begin_and_end_together_or_get_an_error() -> None:
    world = run_barrier(1, faults=20)

    assert world.done_count > 30
    assert world.broken_count


def test_a_counter_is_linearizable() -> None:
    assert run_counter(1, faults=20).done_count > 100


@pytest.mark.full
@pytest.mark.parametrize("kind", RUNS)
@pytest.mark.parametrize("seed", campaign_seeds(range(100, 120), 1))
def test_the_guarantees_hold_in_long_runs(seed: int, kind: str) -> None:
    assert RUNS[kind](seed, 40).done_count > 30


@pytest.mark.full
@pytest.mark.parametrize("rule", RULES)
def test_removing_any_rule_causes_a_violation(rule: str) -> None:
    run, keeps, first = RULES[rule]
    for seed in range(first, first + SEEDS):
        try:
            run(seed, 20, keeps)
        except AssertionError:
            return

    pytest.fail("no seed found a violation")
