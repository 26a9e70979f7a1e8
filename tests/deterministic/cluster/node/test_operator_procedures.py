"""Procedures from the manual, on complete nodes in virtual time. None of them may split or stall the cluster."""

import re

import pytest

from quorate.cluster.backup.taking import take
from quorate.cluster.config.settings import GroupConfig, TimingConfig
from quorate.cluster.kv_api.commands import encode, get
from quorate.cluster.replicated_log import Consistency
from quorate.errors import ChangeRefused, Unavailable, Uncertain
from quorate.protocols.core import RemoveMember
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.disk import SimulatedDisk
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, allow_growth, do
from tests.support.seeds import first_in_gate


def wipe(host) -> None:
    if host.is_up:
        host.crash(power_loss=False)
    host.disk = SimulatedDisk(host.rng, lambda: None)
    host.start()


def become_ready(cluster: SimulatedCluster) -> bool:
    return cluster.run_until(lambda: all(host.node and host.node.is_serving for host in cluster.hosts.values()), LIMIT)


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_the_only_initial_member_of_a_cluster_that_was_grown_by_force_waits_for_the_running_others(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, nodes=1, joining=2)) as cluster:
        client, _ = cluster.client("c1")
        for name in ("n2", "n3"):
            do(cluster, client.add_member(name, peer_address=f"{name}:7000", client_address=f"{name}:7001", force=True))
            cluster.run_for(SECOND)
        assert become_ready(cluster)
        assert ("bootstrap", True) in [(fact.what, fact.is_alarming) for fact in do(cluster, client.status("n1")).facts]
        first = cluster.hosts["n1"]
        first.crash(power_loss=True)
        first.start()
        assert cluster.run_until(lambda: "set join = true" in first.failure, LIMIT)
        first.disk = SimulatedDisk(first.rng, lambda: None)
        for _ in range(2):  # At the second start, the peers are backing off after a refused handshake.
            first.crash(power_loss=False)
            first.start()
            assert not cluster.run_until(lambda: bool(first.node and first.node.is_serving), 4 * SECOND)

        do(cluster, client.replace_member("n1"))
        assert become_ready(cluster)


@pytest.mark.parametrize(
    ("initial_count", "largest_count", "promote"),
    [(1, 1, True), (1, 1, False), (2, 3, True), pytest.param(3, 5, True, marks=pytest.mark.full)],
)
def test_a_cluster_outgrows_its_initial_members_only_once_they_have_join(initial_count: int, largest_count: int, promote: bool) -> None:
    with quiet_cluster(1, RunSettings(nodes=initial_count, joining=largest_count + 1 - initial_count)) as cluster:
        client, _ = cluster.client("c1")

        def add(name: str) -> None:
            do(cluster, client.add_member(name, peer_address=f"{name}:7000", client_address=f"{name}:7001", promote=promote))
            cluster.run_for(SECOND)

        *allowed, last = list(cluster.hosts)[initial_count:]
        for name in allowed:
            add(name)
        with pytest.raises(ChangeRefused, match=r"n1 would create a second cluster .* set join = true"):
            add(last)
        assert largest_count == len(do(cluster, client.members()))

        allow_growth(cluster)
        add(last)
        assert largest_count + 1 == len(do(cluster, client.members()))


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
@pytest.mark.parametrize("do_they_return", first_in_gate([True, False]))
def test_a_wiped_node_is_replaced_although_all_the_peers_that_it_lists_have_left(engine: str, do_they_return: bool) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, nodes=3, joining=2)) as cluster:
        client, _ = cluster.client("c1")
        for new, old in ("n4", "n1"), ("n5", "n3"):
            do(cluster, client.add_member(new, peer_address=f"{new}:7000", client_address=f"{new}:7001", timeout=20))
            assert cluster.run_until(lambda new=new: cluster.hosts[new].node.is_serving, LIMIT)
            do(cluster, client.remove_member(old, timeout=20))
            cluster.hosts[old].crash(power_loss=False)
        wipe(wiped := cluster.hosts["n2"])
        assert cluster.run_until(lambda: bool(wiped.node and "member replace n2" in wiped.node.ready()[1]), LIMIT)
        assert re.search("replace n2 --endpoints n[45]:7001`", wiped.node.ready()[1])
        retired = [cluster.hosts[name] for name in ("n1", "n3") if do_they_return]
        for host in retired:
            wipe(host)
        assert not cluster.run_until(lambda: any(host.node and host.node.cluster_id for host in (wiped, *retired)), 3 * SECOND)

        do(cluster, client.replace_member("n2", timeout=20))
        assert cluster.run_until(lambda: wiped.node.is_serving, LIMIT)


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
@pytest.mark.parametrize("reason", ["met the old cluster", "join"])
def test_a_node_that_waits_to_be_added_is_not_made_an_initial_member(engine: str, reason: str) -> None:
    """It would count as a voter without ever learning the configuration."""
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        assert become_ready(cluster)
        *waiting, last = cluster.hosts.values()
        configs = [host.config for host in waiting]
        if reason == "join":
            last.crash(power_loss=False)
        for host in waiting:
            host.crash(power_loss=False)
        for host in waiting:
            host.config = host.config.model_copy(update={"join": reason == "join"})
            wipe(host)
        cluster.run_for(3 * SECOND)
        wipe(last)
        assert not cluster.run_until(lambda: bool(last.node and last.node.cluster_id), 3 * SECOND)
        assert "n1 (creates no cluster" in last.node.ready()[1]

        for host, config in zip(waiting, configs):
            host.crash(power_loss=False)
            host.config = config
            host.start()
        assert become_ready(cluster)


def test_a_learner_whose_disk_is_replaced_does_not_become_a_voter() -> None:
    with quiet_cluster(1, RunSettings(nodes=1, joining=1)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001", promote=False))
        assert become_ready(cluster)
        learner = cluster.hosts["n2"]
        learner.crash(power_loss=False)
        learner.disk = SimulatedDisk(learner.rng, lambda: None)
        learner.start()
        cluster.run_for(3 * SECOND)
        do(cluster, client.replace_member("n2"))
        assert become_ready(cluster)
        cluster.run_for(2 * SECOND)

        assert {"n1": True, "n2": False} == {member.name: member.voter for member in do(cluster, client.members())}


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
@pytest.mark.parametrize("is_paused", first_in_gate([False, True]))
def test_a_member_that_the_quorum_needs_is_not_removed(engine: str, is_paused: bool) -> None:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        client, _ = cluster.client("c1")
        assert become_ready(cluster)
        down = min(cluster.hosts.keys() - {cluster.leader()})
        if is_paused:
            cluster.hosts[down].pause()
            cluster.run_for(SECOND)
        else:
            cluster.hosts[down].crash(power_loss=False)
        do(cluster, client.put("x", "1"))
        for name in sorted(cluster.hosts.keys() - {down}):
            with pytest.raises(ChangeRefused, match=f"no response from {down}"):
                do(cluster, client.remove_member(name, timeout=2))

        do(cluster, client.remove_member(down))
        do(cluster, client.put("x", "2"))


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_learner_that_died_after_catching_up_is_not_promoted_into_the_quorum(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, nodes=1, joining=1)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001", promote=False))
        assert become_ready(cluster)
        cluster.hosts["n2"].crash(power_loss=True)
        cluster.run_for(SECOND)

        with pytest.raises(ChangeRefused):
            do(cluster, client.promote_member("n2", timeout=2))
        do(cluster, client.put("x", "1"))


@pytest.mark.parametrize("engine", first_in_gate(("raft", "kraft")))
def test_a_node_with_priority_zero_passes_on_the_writes_that_only_it_has(engine: str) -> None:
    with SimulatedCluster(1, RunSettings(engine=engine)) as cluster:
        cluster.hosts["n3"].config = cluster.hosts["n3"].config.model_copy(update={"priority": 0})
        cluster.start()
        client, _ = cluster.client("c1")
        assert become_ready(cluster)
        cluster.hosts["n2"].crash(power_loss=False)
        do(cluster, client.put("x", "1"))
        cluster.hosts["n1"].crash(power_loss=False)
        cluster.hosts["n2"].start()

        assert cluster.run_until(lambda: cluster.leader() == "n2", LIMIT)
        assert b"1" == do(cluster, client.get("x")).value


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_group_is_added_by_a_rolling_restart_that_waits_for_readiness(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        client, _ = cluster.client("c1")
        assert become_ready(cluster)
        for host in cluster.hosts.values():
            host.crash(power_loss=False)
            host.config = host.config.model_copy(update={"groups": {"orders": GroupConfig()}})
            host.start()
            assert become_ready(cluster)

        do(cluster, client.group("orders").put("x", "1"))


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_leader_does_not_read_from_a_lease_that_is_longer_than_its_peers_respect(engine: str) -> None:
    with SimulatedCluster(1, RunSettings(engine=engine)) as cluster:
        timing = TimingConfig(election_timeout_ms=6_000, heartbeat_ms=50, lease_ms=3_000)
        first = cluster.hosts["n1"]
        first.config = first.config.model_copy(update={"timing": timing})
        cluster.start()
        client, _ = cluster.client("c1")
        assert become_ready(cluster)
        do(cluster, client.transfer_leadership(to="n1", timeout=5))
        do(cluster, client.get("x", consistency=Consistency.LEADER))
        old, *others = cluster.replicas()
        cluster.cut([pair for pair in cluster.links() if "n1" in pair])
        assert cluster.run_until(lambda: any(replica.applier.index > old.applier.index for replica in others), LIMIT)

        assert old.is_leader and first.process is not None
        read = first.process.spawn(old.query(encode(get(b"x")), timeout=0.5, consistency=Consistency.LEADER))
        assert cluster.run_until(read.done, LIMIT)
        assert isinstance(read.exception(), Uncertain)


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
@pytest.mark.parametrize("leaving", first_in_gate([("n3", "n2"), ("n1", "n2"), ("n1", "n3")]))
def test_a_node_can_be_stopped_as_soon_as_the_client_has_removed_it(engine: str, leaving: tuple[str, ...]) -> None:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        client, _ = cluster.client("c1")
        assert become_ready(cluster)
        for name in leaving:
            do(cluster, client.remove_member(name, timeout=20))
            cluster.hosts[name].crash(power_loss=True)
        cluster.run_for(3 * SECOND)

        (last,) = (host.node for host in cluster.hosts.values() if host.name not in leaving)
        assert cluster.run_until(lambda: last.is_serving, LIMIT), last.ready()
        do(cluster, client.group("_topics").remove_member(leaving[0]))


def add_group(cluster: SimulatedCluster, *names: str) -> None:
    for host in (cluster.hosts[name] for name in names):
        host.crash(power_loss=False)
        host.config = host.config.model_copy(update={"groups": {"orders": GroupConfig()}})
        host.start()


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_removed_node_does_not_stay_a_voter_of_a_new_group(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        client, _ = cluster.client("c1")
        assert become_ready(cluster)
        do(cluster, client.remove_member("n3"))
        cluster.hosts["n3"].crash(power_loss=False)
        add_group(cluster, "n1", "n2")
        do(cluster, client.group("orders").put("x", "1", timeout=20))

        assert cluster.run_until(lambda: {("n1", "n2")} == {each.core.configuration.names for each in cluster.replicas("orders")}, LIMIT)


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_node_is_not_ready_with_a_new_group_that_cannot_start_or_lacks_the_node(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine, nodes=2, joining=1)) as cluster:
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n3", peer_address="n3:7000", client_address="n3:7001"))
        assert become_ready(cluster)
        do(cluster, client.remove_member("n2"))
        add_group(cluster, "n1", "n3")
        do(cluster, client.put("x", "1", timeout=20))

        initial, later = cluster.hosts["n1"].node, cluster.hosts["n3"].node
        assert cluster.run_until(lambda: "needs a majority of the initial members (n1, n2)" in initial.ready()[1], LIMIT)
        assert cluster.run_until(lambda: "orders: this node is not in the group" in later.ready()[1], LIMIT)


@pytest.mark.parametrize("other", ["running", "crashed", "paused"])
def test_a_new_client_backs_up_a_node_that_is_given_by_its_address(other: str) -> None:
    async def discard(data: bytes) -> None:
        pass

    with quiet_cluster(1, RunSettings()) as cluster:
        assert become_ready(cluster)
        source, second = (host for host in cluster.hosts.values() if host.name != cluster.leader())
        {"running": lambda: None, "crashed": lambda: second.crash(power_loss=True), "paused": second.pause}[other]()
        client, _ = cluster.client("c1", endpoints=[source.address, second.address])

        assert "default" in do(cluster, take(client, discard, node=source.address, taken_unix_ms=0, timeout=10)).groups


def test_a_node_that_has_never_heard_of_a_group_gives_no_backup() -> None:
    async def discard(data: bytes) -> None:
        pass

    with quiet_cluster(1, RunSettings(nodes=1, joining=1)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001"))
        add_group(cluster, "n1")
        do(cluster, client.group("orders").put("x", "1"))
        assert become_ready(cluster)

        with pytest.raises(Unavailable, match="missing: orders"):
            do(cluster, take(client, discard, node="n2", taken_unix_ms=0, timeout=10))


def test_a_member_that_is_removed_soon_after_it_joined_does_not_return_to_a_service_group() -> None:
    with quiet_cluster(1, RunSettings(nodes=1, joining=1)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        do(cluster, client.group("_topics").start())
        for group in ("_topics", "_transactions", "default"):
            do(cluster, client.group(group).add_member("n2", peer_address="n2:7000", client_address="n2:7001"))
        cluster.run_for(SECOND)
        do(cluster, client.group("_topics").remove_member("n2"))

        assert not cluster.run_until(lambda: "n2" in cluster.hosts["n1"].node.groups["_topics"].core.configuration.names, 2 * SECOND)


def test_the_only_voter_can_be_removed_right_after_its_successor_is_promoted() -> None:
    with quiet_cluster(1, RunSettings(nodes=1, joining=1)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001", promote=False))
        assert become_ready(cluster)
        do(cluster, client.promote_member("n2"))
        do(cluster, client.remove_member("n1"))

        assert {("n2",)} == {replica.core.configuration.names for replica in cluster.hosts["n2"].node.replicas}


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_new_leader_does_not_count_on_its_paused_predecessor_for_a_removal(engine: str) -> None:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        assert become_ready(cluster)
        paused = cluster.leader()
        others = [replica for replica in cluster.replicas() if replica.node != paused]
        client, _ = cluster.client("c1")
        do(cluster, client.put("x", "0"))
        cluster.hosts[paused].pause()
        assert cluster.run_until(lambda: any(replica.is_leader for replica in others), LIMIT)
        do(cluster, client.put("x", "1"))

        with pytest.raises(ChangeRefused, match=f"no response from {paused}"):
            do(cluster, client.reconfigure(RemoveMember(others[0].node), timeout=2))
        do(cluster, client.remove_member(paused))
        do(cluster, client.put("x", "2"))


@pytest.mark.parametrize("engine", first_in_gate(("raft", "kraft")))
def test_the_last_voter_that_can_be_elected_is_not_removed(engine: str) -> None:
    with SimulatedCluster(1, RunSettings(engine=engine)) as cluster:
        for host in (cluster.hosts["n2"], cluster.hosts["n3"]):
            host.config = host.config.model_copy(update={"priority": 0})
        cluster.start()
        client, _ = cluster.client("c1")
        assert become_ready(cluster)

        with pytest.raises(ChangeRefused, match="priority 0"):
            do(cluster, client.remove_member("n1", timeout=2))
        do(cluster, client.remove_member("n2"))
