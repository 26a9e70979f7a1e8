"""Many groups on complete nodes in virtual time, where all counts are exact."""

import asyncio
from collections.abc import Coroutine

import pytest

from quorate.cluster.client import Client
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.node.engines import MANY_GROUPS
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.snapshotting import AUTOMATIC_COUNT_MAX
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.storage.snapshots import SnapshotStore, SnapshotWriter
from quorate.protocols.core import Configuration, NodeId
from quorate.protocols.raft.engine import Raft
from quorate.protocols.shared.sleeping import SleepReports
from quorate.protocols.shared.voting.state import Leader
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings

BEATS = 20
"""Heartbeats per second, at the 50 ms interval of RunSettings."""
READS = 200


def all_led(cluster: SimulatedCluster, *, but: NodeId = "") -> bool:
    return all(cluster.leader(group) not in (None, but) for group in cluster.groups)


def leading(cluster: SimulatedCluster, group: str) -> tuple[Replica, Leader[object]]:  # type: ignore[type-var]
    [found] = [replica for replica in cluster.replicas(group) if replica.node == cluster.leader(group)]
    assert isinstance(found.core, Raft) and isinstance(found.core.state.role, Leader)
    return found, found.core.state.role  # type: ignore[return-value]


def gather_all(cluster: SimulatedCluster, work: Coroutine[object, object, None]) -> None:
    process = next(process for process in cluster.loop.processes if process.name == "c1")
    task = process.spawn(work)
    assert cluster.run_until(task.done, 10 * SECOND)
    task.result()


def hosted(cluster: SimulatedCluster) -> set[str]:
    """The hosted groups, including those of services."""
    return {group for host in cluster.hosts.values() if host.node is not None for group in host.node.groups}


def frames(cluster: SimulatedCluster) -> dict[NodeId, int]:
    return {name: host.node.opened.network.frame_count for name, host in cluster.hosts.items() if host.node is not None}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("groups", [0, 1, 30])
def test_any_number_of_awake_groups_cost_one_frame_each_way_per_node_pair(groups: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.peers.clocks.INTERVAL_S", 3_600)  # These frames belong to no group.
    monkeypatch.setattr(SleepReports, "report", lambda self, peers: None)  # Neither do these, and the groups stay awake without them.
    with quiet_cluster(1, RunSettings(groups=groups)) as cluster:
        assert cluster.run_until(lambda: all_led(cluster), 5 * SECOND)
        cluster.run_for(SECOND)  # the last commit is announced, and the cluster becomes idle
        before = frames(cluster)
        cluster.run_for(SECOND)
        after = frames(cluster)
        leaders = {cluster.leader(group) for group in hosted(cluster)}

    sent = sum(after.values()) - sum(before.values())
    # Each leading node exchanges heartbeats with its two followers, once for all the groups that it leads.
    assert abs(4 * BEATS * len(leaders) - sent) <= 4 * len(leaders), (sent, leaders)


@pytest.mark.full
def test_many_awake_groups_send_a_third_of_the_heartbeats_and_need_few_turns() -> None:
    def counts() -> tuple[int, int]:
        nodes = [host.node for host in cluster.hosts.values() if host.node is not None]
        turns = sum(replica.driver.turn_count for node in nodes for replica in node.groups.values())
        return sum(node.opened.network.sent_count for node in nodes), turns

    with quiet_cluster(1, RunSettings(groups=MANY_GROUPS, timing=TimingConfig(idle_groups_sleep=False))) as cluster:
        assert cluster.run_until(lambda: all_led(cluster), 5 * SECOND)
        cluster.run_for(3 * SECOND)
        before = counts()
        cluster.run_for(3 * SECOND)
        messages, turns = ((after - earlier) / len(hosted(cluster)) for earlier, after in zip(before, counts(), strict=True))

    # Each of the ten rounds has two heartbeats and two replies, but only one turn. A follower needs one turn per election timeout.
    assert 36 <= messages <= 44
    assert turns <= 10 + 2 * 4


def test_many_reads_share_one_round_and_lease_reads_need_none() -> None:
    with quiet_cluster(2, RunSettings(groups=2)) as cluster:
        client, _ = cluster.client("c1")
        groups = "default", *cluster.settings.group_names  # the groups that hold keys

        async def ask(consistency: Consistency) -> None:
            for group in groups:
                await client.group(group).put("x", group)
            rounds = {group: leading(cluster, group)[1].round for group in groups}
            reads = [client.group(group).get("x", consistency=consistency) for group in groups for _ in range(READS)]
            values = [item.text for item in await asyncio.gather(*reads) if item is not None]
            assert [group for group in groups for _ in range(READS)] == values
            used.append(max(leading(cluster, group)[1].round - rounds[group] for group in groups))

        used: list[int] = []
        gather_all(cluster, ask(Consistency.LINEARIZABLE))
        gather_all(cluster, ask(Consistency.LEADER))

    shared, leased = used
    assert 1 <= shared <= 2, f"{READS} reads took {shared} rounds"
    assert leased <= 1, "at most a heartbeat fell into this time"


@pytest.mark.full
def test_many_groups_fail_over_as_fast_as_one() -> None:
    """All elections run concurrently: their votes share log writes, and no group waits for another's."""
    took = {}
    for groups in (1, 40):
        with quiet_cluster(3, RunSettings(groups=groups)) as cluster:
            assert cluster.run_until(lambda: all_led(cluster), 5 * SECOND)  # used before the next round
            client, _ = cluster.client("c1")
            gather_all(cluster, lead_all(client, cluster, "n1"))
            assert {"n1"} == {cluster.leader(group) for group in cluster.groups}
            began = cluster.loop.now_ns
            cluster.hosts["n1"].crash(power_loss=False)
            assert cluster.run_until(lambda: all_led(cluster, but="n1"), 5 * SECOND)
            took[groups] = cluster.loop.now_ns - began

    assert took[40] < took[1] + 300_000_000, took  # an election timeout: as if all but a few had won at their first attempt


@pytest.mark.full
def test_groups_whose_snapshots_are_due_together_take_only_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    create, begun, running = SnapshotStore.create, [], []
    with quiet_cluster(4, RunSettings(groups=3 * AUTOMATIC_COUNT_MAX)) as cluster:
        assert cluster.run_until(lambda: all_led(cluster), 5 * SECOND)
        cluster.run_for(SECOND)
        replicas = [replica for group in cluster.groups for replica in cluster.replicas(group) if replica.node == "n1"]

        def recorded(store: SnapshotStore, index: int, term: int, configuration: Configuration) -> SnapshotWriter:
            begun.append(store)
            running.append(len(begun) - sum(replica.snapshots.index > 0 for replica in replicas))
            return create(store, index, term, configuration)

        async def make_due() -> None:
            for replica in replicas:
                replica.snapshots.take_soon()

        monkeypatch.setattr(SnapshotStore, "create", recorded)
        next(process for process in cluster.loop.processes if process.name == "n1").spawn(make_due())
        assert cluster.run_until(lambda: all(replica.snapshots.index for replica in replicas), 5 * SECOND)

    assert AUTOMATIC_COUNT_MAX == max(running)


async def lead_all(client: Client, cluster: SimulatedCluster, node: NodeId) -> None:
    for group in cluster.groups:
        await client.group(group).transfer_leadership(to=node)
