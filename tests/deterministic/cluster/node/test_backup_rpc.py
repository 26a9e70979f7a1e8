"""A backup is throttled only if the node has other work. Pauses are in virtual time."""

from itertools import count

import pytest

from quorate.cluster.node.rpc.backup import BUSY_ENTRIES, CHUNK_BYTES, FrozenState
from quorate.cluster.scheduler import Scheduler
from quorate.testkit.node_simulator.cluster import SimulatedCluster


@pytest.mark.parametrize(("applied_count", "pause_ms"), [(BUSY_ENTRIES - 1, 0), (BUSY_ENTRIES, 30)])
def test_a_busy_node_pauses_between_backup_chunks(applied_count: int, pause_ms: int) -> None:
    state = FrozenState(iter([bytes(CHUNK_BYTES)] * 2), count(step=applied_count).__next__, cpu_s=count(step=0.001).__next__)

    async def read() -> object:
        return await state.next(Scheduler())

    with SimulatedCluster(1) as world:
        for _ in range(2):
            assert bytes(CHUNK_BYTES) == world.run(read())

        assert pause_ms == round(world.loop.now_ns / 1e6)
