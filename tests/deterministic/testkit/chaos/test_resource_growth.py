"""Resource growth is measured within each process after a minute of warm-up, and between earlier and later processes."""

from collections.abc import Callable, Sequence

import pytest

from quorate.testkit.chaos.checks.resource_growth import format_growth, growth_summary, growths
from quorate.testkit.chaos.record import CLIENTS, PROXY, ResourceSample

MINUTES = 10
STEADY = "Memory and open files were stable on n1."
GREW = "Resource usage grew: n1 (memory)."
SHORT = "No process of n1 ran for 3 minutes, but processes late in the run used no more resources than earlier ones of the same age."
UNKNOWN = "The run was too short to check memory and open files for growth. The check needs 3 minutes, or 6 minutes with restarts."


def series(
    memory_mib: Callable[[int], float], files: Callable[[int], int] = lambda age: 40, *, lives: Sequence[int] = (60 * MINUTES,)
) -> list[ResourceSample]:
    """One sample per second of consecutive processes with the given lifetimes. Usage depends on the age of the process."""
    held = []
    for pid, seconds in enumerate(lives, 1):
        began = len(held)
        held += [ResourceSample(1_000.0 * (began + age), memory_mib(age), files(age), pid) for age in range(seconds)]
    return held


def fresh(age: int) -> float:
    """The memory of a newly started node, which grows by 18 MiB in its first minute and then stays constant."""
    return 69 + 0.3 * min(age, 60)


@pytest.mark.parametrize(
    ("memory_mib", "output"),
    [
        (lambda age: 70.0, STEADY),
        (fresh, STEADY),
        (lambda age: 66 + age % 40 / 8, STEADY),
        (lambda age: 71 + 76 * age / 600, GREW),
        (lambda age: 70 + 14 * age / 600, GREW),
        (lambda age: 66 + age % 40 / 8 + 14 * age / 600, GREW),
    ],
    ids=["the same", "a warm-up", "snapshots", "as it once was", "a slow leak", "a leak behind snapshots"],
)
def test_the_memory_of_one_process_is_classified_as_steady_or_growing(memory_mib: Callable[[int], float], output: str) -> None:
    assert output == growth_summary({"n1": series(memory_mib)})


@pytest.mark.parametrize("lives", [(300, 300), (40, 200, 25, 90, 245), (245, 90, 200, 40, 25)])
def test_a_node_that_warms_up_after_each_start_is_steady_and_one_that_leaks_is_not(lives: Sequence[int]) -> None:
    """If a node is killed repeatedly, its final usage depends only on the age of its last process."""
    leaking = series(lambda age: fresh(age) + age / 10, lives=lives)

    assert STEADY == growth_summary({"n1": series(fresh, lives=lives)})
    assert GREW == growth_summary({"n1": leaking})


def test_open_files_that_are_never_closed_are_found() -> None:
    held = {"n1": series(fresh, lambda age: 40 + age // 15, lives=(300, 300)), PROXY: series(lambda age: 90.0)}

    assert "Resource usage grew: n1 (open files)." == growth_summary(held)


@pytest.mark.parametrize("lives", [(50,) * 12, (15, 25, 33, 60, 12, 41, 20, 9, 86) * 2], ids=["alike", "as the faults have it"])
def test_short_lived_processes_are_steady_if_later_ones_use_no_more_than_earlier_ones(lives: Sequence[int]) -> None:
    """Ten minutes of `everything` are such a run. A leak that outlives a process, such as an uncompacted log, shows at each start.

    Here it is 1 MiB every 30 s.
    """
    held = series(fresh, lives=lives)
    growing = [ResourceSample(each.at_ms, each.memory_mib + each.at_ms / 30_000, each.files, each.pid) for each in held]
    open_files = [ResourceSample(each.at_ms, each.memory_mib, each.files + int(each.at_ms / 60_000), each.pid) for each in held]

    assert f"{STEADY} {SHORT}" == growth_summary({"n1": held})
    assert GREW == growth_summary({"n1": growing})
    assert "Resource usage grew: n1 (open files)." == growth_summary({"n1": open_files})


def test_a_leak_in_short_lived_processes_is_reported_as_undetectable() -> None:
    held = series(lambda age: fresh(age) + age / 10, lives=(50,) * 12)

    assert SHORT in growth_summary({"n1": held})
    assert [False] == [each.is_long_lived for each in growths({"n1": held})]


def test_a_node_that_never_finished_warming_up_is_reported_as_not_comparable() -> None:
    held = {"n1": series(fresh), "n2": series(fresh, lives=(9,) * 66), PROXY: series(lambda age: 90.0)}

    assert "Memory and open files were stable on n1, proxy. There is not enough data for n2." == growth_summary(held)


def test_the_figures_are_those_of_the_pair_that_shows_the_most_growth() -> None:
    held = {"n1": series(lambda age: 70 + age / 10, lives=(200, 400))}

    assert "n1 86 to 109 MiB, 40 to 40 files" == format_growth(growths(held))


def test_the_client_process_is_reported_but_not_checked() -> None:
    held = {"n1": series(lambda age: 70.0), CLIENTS: series(lambda age: 100 + age / 5)}

    assert STEADY == growth_summary(held)
    assert [(CLIENTS, ("memory",), False)] == [(each.process, each.grown, each.is_judged) for each in growths(held)[1:]]


def test_a_short_run_has_no_verdict() -> None:
    held = {"n1": series(lambda age: 70 + age, lives=(170,))}

    assert [] == growths(held)
    assert UNKNOWN == growth_summary(held)


def test_a_mostly_unresponsive_node_is_judged_by_the_available_samples() -> None:
    held = series(lambda age: 70.0)

    assert STEADY == growth_summary({"n1": held[:100] + held[500:]})
    assert UNKNOWN == growth_summary({"n1": held[:5] + held[500:505]})


def test_nodes_that_cannot_be_sampled_are_not_blamed_on_a_short_run() -> None:
    assert "only in a local cluster" in growth_summary({CLIENTS: []})
