"""Nodes that are low on disk, in virtual time."""

import pytest
from msgpack import packb

from quorate import Lock, Overloaded
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import codes, commands
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from quorate.transactions.model.commands import Command
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.topics.operations import Operation
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.deterministic.cluster.node.steps import do
from tests.support.seeds import first_in_gate


def leave_free(cluster: SimulatedCluster, mib: int, *names: str) -> None:
    for name in names:
        cluster.hosts[name].free_bytes = mib << 20
    cluster.run_for(3 * SECOND)


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_one_node_with_low_disk_space_transfers_its_leaderships_and_writes_continue(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, reserve_mib=256)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        low = cluster.leader()
        leave_free(cluster, 255, low)

        assert cluster.run_until(lambda: not {low, None} & set(map(cluster.leader, cluster.groups)), 10 * SECOND)
        assert do(cluster, client.put("key", "value")).revision


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("low", [("n1", "n2"), ("n1", "n2", "n3")])
def test_a_majority_with_low_disk_space_refuses_new_data_until_space_is_freed(low: tuple[str, ...]) -> None:
    with quiet_cluster(1, RunSettings(reserve_mib=256)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        do(cluster, client.put("old", "value"))
        grant = do(cluster, Lock("held", on=client).acquire())
        leave_free(cluster, 255, *low)
        terms = [replica.core.status.term for replica in cluster.replicas()]

        with pytest.raises(Overloaded, match=f"low on disk: {', '.join(low)}"):
            do(cluster, client.put("new", "value"))
        do(cluster, client.delete("old"))
        do(cluster, grant.release())
        assert () == do(cluster, client.range()).items
        leave_free(cluster, 257, *low)
        with pytest.raises(Overloaded):
            do(cluster, client.put("new", "value"))
        assert terms == [replica.core.status.term for replica in cluster.replicas()]

        leave_free(cluster, 300, *low[1:])
        assert do(cluster, client.put("new", "value")).revision


def test_deletions_free_disk_space_while_writes_are_refused() -> None:
    with quiet_cluster(1, RunSettings(nodes=1, reserve_mib=256)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        do(cluster, client.put("large", bytes(1 << 20)))
        do(cluster, client.snapshot())
        leave_free(cluster, 100, "n1")
        do(cluster, client.delete("large"))
        do(cluster, client.compact(2))
        disk, folder = cluster.hosts["n1"].disk, "/data/snapshots/default"
        large = set(disk.list(folder))

        assert cluster.run_until(lambda: large.isdisjoint(disk.list(folder)), 20 * SECOND)
        assert next(cluster.replicas()).snapshots.newest.size < 1_000


@pytest.mark.full
@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
@pytest.mark.parametrize("low_count", first_in_gate([1, 3]))
def test_a_node_with_low_disk_space_deletes_a_larger_superseded_snapshot(engine: str, low_count: int) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, reserve_mib=256)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        do(cluster, client.put("large", bytes(1 << 20)))
        do(cluster, client.snapshot())
        leader = cluster.leader()
        disk, folder = cluster.hosts[leader].disk, "/data/snapshots/default"
        large = set(disk.list(folder))
        do(cluster, client.delete("large"))
        do(cluster, client.compact(2))
        do(cluster, client.snapshot())
        assert not large.isdisjoint(disk.list(folder))
        leave_free(cluster, 100, *([leader] if low_count == 1 else cluster.hosts))

        assert cluster.run_until(lambda: large.isdisjoint(disk.list(folder)), 30 * SECOND)


def test_machines_distinguish_commands_that_add_data_from_those_that_do_not() -> None:
    put, delete = commands.put("k", "v"), commands.delete("k")
    keys, coordinator, topics = KeyValueMachine(), CoordinatorMachine(), TopicsMachine()
    for machine, adding, other in (
        (keys, commands.transaction([], [delete], [put]), commands.transaction([], [delete], [commands.get("k")])),
        (keys, commands.compare_and_swap("k", 1, ""), commands.compare_and_swap("k", 1, None)),
        (keys, commands.lease_grant(1_000), commands.lease_revoke(1)),
        (keys, [codes.LEASE_GRANT_TO], commands.compact(1)),
        (keys, commands.prepare("b", 0, [], [], [(b"k", b"", 0)]), commands.finish("b", 0, commit=True)),
        (keys, commands.prepare("b", 0, [], [], [(b"k", None, 0), (b"l", b"v", 0)]), commands.prepare("b", 0, [], [], [(b"k", None, 0)])),
        (coordinator, [Command.REGISTER, "gid", [bytes(2_000)]], [Command.REGISTER, "gid", [bytes(500)]]),
        (coordinator, [Command.BEGIN], [Command.DECIDE]),
        (coordinator, [Command.LOCK, "gid", "worker", 1_000], [Command.LOCK, "gid", "worker", 0]),
        (topics, [[Operation.DONE], [Operation.SEND]], [[Operation.DONE], [Operation.DECIDE]]),
    ):
        tried = [each if machine is keys else stamped(0, each) for each in (packb(adding), packb(other), b"\xc1", b"\x07")]

        assert [True, False, True, True] == list(map(machine.adds_data, tried)), adding
