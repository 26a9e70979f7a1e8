"""A faulty or endless request handler neither stops a node nor keeps it from stopping."""

import asyncio

import pytest

from quorate.cluster.node.process.main import STOP_WITHIN_S
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANYBODY
from quorate.errors import Uncertain
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet


@pytest.fixture
def cluster():
    with quiet_cluster(1, RunSettings(nodes=1)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        yield cluster


@pytest.mark.parametrize("is_coroutine", [True, False])
@pytest.mark.parametrize(("result", "kind"), [(lambda: {}["secret"], "KeyError"), (object, "TypeError")])
def test_a_bug_in_a_handler_fails_only_its_request(cluster, is_coroutine, result, kind) -> None:
    node = cluster.hosts["n1"].node

    async def work():
        return result()

    def handle(connection, id):
        node.answer(connection, id, work()) if is_coroutine else connection.reply(id, result())

    node.ports.methods["faulty"] = Method(handle, (), ANYBODY)
    client, _ = cluster.client("c1")
    with pytest.raises(Uncertain, match=f"unexpected {kind}") as raised:
        do(cluster, client.call("faulty"))

    assert "secret" not in str(raised.value)
    assert node.is_serving
    assert {0} == {connection.in_flight for connection in node.ports.connections}


def test_a_node_stops_although_a_request_never_ends(cluster) -> None:
    host = cluster.hosts["n1"]
    host.node.ports.methods["endless"] = Method(lambda *request: host.node.answer(*request, asyncio.Event().wait()), (), ANYBODY)
    client, _ = cluster.client("c1")
    with pytest.raises(Uncertain):
        do(cluster, client.call("endless", timeout=0.1))
    host.stop()

    assert cluster.run_until(lambda: not host.is_up, int(STOP_WITHIN_S * SECOND))
    assert "" == host.failure
