"""Results that clients never acknowledge block nobody, and a write whose result is gone is not applied again."""

import pytest

from quorate import Uncertain
from quorate.cluster.wire.rpc import ServerConnection
from quorate.protocols.shared import sessions
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet, unfinished_cluster

LARGE = bytes(50_000)


def test_a_retry_whose_result_was_evicted_is_uncertain_and_has_no_effect(monkeypatch):
    monkeypatch.setattr(sessions, "RESULT_BYTES_MAX", len(LARGE))
    with quiet_cluster(1, RunSettings(nodes=1)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        revision = do(cluster, client.put("key", LARGE)).revision

        def reply(connection, id, result, send=ServerConnection.reply):
            return connection.abort("lost") if isinstance(result, bytes) and LARGE in result else send(connection, id, result)

        monkeypatch.setattr(ServerConnection, "reply", reply)
        with pytest.raises(Uncertain, match=r"^the request was executed"):
            do(cluster, client.put("key", LARGE, previous=True))

        assert revision + 2 == do(cluster, client.put("other", "")).revision


def test_an_idle_client_frees_its_large_results_even_before_the_upgrade_is_finished():
    with unfinished_cluster(RunSettings(nodes=1), 3) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        client._sessions._ttl_ms = 1_500
        for _ in range(2):
            do(cluster, client.put("key", LARGE, previous=True))
        [replica] = cluster.replicas()

        assert cluster.run_until(lambda: not len(replica.applier.machine), 12 * SECOND // 10)
        do(cluster, client.put("key", ""))
