"""Every load of the generator of expensive requests, on every port that can carry it."""

import pytest

from tests.support.cluster.expensive import LOADS, counted_node
from tests.support.waiting import TimedOut

RUNS = [
    pytest.param(name, port, marks=[pytest.mark.exhaustive] * (port == "json" and name not in ("ranges", "large-values")))
    for name, load in LOADS.items()
    for port in load.ports
]
VARIANTS = [
    pytest.param(0, 1.0, False, id="open"),
    pytest.param(1, 0.125, True, id="secure-small"),
    pytest.param(2, 1.0, True, id="secure", marks=pytest.mark.exhaustive),
]


@pytest.mark.exhaustive(keep=8)
@pytest.mark.parametrize(("seed", "scale", "is_secure"), VARIANTS)
@pytest.mark.parametrize(("load", "port"), RUNS)
async def test_a_load_causes_no_long_step_and_leaves_a_light_client_served(tmp_path, load, port, seed, scale, is_secure):
    async with counted_node(tmp_path, is_secure=is_secure) as node:
        problems = (await node.check(load, port, seed, scale)).problems

    if len(problems) == 1 and "the request was not finished within" in problems[0]:
        raise TimedOut(problems[0])  # That deadline is in real time, and counting slows the node down.
    assert [] == problems


async def test_the_check_fails_if_time_slices_never_end(tmp_path):
    async with counted_node(tmp_path, unit="unsliced") as node:
        [problem] = (await node.check("ranges", "native", seed=0, scale=0.5)).problems

    assert problem.startswith("a step did") and ".py:" in problem


async def test_the_check_fails_if_the_node_exceeds_its_memory(tmp_path):
    async with counted_node(tmp_path, memory_mib=48) as node:
        assert "but has only 48 MiB" in (await node.check("connections", "native", seed=0, scale=0.01)).problems[-1]
