"""Members at new addresses, on whole nodes in virtual time."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from quorate.errors import BadRequest, ChangeRefused
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet, listen_at, restart


@contextmanager
def settled(engine: str = "raft") -> Iterator[SimulatedCluster]:
    with quiet_cluster(1, RunSettings(engine=engine, groups=2)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        yield cluster


def list_all_at(host: Host, **ports: int) -> None:
    members = {
        name: member.model_copy(update={kind: f"{name}:{port}" for kind, port in ports.items()})
        for name, member in host.config.members.items()
    }
    host.config = host.config.model_copy(update={"members": members})


def recorded(cluster: SimulatedCluster, name: str) -> set[tuple[object, ...]]:
    """The addresses that are recorded in any group on any node."""
    members = [replica.core.configuration.get(name) for group in cluster.groups for replica in cluster.replicas(group)]
    return {(member.number, member.voter, *member.addresses) for member in members if member is not None}


def is_at(cluster: SimulatedCluster, name: str, port: int) -> bool:
    return {(int(name[1:]), True, f"{name}:{port}", f"{name}:{port + 1}")} == recorded(cluster, name)


@pytest.mark.parametrize("engine", [each if each == "raft" else pytest.param(each, marks=pytest.mark.full) for each in CONSENSUS])
def test_one_member_and_then_all_members_change_their_addresses(engine: str) -> None:
    with settled(engine) as cluster:
        client, _ = cluster.client("c1")
        do(cluster, client.put("x", "1"))
        moving = cluster.hosts[cluster.leader()]
        moving.crash(power_loss=True)
        listen_at(moving, 8000)
        moving.start()
        assert cluster.run_until(lambda: is_at(cluster, moving.name, 8000) and is_quiet(cluster), LIMIT)
        if cluster.leader() != moving.name:
            do(cluster, client.put("x", "2", timeout=20))
            do(cluster, client.transfer_leadership(to=moving.name, timeout=20))
        do(cluster, client.put("x", "by a client that knew the old address", timeout=20))
        assert moving.name == cluster.leader()

        for host in cluster.hosts.values():
            listen_at(host, 9000)
            list_all_at(host, peer=9000, client=9001)
        restart(cluster)

        assert cluster.run_until(lambda: all(is_at(cluster, name, 9000) for name in cluster.hosts) and is_quiet(cluster), LIMIT)
        assert 1 == len(set(cluster.states().values()))


def test_two_members_that_move_at_once_find_each_other_through_the_third() -> None:
    """The third member lags, so one of the two leads. It gets no hello from the other unless they find each other."""
    with settled() as cluster:
        client, _ = cluster.client("c1")
        *moving, staying = cluster.hosts.values()
        staying.crash(power_loss=False)
        do(cluster, client.put("x", "1", timeout=20))
        for host in moving:
            listen_at(host, 8000)
        restart(cluster)

        assert cluster.run_until(lambda: all(is_at(cluster, host.name, 8000) for host in moving) and is_quiet(cluster), LIMIT)


def test_a_manual_move_reaches_all_groups_and_lasts_until_the_member_restarts() -> None:
    with settled() as cluster:
        client, _ = cluster.client("c1")
        name = min(cluster.hosts.keys() - {cluster.leader()})
        with pytest.raises(ChangeRefused, match="n9 is not a member"):
            do(cluster, client.move_member("n9", peer_address="n9:1"))
        with pytest.raises(BadRequest, match="cannot be dialed by other machines"):
            do(cluster, client.move_member(name, peer_address="0.0.0.0:1"))

        do(cluster, client.move_member(name, peer_address=f"{name}:8000"))
        do(cluster, client.move_member(name, client_address=f"{name}:8001"))
        cluster.run_for(2 * SECOND)
        assert is_at(cluster, name, 8000)

        cluster.hosts[name].crash(power_loss=False)
        cluster.hosts[name].start()
        assert cluster.run_until(lambda: is_at(cluster, name, 7000), LIMIT)


def test_members_behind_a_proxy_keep_the_addresses_under_which_they_are_listed() -> None:
    with SimulatedCluster(1) as cluster:
        for host in cluster.hosts.values():
            list_all_at(host, client=443)
        for _ in range(2):
            restart(cluster)
            assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
            cluster.run_for(SECOND)

            assert {(1, True, "n1:7000", "n1:443")} == recorded(cluster, "n1")
