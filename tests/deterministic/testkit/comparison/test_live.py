"""The figures of live nodes, from made-up times and counters. tests/full/testkit/test_comparison.py has the nodes."""

import pytest

from quorate.testkit.closed_loop import LoadDriver, longest_gap_ms
from quorate.testkit.comparison.live import figures


def test_throughput_covers_the_measured_interval_and_costs_are_averaged_over_all_operations() -> None:
    load = LoadDriver()
    load.measured_from, load.measured_until = 10.0, 12.0
    load.recorded.append([(5.0, 9.0), (9.75, 10.0), (10.0, 10.5), (10.5, 11.5), (11.5, 16.0)])

    found = figures(load, before={"messages": 100, "fsyncs": 7}, after={"messages": 120, "fsyncs": 22})

    assert {"rate": 1.5, "p50": 500, "p99": 1000, "messages": 4, "fsyncs": 3} == found


@pytest.mark.parametrize(
    ("ended", "gap_ms"),
    [
        ([1.0, 2.0, 3.0, 3.5, 4.0, 5.9], 1900.0),  # the pause from 4.0 to 5.9; those before the kill at 3.2 do not count
        ([1.0, 3.0], 3000.0),  # nothing came back before 6.0
        ([], 2800.0),
    ],
)
def test_the_gap_of_a_failover_is_the_longest_pause_after_the_kill(ended: list[float], gap_ms: float) -> None:
    assert gap_ms == pytest.approx(longest_gap_ms(ended, since=3.2, until=6.0))
