"""Service groups on complete nodes in virtual time. Each is created once, with the current members, despite crashes."""

import pytest

from quorate.cluster.kv_api.commands import encode
from quorate.cluster.replica.group_machine import version_mark
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.errors import BadRequest
from quorate.protocols.core import NodeId
from quorate.protocols.shared.sessions import plain
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import GROUP, LIMIT, do, install_words, is_quiet, removed, restart
from tests.support.seeds import first_in_gate

__all__ = ["install_words"]


def names(cluster: SimulatedCluster, group: str) -> dict[NodeId, tuple[NodeId, ...]]:
    return {replica.node: replica.core.configuration.names for replica in cluster.replicas(group)}


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_group_created_after_a_membership_change_starts_with_the_current_members(install_words, engine: str) -> None:
    """The nodes ran without the service first; it is installed while they are stopped."""
    with quiet_cluster(1, RunSettings(engine=engine, joining=1)) as cluster:
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n4", peer_address="n4:7000", client_address="n4:7001", promote=True))
        assert cluster.run_until(lambda: all("n4" in replica.core.configuration.voters for replica in cluster.replicas()), LIMIT)
        do(cluster, removed(client, "n1"))
        assert cluster.run_until(lambda: list(names(cluster, "default").values()).count(("n2", "n3", "n4")) >= 3, LIMIT)
        install_words()
        restart(cluster, but="n1")
        assert cluster.run_until(lambda: cluster.leader(GROUP) is not None and len(names(cluster, GROUP)) >= 3, LIMIT)

        assert {("n2", "n3", "n4")} == set(names(cluster, GROUP).values())
        assert b"1" == do(cluster, client.group(GROUP).propose(b"word", timeout=20))


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("steps", range(14))
def test_a_power_failure_during_group_creation_leaves_exactly_one_group(install_words, steps: int) -> None:
    """Each node's disk stops a given number of steps after the first node learns that the group is created."""
    install_words()
    with SimulatedCluster(steps, RunSettings()) as cluster:
        cluster.start()
        client, _ = cluster.client("c1")
        machines = lambda: [replica.applier.machine for replica in cluster.replicas()]  # noqa: E731
        assert cluster.run_until(lambda: any(machine.created_groups for machine in machines()), LIMIT)
        for host in cluster.hosts.values():
            host.disk.crash_within(steps)
        cluster.run_for(SECOND)
        cluster.heal()

        assert b"1" == do(cluster, client.group(GROUP).propose(b"word", timeout=20))
        assert cluster.run_until(lambda: len(names(cluster, GROUP)) == 3 and cluster.has_converged(), LIMIT)
        assert {("n1", "n2", "n3")} == set(names(cluster, GROUP).values())
        restart(cluster)
        assert cluster.run_until(lambda: len(list(cluster.replicas())) == 3, LIMIT)
        assert 3 == len(names(cluster, GROUP)), "hosted at once, without waiting for the default group's leader"


@pytest.mark.full
def test_a_service_group_follows_the_membership_of_the_default_group(install_words) -> None:
    install_words()
    with quiet_cluster(1, RunSettings(joining=1)) as cluster:
        client, _ = cluster.client("c1")
        assert cluster.run_until(lambda: cluster.leader(GROUP) is not None, LIMIT)
        leader = cluster.leader(GROUP)
        assert leader is not None
        do(cluster, client.put("x", "1"))
        for name in ("n1", "n2", "n3"):  # so that the new node learns of the group from a snapshot
            do(cluster, client.snapshot(name))
        do(cluster, client.add_member("n4", peer_address="n4:7000", client_address="n4:7001", promote=True))
        do(cluster, removed(client, leader))
        rest = tuple(name for name in ("n1", "n2", "n3", "n4") if name != leader)

        def follow() -> bool:
            return all(replica.core.configuration.voters == set(rest) for replica in cluster.replicas(GROUP) if replica.node != leader)

        assert cluster.run_until(follow, 2 * LIMIT), names(cluster, GROUP)


def test_an_unknown_command_is_refused_and_changes_no_node() -> None:
    with quiet_cluster(1) as cluster:
        client, _ = cluster.client("c1")
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        before = cluster.states()

        async def propose() -> None:
            with pytest.raises(BadRequest, match="does not support the command"):
                await client.propose(encode((99, b"key")), timeout=5)
            await client.close()

        do(cluster, propose())
        assert cluster.run_until(cluster.has_converged, LIMIT)
        assert before == cluster.states()


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("written", [version_mark(COMMANDS_VERSION + 1, 0), plain(encode((99, b"key")))])
def test_an_entry_from_a_newer_release_stops_the_nodes_that_apply_it_and_changes_no_state(written: bytes) -> None:
    """The last node has no quorum left to commit the entry, so it never applies it."""
    with quiet_cluster(1) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        before = cluster.states()
        leader = next(replica for replica in cluster.replicas() if replica.node == cluster.leader())
        leader.driver.feed(lambda: leader.core.propose(written, leader._new_origin()))
        cluster.run_for(LIMIT)
        failures = [replica.failure for replica in cluster.replicas() if replica.failure]

        assert len(failures) >= 2 and all("UnknownCommands: the log contains" in failure for failure in failures)
        assert before == cluster.states()
