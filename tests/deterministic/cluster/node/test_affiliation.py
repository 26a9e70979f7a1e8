"""A client sends requests only to its own cluster, whatever answers at the addresses that it knows."""

import pytest

from quorate.cluster.client.affiliation import SUCCESSION_COUNT, Affiliation
from quorate.cluster.replicated_log import Consistency
from quorate.errors import Unavailable
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.operations.deployment import Deployment
from quorate.testkit.node_simulator.operations.files import disk_with
from quorate.testkit.node_simulator.operations.neighbour import start_neighbour
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.testkit.node_simulator.streams import resolve
from tests.deterministic.cluster.node.steps import LIMIT, do

GIVEN, DISCOVERED, BESIDE_OURS = (True, False), (False, False), (True, True)
TABLE = [
    # The clusters in which the client has found a leader, the node's cluster, how it was reached, and whether it is used.
    ([], "a", GIVEN, True),
    ([], "a", DISCOVERED, False),
    (["a"], "a", DISCOVERED, True),
    (["a"], "b", GIVEN, False),
    (["a"], "b/1", GIVEN, False),
    (["a"], "a/1", GIVEN, True),
    (["a"], "a/1", DISCOVERED, False),
    (["a"], "a/1", BESIDE_OURS, False),
    (["a/1"], "a", GIVEN, False),
    (["a", "a/1"], "a/2", GIVEN, True),
    (["a", "a/1", "a/2"], "a/1", GIVEN, False),
]


@pytest.mark.parametrize(("history", "id", "path", "is_used"), TABLE)
def test_only_a_restore_at_a_given_address_succeeds_a_silent_cluster(history, id, path, is_used) -> None:
    affiliation, (is_given, has_alternative) = Affiliation(), path
    for each in history:
        affiliation.record("shop", each, knows_leader=True)
    facts = {"is_given": is_given, "knows_leader": True, "has_alternative": has_alternative}
    assert is_used != all(affiliation.objection_to("shop", id, **facts, now_ms=1_000 * each) for each in range(SUCCESSION_COUNT))


@pytest.mark.parametrize(("interval_ms", "streak", "is_used"), [(1_000, 100, True), (1, 100, False), (1_000, SUCCESSION_COUNT - 1, False)])
def test_a_restore_beside_the_original_behind_a_load_balancer_is_not_used(interval_ms: int, streak: int, is_used: bool) -> None:
    affiliation, objections = Affiliation(), []
    for at in range(100):
        if at % streak == 0:
            affiliation.record("shop", "a", knows_leader=True)
        facts = {"is_given": True, "knows_leader": True, "has_alternative": False}
        objections.append(affiliation.objection_to("shop", "a/1", **facts, now_ms=at * interval_ms))
    assert is_used != all(objections)


@pytest.mark.parametrize("our_count", [1, 2])
@pytest.mark.parametrize("seed", range(3))
def test_a_client_with_endpoints_of_two_clusters_takes_the_majority_and_refuses_a_tie(our_count: int, seed: int) -> None:
    with quiet_cluster(seed, RunSettings(nodes=our_count)) as cluster:
        deployment = Deployment(cluster)
        deployment.write()
        endpoints = [start_neighbour(deployment, "n1", b"").address, *(host.address for host in cluster.hosts.values())]
        client, process = cluster.client("c9", endpoints=endpoints)
        cluster.set([("c9", host) for host in cluster.hosts], Rule(20 * MILLISECOND, 0))
        task = process.spawn(client.range())
        assert cluster.run_until(task.done, LIMIT)

        if our_count == 1:
            with pytest.raises(Unavailable, match="specify the nodes of one cluster"):
                task.result()
        else:
            assert 1 == len(task.result().items)


@pytest.mark.parametrize("is_given", [True, False])
def test_a_leftover_node_without_a_leader_gives_way_only_to_a_given_address(is_given: bool) -> None:
    affiliation = Affiliation()
    affiliation.record("shop", "leftover", knows_leader=False)
    assert is_given != bool(affiliation.objection_to("shop", "a", is_given=is_given, knows_leader=True, has_alternative=True, now_ms=0))


def test_a_client_refuses_an_empty_successor_until_it_is_closed() -> None:
    with quiet_cluster(1, RunSettings(nodes=1)) as cluster:
        client, _ = cluster.client("c1", exactly_once=False)
        do(cluster, client.put("key", "old"))
        host = cluster.hosts["n1"]
        host.crash(power_loss=False)
        host.disk.restore(disk_with({}))
        host.start()

        # The client connects while the node is empty, and the node then founds its cluster on that connection.
        with pytest.raises(Unavailable, match="is not a member yet"):
            do(cluster, client.get("key", timeout=1))
        assert cluster.run_until(lambda: host.node.is_serving, LIMIT)
        for request in (
            lambda: client.get("key", consistency=Consistency.LOCAL),
            lambda: client.put("key", ""),
            lambda: client.snapshot("n1"),
        ):
            with pytest.raises(Unavailable, match=r"belongs to another cluster .* restart this program(?!.*start them)"):
                do(cluster, request())

        do(cluster, client.close())
        do(cluster, client.start())
        assert do(cluster, client.get("key")) is None


def test_a_spare_connection_to_another_cluster_is_not_used() -> None:
    with quiet_cluster(1, RunSettings(nodes=1)) as cluster:
        deployment = Deployment(cluster)
        targets = ["n1", start_neighbour(deployment, "n1", b"").name, "n1"]
        deployment.reconnect(["n1:7001"], lambda host, port: resolve(targets.pop(0), port))
        deployment.write()
        network, leader = deployment.client._network, deployment.client._leader.connection

        def spare() -> object:
            return deployment.request("a spare", lambda: network.spare_for(leader, network.timing.now_ms() + 1_000))

        assert spare() is None
        cluster.run_for(SECOND)
        assert spare() is not None
