"""When a service must respond: deadlines start once a majority of healthy nodes has healthy links."""

from itertools import pairwise, permutations

import pytest

from quorate.testkit.chaos.checks.liveness import (
    elections,
    fault_impacts,
    has_healthy_majority,
    healthy_intervals,
    isolated_faults,
    required_intervals,
    responsive_fault_intervals,
    split_at_faults,
    stalls,
)
from quorate.testkit.chaos.record import FaultBand, FaultImpact, RoleSpan
from quorate.testkit.chaos.workloads.meter import MeasuredOperation
from quorate.testkit.checkers.histories.history import Outcome

THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")


def band(id: str, start: float, end: float | None, *, nodes: tuple[str, ...] = (), links: tuple[str, ...] = ()) -> FaultBand:
    return FaultBand(id, "kind", "text", nodes, links, start, end)


def cut(*pairs: tuple[str, str]) -> list[str]:
    return [f"{one}>{other}" for pair in pairs for one, other in (pair, pair[::-1])]


RING = cut(("n1", "n3"), ("n1", "n4"), ("n2", "n4"), ("n2", "n5"), ("n3", "n5"))
BRIDGE = cut(("n1", "n4"), ("n1", "n5"), ("n2", "n4"), ("n2", "n5"))


@pytest.mark.parametrize(
    ("nodes", "faulty", "links", "expected"),
    [
        (THREE, [], [], True),
        (THREE, ["n1"], [], True),
        (THREE, ["n1", "n2"], [], False),
        (THREE, [], ["n1>n2"], True),
        (THREE, ["n3"], ["n1>n2"], False),
        (THREE, ["n1"], ["n1>n2", "n1>n3"], True),
        (THREE, [], [f"{one}>{other}" for one, other in permutations(THREE, 2)], False),
        (FIVE, [], BRIDGE, True),
        (FIVE, ["n3"], BRIDGE, False),
        (FIVE, [], RING, False),
        (("n1",), [], [], True),
        (("n1",), ["n1"], [], False),
    ],
)
def test_a_healthy_majority_needs_healthy_nodes_with_healthy_links_between_them(
    nodes: tuple[str, ...], faulty: list[str], links: list[str], expected: bool
) -> None:
    assert expected == has_healthy_majority(nodes, faulty, links)


def test_the_timeline_is_split_wherever_a_fault_begins_or_ends() -> None:
    bands = [band("1", 10, 30, nodes=("n1",)), band("2", 20, None, links=("n2>n3",)), band("3", 25, 28, links=("client>n1", "n1>client"))]

    assert [
        ((0, 10), False, True),
        ((10, 20), True, True),
        ((20, 25), True, False),
        ((25, 28), True, False),
        ((28, 30), True, False),
        ((30, 50), True, True),
    ] == list(split_at_faults(THREE, bands, (0, 50)))


@pytest.mark.parametrize(
    ("nodes", "links", "is_required"),
    [
        ((), ("client>n1", "n2>client"), True),
        ((), ("client>n1", "client>n2", "n3>client"), False),
        (("n3",), ("client>n1", "client>n2"), False),
        ((), ("client>n1", "client>n2", "n3>n1"), False),
    ],
)
def test_liveness_is_required_while_clients_reach_a_node_that_can_relay(nodes, links, is_required: bool) -> None:
    assert [((0, 9), True, is_required)] == list(split_at_faults(THREE, [band("1", 0, 9, nodes=nodes, links=links)], (0, 9)))


def test_each_new_term_in_a_period_is_one_election_whichever_nodes_see_it() -> None:
    terms = {"n1": [(0, 1), (5, 2), (20, 3), (30, 0), (32, 3), (60, 5)], "n2": [(0, 1), (12, 2), (21, 3), (40, 4)]}
    timelines = {name: [RoleSpan(at, at + 1, "follower", term) for at, term in seen] for name, seen in terms.items()}

    assert [20, 40] == elections(timelines, (10, 50))


ASKED = range(0, 100_000, 100)
KILLS = [band(str(at), 5_000 * at, 5_000 * at + 2_500, nodes=(f"n{at % 3 + 1}",)) for at in range(4)]


def test_frequent_faults_do_not_excuse_a_service_that_never_answers() -> None:
    """A deadline that started again with every fault could not run out in any scenario, whatever the service did."""
    assert [(0, 20_000)] == healthy_intervals(THREE, KILLS, (0, 20_000))
    assert [(0, 20_000)] == stalls(ASKED, [], healthy_intervals(THREE, KILLS, (0, 20_000)), 10_000)


def test_a_deadline_starts_again_when_there_was_no_majority_in_between() -> None:
    bands = [band("1", 10, 20, nodes=("n1",)), band("2", 15, 20, nodes=("n2",)), band("3", 30, 40, nodes=("n3",))]

    assert [(0, 15), (20, 50)] == healthy_intervals(THREE, bands, (0, 50))


def test_a_healed_service_has_to_answer_too() -> None:
    phases = {"before": (1_000, 3_000), "faults": (3_000, 20_000), "heal": (22_000, 25_000), "after": (25_000, 85_000)}
    answers = range(1_000, 20_001, 500)

    assert [(1_000, 20_000), (25_000, 85_000)] == required_intervals(THREE, KILLS, phases)
    assert [(25_000, 85_000)] == stalls(ASKED, answers, required_intervals(THREE, KILLS, phases), 10_000)
    assert [(1_000, 3_000), (0.0, 0.0)] == required_intervals(THREE, KILLS, {"before": (1_000, 3_000)})


EVERYWHERE = tuple(f"{one}>{other}" for one, other in permutations(THREE, 2))


def test_links_that_are_slow_or_lossy_everywhere_still_let_a_majority_answer_and_severed_ones_do_not() -> None:
    """Otherwise such scenarios would require no successful operation while their faults are active."""
    bands = [band("1", 0, 10, links=EVERYWHERE), band("2", 20, 30, links=EVERYWHERE), band("3", 40, 50, nodes=("n1", "n2"))]

    assert [(0, 10)] == responsive_fault_intervals(THREE, bands, {"2"}, (0, 60))


def test_a_deadline_counts_from_the_moment_at_which_a_majority_became_healthy() -> None:
    acknowledged = [1_000, 1_900, 5_000, 9_000]

    assert [] == stalls(ASKED, acknowledged, [(1_000, 2_000), (4_100, 5_500)], 1_000)
    assert [(5_000, 6_500)] == stalls(ASKED, acknowledged, [(4_100, 6_500)], 1_000)
    assert [(6_000, 8_000)] == stalls(ASKED, acknowledged, [(6_000, 8_000)], 1_000)
    assert [] == stalls(ASKED, acknowledged, [], 1_000)


def test_a_service_without_requests_is_not_considered_stalled() -> None:
    """Clients that write once in a while: at 1 s, at 30 s, and at 40 s without an answer."""
    assert [] == stalls([1_000, 30_000], [1_005, 30_005], [(0, 60_000)], 10_000)
    assert [(40_000, 60_000)] == stalls([1_000, 30_000, 40_000], [1_005, 30_005], [(0, 60_000)], 10_000)


def back(id: str, after_ms: float | None) -> FaultImpact:
    return FaultImpact(id, None, after_ms, None, None)


def test_a_fault_is_single_if_it_left_a_majority_and_no_other_came_before_the_service_was_back() -> None:
    bands = [band("1", 0, 20, nodes=("n1",)), band("2", 30, 35, nodes=("n2",)), band("3", 40, None, nodes=("n3",))]

    assert {"1", "2", "3"} == isolated_faults(THREE, bands, [back("1", 5), back("2", None)], (0, 50))
    assert {"3"} == isolated_faults(THREE, bands, [back("1", 11), back("2", 1)], (0, 50))
    assert {"2"} == isolated_faults(THREE, [band("1", 0, 20, nodes=("n1", "n3")), bands[1]], [], (0, 50))


def seen(*rows: tuple[float, float, Outcome]) -> list[MeasuredOperation]:
    return sorted((MeasuredOperation(*row, True) for row in rows), key=lambda each: each.returned_ms)


def test_the_cost_of_a_fault_is_measured() -> None:
    operations = seen(
        (90, 95, Outcome.OK),
        (99, 120, Outcome.OK),
        (101, 130, Outcome.UNKNOWN),
        (140, 610, Outcome.OK),
        (350, 640, Outcome.OK),
        (510, 650, Outcome.OK),
        (660, 670, Outcome.FAILED),
    )
    timelines = {
        "n1": [RoleSpan(0, 100, "leader", 3), RoleSpan(100, 900, "down", 3)],
        "n2": [RoleSpan(0, 400, "follower", 3), RoleSpan(400, 900, "leader", 4)],
    }
    found = fault_impacts([band("1", 100, 500, nodes=("n1",))], operations, timelines, 900)

    assert (FaultImpact("1", first_error_ms=30, heal_to_first_success_ms=150, election_ms=300, unavailable_ms=490),) == found


def test_the_recovery_time_is_unknown_for_a_fault_that_outlasted_the_load() -> None:
    """The load stopped at 500, and came back at 900 on a healed cluster: that pause is not an outage."""
    operations = seen((90, 95, Outcome.OK), (200, 300, Outcome.OK), (400, 480, Outcome.OK), (900, 910, Outcome.OK))
    timelines = {"n1": [RoleSpan(0, 100, "leader", 3)], "n2": [RoleSpan(600, 900, "leader", 4)]}
    found = fault_impacts([band("1", 100, 700, nodes=("n1",))], operations, timelines, 500)

    assert (FaultImpact("1", first_error_ms=None, heal_to_first_success_ms=None, election_ms=500, unavailable_ms=200),) == found


def test_a_service_that_never_recovered_is_unavailable_until_the_end() -> None:
    operations = seen((50, 60, Outcome.OK), (110, 120, Outcome.FAILED))
    found = fault_impacts([band("1", 100, None)], operations, {}, 900)

    assert (FaultImpact("1", first_error_ms=20, heal_to_first_success_ms=None, election_ms=None, unavailable_ms=800),) == found


def test_intervals_leave_no_gap_between_them() -> None:
    bands = [band(str(at), at * 7, at * 7 + 20, nodes=(f"n{at % 3 + 1}",)) for at in range(6)]
    cuts = [stretch for stretch, _, _ in split_at_faults(THREE, bands, (3, 60))]

    assert (3, 60) == (cuts[0][0], cuts[-1][1])
    assert all(one[1] == other[0] for one, other in pairwise(cuts))
