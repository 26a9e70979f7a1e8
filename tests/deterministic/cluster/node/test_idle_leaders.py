"""The work that a leader does without client writes."""

import pytest

from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_new_leader_expires_leases_without_client_writes(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        client, process = cluster.client("c1")

        async def grant() -> None:
            await client.put("x", "1", lease=await client.lease(ttl=2))

        granting = process.spawn(grant())
        assert cluster.run_until(granting.done, 10 * SECOND)
        granting.result()
        process.kill()
        leader = cluster.leader()
        assert leader is not None
        cluster.hosts[leader].crash(power_loss=False)

        assert cluster.run_until(lambda: all(not replica.machine.leases for replica in cluster.replicas()), 20 * SECOND)
