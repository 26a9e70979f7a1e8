"""Whole nodes whose disks and links are all slow or stalled, in virtual time."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from quorate import Uncertain
from quorate.testkit.engine_simulator.swarm import Slowness
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import do, is_quiet
from tests.support.seeds import first_in_gate


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("disks", first_in_gate((1.2, 5)))
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_transfer_succeeds_although_all_disks_are_slow(engine: str, disks: float) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, timeout_ms=50_000)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        do(cluster, client.put("key", "fast"))
        cluster.slow_down(Slowness(disks=disks))
        do(cluster, client.put("key", "slow"))
        successor = min(cluster.hosts.keys() - {cluster.leader()})
        do(cluster, client.transfer_leadership(to=successor))
        do(cluster, client.put("key", "transferred"))
        assert successor == cluster.leader()


@pytest.mark.exhaustive(keep=5)
@pytest.mark.full
@pytest.mark.parametrize("slowness", [Slowness(disks=5), Slowness(links=2.5), Slowness(5, 5)], ids=repr)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_slow_cluster_accepts_writes_after_its_leader_has_crashed(engine: str, slowness: Slowness) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, timeout_ms=50_000)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        do(cluster, client.put("key", "fast"))
        cluster.slow_down(slowness)
        cluster.hosts[cluster.leader()].crash(power_loss=False)
        assert cluster.run_until(lambda: cluster.leader() is not None, 100 * SECOND)
        do(cluster, client.put("key", "slow"))


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_link_reconnects_although_its_round_trip_exceeds_the_timeout_of_a_handshake(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, nodes=2)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), 30 * SECOND)
        link = cluster.hosts["n1"].node.opened.network.links["n2"]
        cluster.slow_down(Slowness(links=5))
        cluster.hosts["n1"].process.call(lambda: link.drop("a test has closed it"))
        assert cluster.run_until(lambda: not link.is_up, SECOND)
        assert cluster.run_until(lambda: link.is_up, 30 * SECOND)


def test_a_tunnel_opens_although_its_round_trip_exceeds_the_timeout_of_a_handshake() -> None:
    with quiet_cluster(1, RunSettings(nodes=2)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), 30 * SECOND)
        host = cluster.hosts["n1"]
        cluster.slow_down(Slowness(links=5))

        async def count_failures() -> int:
            for count in range(10):
                with suppress(ConnectionError):
                    await host.node.opened.network.tunnel_to("n2")(asyncio.Protocol())
                    return count
            return 10

        attempts = host.process.spawn(count_failures())
        assert cluster.run_until(attempts.done, 60 * SECOND)
        assert 0 < attempts.result() < 10


@pytest.mark.parametrize("nodes", first_in_gate((3, 2, 5)))
def test_a_stall_of_all_disks_fails_the_readiness_probes_but_no_liveness_probe(nodes: int) -> None:
    with quiet_cluster(1, RunSettings(nodes=nodes)) as cluster:
        hosts = cluster.hosts.values()
        assert cluster.run_until(lambda: is_quiet(cluster), 30 * SECOND)
        for host in hosts:
            host.disk.is_stalled = True
        assert not cluster.run_until(lambda: not all(host.node.health()[0] for host in hosts), 5 * SECOND)
        assert not any(host.node.ready()[0] for host in hosts)
        cluster.heal()
        assert cluster.run_until(lambda: all(host.node.ready()[0] for host in hosts), 30 * SECOND)


@pytest.mark.parametrize("is_executed", [True, False])
@pytest.mark.interpreted("patches Requests.send")
def test_a_transfer_whose_response_is_lost_succeeds_only_if_the_leader_has_changed(is_executed: bool, monkeypatch) -> None:
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        send = client._requests.send

        async def lose_response(connection, method, *arguments, **options):
            if method != "transfer":
                return await send(connection, method, *arguments, **options)
            if is_executed:
                await send(connection, method, *arguments, **options)
            connection.abort("the node is not responding")
            raise Uncertain("the node is not responding")

        monkeypatch.setattr(client._requests, "send", lose_response)
        with nullcontext() if is_executed else pytest.raises(Uncertain):
            do(cluster, client.transfer_leadership())
