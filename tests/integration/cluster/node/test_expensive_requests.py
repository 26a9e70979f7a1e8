"""A short run of the generator of expensive requests. tests/full/cluster/test_expensive_requests.py has every load at its full size."""

import pytest

from tests.support.cluster.expensive import counted_node

RUNS = [
    ("unread-events", "native", 0.25),
    ("deletions", "grpc", 0.05),
    ("large-results", "grpc", 0.03),
    ("pipelines", "native", 0.03),
]


@pytest.mark.full
async def test_expensive_requests_cause_no_long_step_and_leave_a_light_client_served(tmp_path, pytestconfig):
    runs = RUNS if pytestconfig.getoption("--all") else RUNS[:2]
    async with counted_node(tmp_path, memory_mib=320) as node:
        results = [await node.check(load, port, seed=1, scale=scale) for load, port, scale in runs]

    assert [] == [result for result in results if result.problems or not result.step_ms]
