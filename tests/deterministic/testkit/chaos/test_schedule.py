"""A schedule is a function of scenario, seed and duration. Faults have time to take effect, with quiet periods in between."""

from collections import Counter

import pytest

from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.faults.vocabulary import VERBS
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.chaos.schedule import ROUND_PAUSE_S, PlannedFault, Unplannable, schedule

HEAD = "name: x\ndoc: y.\n"


def scenario(text: str) -> Scenario:
    return scenario_files.from_text(HEAD + text, "x.yaml")


def times(plan: list[PlannedFault]) -> list[tuple[float, float]]:
    return [(planned.at_s, planned.until_s) for planned in plan]


def test_the_same_seed_gives_the_same_plan_and_another_seed_another() -> None:
    everything = scenario_files.named("everything")

    assert schedule(everything, 7, 60) == schedule(everything, 7, 60)
    assert schedule(everything, 7, 60) != schedule(everything, 8, 60)


def test_a_longer_run_begins_as_a_shorter_one() -> None:
    everything = scenario_files.named("everything")
    short, long = schedule(everything, 7, 30), schedule(everything, 7, 60)

    assert len(short) > 4
    assert short[:-2] == long[: len(short) - 2], "the last ones, at most two at once, come later"


def test_steps_follow_one_another() -> None:
    plan = schedule(scenario("schedule: [{at: 1s, for: 2s, fault: kill n1}, {after: 3s, for: 1s, fault: kill n2}]"), 1, 7)

    assert [(1, 3), (6, 7)] == times(plan)


def test_the_last_faults_end_with_the_plan_so_that_the_load_stops_while_they_act() -> None:
    """Each planned schedule of the package once ended its last fault up to 8 s before the load."""
    for name in scenario_files.names():
        made = scenario_files.named(name)
        for seed in range(5):
            assert made.duration_s == max(planned.until_s for planned in schedule(made, seed, made.duration_s)), (name, seed)


def test_faults_that_overlap_or_adjoin_the_last_fault_are_shifted_with_it() -> None:
    steps = "{at: 0s, for: 1s, fault: kill n1}, {at: 2s, for: 4s, fault: kill n2}, {at: 3s, for: 1s, fault: kill n3}"
    plan = schedule(scenario(f"schedule: [{steps}, {{at: 6s, for: 1s, fault: kill n1}}]"), 1, 10)

    assert [(0, 1), (5, 9), (6, 7), (9, 10)] == times(plan)


def test_rounds_repeat_while_a_complete_round_fits() -> None:
    once = scenario("schedule: [{at: 1s, for: 2s, fault: kill n1}]")

    assert 1 == len(schedule(once, 1, 3 + ROUND_PAUSE_S + 2.9))
    assert [(1, 3), (4 + ROUND_PAUSE_S, 6 + ROUND_PAUSE_S)] == times(schedule(once, 1, 3 + ROUND_PAUSE_S + 3))


def test_a_periodic_fault_repeats_as_often_as_it_fits_completely() -> None:
    plan = schedule(scenario("schedule: [{every: 4s, for: 2s, fault: kill n1}]"), 1, 9)

    assert [(0, 2), (7, 9)] == times(plan)


def test_a_duration_too_short_for_all_steps_is_refused_with_the_minimum() -> None:
    """Steps that began after the duration were once dropped, and the run passed without them."""
    made = scenario("schedule: [{at: 8s, for: 5s, fault: kill n1}, {after: 1s, for: 1s, fault: kill n2}]")
    with pytest.raises(Unplannable) as refused:
        schedule(made, 1, 14.9)

    assert "the duration of x must be at least 15s to run all of its faults, got 14.9s" == refused.value.message
    assert [(8, 13), (14, 15)] == times(schedule(made, 1, 15))


def test_the_schedule_has_room_for_every_fault_that_the_seed_may_draw() -> None:
    made = scenario("random: {faults: [kill n1], for: 1s..9s}")

    assert all(schedule(made, seed, 9) for seed in range(50))
    with pytest.raises(Unplannable):
        schedule(made, 1, 8.9)


def test_more_faults_than_a_record_can_hold_are_refused_and_not_truncated() -> None:
    with pytest.raises(Unplannable, match="more than 5,000 faults in 86400s"):
        schedule(scenario_files.named("everything"), 1, 86_400)


def test_repetitions_and_random_faults_are_optional_and_steps_are_not() -> None:
    steps = "schedule: [{every: 4s, for: 1s, fault: kill n1}, {at: 0s, for: 3s, fault: kill n2}]"
    plan = schedule(scenario(f"{steps}\nrandom: {{faults: [kill n3]}}"), 1, 9)

    assert {"kill n1": 1, "kill n2": 1} == Counter(planned.text for planned in plan if planned.is_needed)
    assert {"kill n1", "kill n2", "kill n3"} == {planned.text for planned in plan if not planned.is_needed}


def test_random_faults_overlap_up_to_the_bound_and_are_followed_by_a_quiet_period() -> None:
    made = scenario("random: {faults: [kill n1, kill n2], every: 1s..2s, for: 1s..4s, stable: 1500ms, together: 2}")
    overlapped = 0
    for seed in range(30):
        plan = schedule(made, seed, 120)
        assert plan and all(1 <= planned.for_s <= 4 and planned.until_s <= 120 for planned in plan)
        at_once = [sum(other.at_s <= planned.at_s < other.until_s for other in plan) for planned in plan]
        assert max(at_once) <= 2
        overlapped += max(at_once) == 2
        for planned, count in zip(plan[1:], at_once[1:]):
            ended = [other.until_s for other in plan if other.until_s <= planned.at_s]
            assert count == 2 or max(ended) + 1.5 <= planned.at_s + 0.002, (seed, planned)

    assert overlapped


def test_each_fault_has_a_seed_of_its_own() -> None:
    plan = schedule(scenario_files.named("everything"), 3, 60)

    assert len(plan) == len({planned.seed for planned in plan})
    assert list(range(1, len(plan) + 1)) == [planned.number for planned in plan]


def test_the_everything_scenario_has_all_faults_that_three_nodes_tolerate() -> None:
    """A ring needs four nodes. The other two excluded faults may lose acknowledged writes."""
    drawn = scenario_files.named("everything").random
    assert drawn is not None

    assert {"ring", "lying-disk", "promote-by-hand"} == set(VERBS) - {fault.verb for _, fault in drawn.faults}
