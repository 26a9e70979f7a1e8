"""A rolling restart under load fails no request, even for a client that cannot retry a write whose outcome is unknown."""

import asyncio

import pytest

from quorate.cluster.node.ports import Ports
from quorate.cluster.node.process.main import STOP_WITHIN_S
from quorate.errors import QuorateError, Unavailable, Uncertain
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet
from tests.support.seeds import first_in_gate

SLOW = Rule(delay_ns=10 * MILLISECOND, jitter_ns=5 * MILLISECOND)


class Load:
    """Writers that never pause and have no session."""

    def __init__(self, cluster: SimulatedCluster, link: Rule = SLOW) -> None:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        self.cluster = cluster
        self.client, process = cluster.client("c1", exactly_once=False)
        cluster.set([pair for name in cluster.hosts for pair in (("c1", name), (name, "c1"))], link)
        self.written_count, self.failures, self._is_on = 0, set(), True
        self._tasks = [process.spawn(self._write(number)) for number in range(4)]
        assert cluster.run_until(lambda: self.written_count > 8, LIMIT)

    async def _write(self, number: int) -> None:
        await self.client.put("key", "")
        self.written_count += 1
        await asyncio.sleep(number * 0.007)
        while self._is_on:
            try:
                await self.client.put("key", "")
                self.written_count += 1
            except QuorateError as error:
                self.failures.add(type(error))

    def end(self) -> set[type]:
        """Returns the kinds of failures. If all were definite, it checks that only the acknowledged writes were applied."""
        self._is_on = False
        assert self.cluster.run_until(lambda: all(task.done() for task in self._tasks), LIMIT)
        assert Uncertain in self.failures or self.written_count == do(self.cluster, self.client.get("key")).version
        return self.failures


def stop(cluster: SimulatedCluster, name: str) -> None:
    host = cluster.hosts[name]
    host.stop()
    assert cluster.run_until(lambda: not host.is_up, int(STOP_WITHIN_S * SECOND))
    assert "" == host.failure


def restart(cluster: SimulatedCluster, name: str) -> None:
    stop(cluster, name)
    host = cluster.hosts[name]
    host.start()
    assert cluster.run_until(lambda: host.node is not None and host.node.is_serving, LIMIT)


def failures_of_rolling_restart(seed: int, settings: RunSettings, link: Rule = SLOW) -> set[type]:
    with quiet_cluster(seed, settings) as cluster:
        load = Load(cluster, link)
        for name in sorted(cluster.hosts, key=lambda name: name != cluster.leader()):
            restart(cluster, name)
        return load.end()


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_rolling_restart_fails_no_write(engine: str) -> None:
    assert set() == failures_of_rolling_restart(1, RunSettings(engine=engine))


@pytest.mark.full
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_rolling_restart_with_slow_disks_and_links_fails_no_write(engine: str, seed: int) -> None:
    settings = RunSettings(engine=engine, nodes=3 + seed % 2 * 2, rule=SLOW, fsync_ns=seed * 10 * MILLISECOND, groups=2, timeout_ms=5_000)
    assert set() == failures_of_rolling_restart(seed, settings)


def test_a_single_node_finishes_the_writes_that_it_has_accepted() -> None:
    assert set() == failures_of_rolling_restart(1, RunSettings(nodes=1, fsync_ns=50 * MILLISECOND))


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.full)])
def test_writes_fail_if_the_client_port_is_not_drained(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Ports, "drain_clients", lambda *_: asyncio.sleep(0))
    assert {Uncertain} == failures_of_rolling_restart(1, RunSettings(nodes=nodes))


@pytest.mark.full
@pytest.mark.interpreted("patches DRAINED_ID in the client")
def test_a_client_of_an_earlier_release_has_time_to_find_the_next_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.client.connection.DRAINED_ID", None)
    assert set() == failures_of_rolling_restart(1, RunSettings())


def test_a_leader_tries_another_successor_if_the_first_does_not_respond() -> None:
    with quiet_cluster(1) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        cluster.run_for(SECOND // 5)
        [leader] = [replica for replica in cluster.replicas() if replica.is_leader]
        [other] = cluster.hosts.keys() - {leader.node, leader.successor()}
        cluster.hosts[leader.successor()].pause()
        stop(cluster, leader.node)

        assert other == leader.core.leader


def test_a_node_without_a_quorum_stops_in_time_and_reports_its_writes_as_uncertain() -> None:
    with quiet_cluster(1) as cluster:
        load, leader = Load(cluster), cluster.leader()
        cluster.cut(cluster.links())
        cluster.run_for(50 * MILLISECOND)
        stop(cluster, leader)
        cluster.heal()

        assert {Uncertain} == load.end() - {Unavailable}


def test_leaderships_are_transferred_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.node.hosting.TRANSFERS_MAX", 1)
    with quiet_cluster(1, RunSettings(groups=2, rule=SLOW)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        host = cluster.hosts[max(cluster.hosts, key=[*map(cluster.leader, cluster.groups)].count)]
        cores, counts = [replica.core for replica in host.node.replicas], set()
        host.stop()
        cluster.run_until(lambda: counts.add(sum(core.handover.running is not None for core in cores)) or not host.is_up, LIMIT)

        assert {0, 1} == counts
        assert not {core.leader for core in cores} & {host.name, None}
