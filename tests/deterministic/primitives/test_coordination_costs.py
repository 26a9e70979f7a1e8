"""One operation on a queue, barrier, latch or counter costs a node the same with 1,000 participants as with 100.

The node is simulated. In real time, the requests of 1,000 clients in one event loop would time out on a busy machine and be counted again.
"""

from types import SimpleNamespace

import pytest

from quorate.primitives.backends.keys.backend import KeyBackend, backend_of
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.contracts.coordination_scaling import CASES, QUICK, cost_of, idle_workers, parties_of_a_barrier
from tests.support.primitives.costs import CROWDS, Cost, assert_no_growth, counting_on_nodes, meter_of

IN_FULL_SUITE = *QUICK, idle_workers, parties_of_a_barrier
"""The other cases are expensive, and the full suite already runs them on the in-memory backend."""


@pytest.mark.exhaustive(keep=7)
@pytest.mark.full
@pytest.mark.parametrize("is_spread", [False, True], ids=["one process", "many processes"])
@pytest.mark.parametrize("case", [pytest.param(case, marks=() if case in IN_FULL_SUITE else pytest.mark.exhaustive) for case in CASES])
def test_the_cost_does_not_grow_with_the_number_of_participants(case, is_spread: bool) -> None:
    def measure(count: int) -> Cost:
        async def backend() -> KeyBackend:
            return backend_of(cluster.client(f"p{len(cluster.clients)}")[0])

        with counting_on_nodes() as total, quiet_cluster(1, RunSettings(nodes=1, timeout_ms=40_000)) as cluster:
            world = SimpleNamespace(backend=backend, cost=meter_of(total))
            _, process = cluster.client("crowd")
            task = process.spawn(cost_of(case, world, "crowd", count, is_spread=is_spread))
            assert cluster.run_until(task.done, 600 * SECOND)
            return task.result()

    assert_no_growth(*map(measure, CROWDS))
