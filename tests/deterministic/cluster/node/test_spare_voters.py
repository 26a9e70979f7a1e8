"""The number of tolerable failures while all machines of a cluster are replaced."""

import pytest

from quorate.cluster.client.status import decode_status
from quorate.cluster.node.monitoring.metrics import spare_voters
from quorate.cluster.overview.diagnosis import describe_state
from quorate.cluster.overview.view import NodeView, View
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, allow_growth, do


@pytest.mark.full
def test_status_and_metric_reach_0_before_the_last_of_three_old_nodes_is_switched_off() -> None:
    with quiet_cluster(1, RunSettings(joining=3)) as cluster:
        allow_growth(cluster)
        client = do(cluster, cluster.client("c1")[0].start())
        for name in ("n4", "n5", "n6"):
            do(cluster, client.add_member(name, peer_address=f"{name}:7000", client_address=f"{name}:7001", promote=True))
        assert cluster.run_until(lambda: all(len(replica.core.configuration.voters) == 6 for replica in cluster.replicas()), LIMIT)

        for old, left in (("n1", 2), ("n2", 1), ("n3", 0)):
            cluster.run_for(2 * SECOND)
            nodes = [NodeView(name, "", decode_status(host.node.status()) if host.is_up else None) for name, host in cluster.hosts.items()]
            assert f"{left} more can fail" in describe_state(View(nodes, is_local=False))
            assert [left] == [spare_voters(replica.core.status) for replica in cluster.replicas() if replica.is_leader]
            cluster.hosts[old].crash(power_loss=True)
