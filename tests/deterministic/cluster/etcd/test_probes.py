"""etcd's probes and gRPC's health service follow the liveness and the readiness of the node."""

import asyncio
from types import SimpleNamespace
from urllib.parse import parse_qs

import pytest

from quorate.cluster.etcd.probes import NOT_SERVING, SERVICE_UNKNOWN, SERVING, Probes
from quorate.cluster.etcd.status import Code
from quorate.cluster.replica.life_cycle import ReplicaState

LIVENESS = "/livez", "/livez/serializable_read", "/health?exclude=NOSPACE&serializable=true", "/readyz?exclude=linearizable_read&exclude=x"
READINESS = "/readyz", "/readyz/linearizable_read", "/health", "/health?serializable=false"


def get(api, target: str):
    path, _, query = target.partition("?")
    page = api.page(path, parse_qs(query, keep_blank_values=True))
    return page and (page.status, page.body.decode())


async def test_a_node_without_a_leader_is_alive_and_one_with_a_stalled_disk_is_not(node):
    def statuses():
        return [{get(node.api, target)[0] for target in targets} for targets in (LIVENESS, READINESS)]

    assert [{200}, {200}] == statuses()
    node.ready = lambda: (False, "no leader")
    assert [{200}, {503}] == statuses()
    node.health = lambda: (False, "the disk is stalled")
    assert [{503}, {503}] == statuses()


async def test_the_probes_have_the_bodies_of_etcd(node):
    bodies = {"/readyz": "ok\n", "/livez?verbose": "[+]serializable_read ok\nok\n", "/health": '{"health":"true"}'}
    assert bodies == {target: get(node.api, target)[1] for target in bodies}
    assert None is get(node.api, "/livez/linearizable_read")

    node.ready, node.replicas = lambda: (False, "why"), [SimpleNamespace(state=ReplicaState.SUSPENDED)]
    lines = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n[-]linearizable_read failed: why\n"
    assert [(503, lines), (503, '{"health":"false","reason":"why"}')] == [get(node.api, "/readyz"), get(node.api, "/health")]


def test_a_node_that_requires_users_gives_no_reason():
    node = SimpleNamespace(access=SimpleNamespace(is_required=True), health=lambda: (False, "/secret/path"))

    assert (503, "[-]serializable_read failed: reason withheld\n") == get(Probes(node, None, str), "/livez")


async def test_the_health_service_reports_each_change_and_the_stop(node):
    watch, unknown, left = await node.call("HealthWatch"), await node.call("HealthWatch", service="x"), await node.call("HealthWatch")
    await left.cancel()
    for is_ready, status in (False, NOT_SERVING), (True, SERVING):
        node.ready = lambda is_ready=is_ready: (is_ready, "")
        assert status == (await node.call("HealthCheck")).responses[0].status
        await asyncio.sleep(1)
    assert Code.NOT_FOUND == (await node.call("HealthCheck", service="x")).error[0]
    assert ([SERVICE_UNKNOWN], True) == ([response.status for response in unknown.responses], left.is_ended)
    node.api.announce_stop()
    await asyncio.sleep(1)

    assert [SERVING, NOT_SERVING] * 2 == [response.status for response in watch.responses]
    assert Code.UNAVAILABLE == watch.error[0] == unknown.error[0]


@pytest.mark.interpreted("patches EtcdApi._problem")
async def test_a_port_without_streams_checks_nothing(node, monkeypatch):
    await (await node.watch(key=b"a")).cancel()
    await asyncio.sleep(10)
    checks = []
    monkeypatch.setattr(node.api, "_problem", lambda: checks.append("problem"))
    monkeypatch.setattr(node.api._watches, "notify_progress", lambda: checks.append("progress"))
    await asyncio.sleep(10)

    assert [] == checks
