"""Idle groups sleep on every engine, and wake for every reason that needs their timers."""

from contextlib import contextmanager

import pytest

from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.kv_api import commands
from quorate.cluster.replicated_log import Consistency
from quorate.testkit.engine_simulator.swarm import Slowness
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from quorate.transactions.node.broker.machine import TopicsMachine
from tests.support.seeds import first_in_gate

every_engine = pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))


def replicas(cluster, but=""):
    return [replica for group in cluster.groups for replica in cluster.replicas(group) if replica.node != but]


def fall_asleep(cluster, but=""):
    def is_asleep():
        return all(map(cluster.leader, cluster.groups)) and all(replica.driver.is_asleep for replica in replicas(cluster, but))

    assert cluster.run_until(is_asleep, 20 * SECOND), [(each.group, each.core) for each in replicas(cluster) if not each.driver.is_asleep]


def terms(cluster):
    return {group: max(replica.core.status.term for replica in cluster.replicas(group)) for group in cluster.groups}


@contextmanager
def running(engine, seed=1, *, sleeps=True, **settings):
    """Yields an idle cluster, a client, and a function that runs a request."""
    with quiet_cluster(
        seed, RunSettings(engine, timer_rests=True, timing=TimingConfig(idle_groups_sleep=sleeps), timeout_ms=20_000, **settings)
    ) as cluster:
        client, process = cluster.client("c1")

        def call(request):
            async def wait():
                return await request

            task = process.spawn(wait())
            assert cluster.run_until(task.done, 30 * SECOND)
            return task.result()

        call(client.put("x", "1"))
        fall_asleep(cluster) if sleeps else cluster.run_for(2 * SECOND)
        yield cluster, client, call


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_an_unused_group_has_no_turns_and_wakes_for_a_write_without_an_election(engine):
    with running(engine, groups=1) as (cluster, client, call):
        cluster.run_for(SECOND)
        before, turns = terms(cluster), [replica.driver.turn_count for replica in cluster.replicas("g1")]
        cluster.run_for(5 * SECOND)
        assert turns == [replica.driver.turn_count for replica in cluster.replicas("g1")]

        call(client.group("g1").put("x", "2"))
        assert {"g1"} == {replica.group for replica in replicas(cluster) if not replica.driver.is_asleep}
        fall_asleep(cluster)
        assert (before, True) == (terms(cluster), cluster.has_converged())


@pytest.mark.full(keep=1)
@every_engine
@pytest.mark.parametrize("nodes", [1, 3])
def test_sessions_renewals_watches_reads_and_readiness_probes_wake_nothing(engine, nodes):
    with running(engine, nodes=nodes) as (cluster, client, call):

        async def hold():
            async with client.lease(ttl=2) as lease, client.watch("x") as watch:
                await client.put("held", "1", lease=lease)
                return await anext(watch)

        def is_disturbed():
            is_ready = all(host.node.readiness.is_caught_up(group) for host in cluster.hosts.values() for group in cluster.groups)
            return not is_ready or not all(replica.driver.is_asleep for replica in replicas(cluster))

        holding = next(each for each in cluster.loop.processes if each.name == "c1").spawn(hold())
        cluster.run_for(SECOND)
        fall_asleep(cluster)
        for _ in range(3):
            assert not cluster.run_until(is_disturbed, 2 * SECOND)
            assert call(client.get("held"))
        call(client.put("x", "2"))
        assert call(holding)


@every_engine
@pytest.mark.parametrize("ttl_ms", [4_000, 4_500])
def test_a_lease_expires_on_time_in_a_sleeping_group(engine, ttl_ms):
    with running(engine) as (cluster, client, call):
        call(client.propose(commands.encode(commands.lease_grant(ttl_ms)), timeout=5))
        granted_ns, leader = cluster.loop.now_ns, cluster.hosts[cluster.leader()].node.replica("default")
        fall_asleep(cluster)
        assert leader.machine.leases
        assert cluster.run_until(lambda: not leader.machine.leases, 10 * SECOND)
        assert -10 <= (cluster.loop.now_ns - granted_ns) // MILLISECOND - ttl_ms <= 220


@every_engine
def test_lease_reads_keep_a_group_awake(engine):
    with running(engine) as (cluster, client, call):
        call(client.get("x", consistency=Consistency.LEADER))
        leader = cluster.hosts[cluster.leader()].node.replica("default")
        assert not cluster.run_until(lambda: leader.driver.is_asleep, 4 * SECOND)


def cut(cluster, name, *ends):
    cluster.cut([link for link in cluster.links() if name in [link[end] for end in ends]])


FAULTS = {
    "kill": lambda cluster, name: cluster.hosts[name].crash(power_loss=False),
    "power loss": lambda cluster, name: cluster.hosts[name].crash(power_loss=True),
    "stop": lambda cluster, name: cluster.hosts[name].stop(),
    "pause": lambda cluster, name: cluster.hosts[name].pause(),
    "isolate": lambda cluster, name: cut(cluster, name, 0, 1),
    "mute": lambda cluster, name: cut(cluster, name, 0),
    "deaf": lambda cluster, name: cut(cluster, name, 1),
    "stalled disk": lambda cluster, name: setattr(cluster.hosts[name].disk, "is_stalled", True),
    "failed replica": lambda cluster, name: cluster.hosts[name].node.replica("default").fail(OSError("injected")),
}


def fail_over(cluster, fault):
    """Returns the virtual time in which the other nodes replace the leader, without any request."""
    old, began_ns = cluster.leader(), cluster.loop.now_ns
    FAULTS[fault](cluster, old)
    assert cluster.run_until(lambda: cluster.leader() not in (None, old), 10 * SECOND)
    return cluster.loop.now_ns - began_ns


@pytest.mark.exhaustive(keep=15)
@pytest.mark.full(keep=1)
@every_engine
@pytest.mark.parametrize("fault", FAULTS)
def test_a_sleeping_group_replaces_its_leader_and_sleeps_again(engine, fault):
    with running(engine) as (cluster, client, call):
        fail_over(cluster, fault)
        cluster.run_for(SECOND)
        cluster.heal()
        call(client.put("x", "2"))
        assert cluster.run_until(cluster.has_converged, 10 * SECOND)
        fall_asleep(cluster)


@pytest.mark.exhaustive(keep=2)
@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
@pytest.mark.parametrize(
    "fault", ["pause", *(pytest.param(each, marks=pytest.mark.exhaustive) for each in ("kill", "deaf", "failed replica"))]
)
def test_failover_is_as_fast_as_without_sleep(engine, fault):
    def mean_ns(sleeps):
        total_ns = 0
        for seed in range(8):
            with running(engine, seed, sleeps=sleeps) as (cluster, _, _):
                cluster.run_for(SECOND + seed * 31 * MILLISECOND)
                total_ns += fail_over(cluster, fault)
        return total_ns / 8

    assert mean_ns(True) <= 1.1 * mean_ns(False)


@pytest.mark.full(keep=1)
@every_engine
@pytest.mark.parametrize("fault", ["kill", "pause", "isolate"])
def test_a_group_sleeps_without_a_follower_which_catches_up_when_it_returns(engine, fault):
    with running(engine) as (cluster, client, call):
        leader, term = cluster.hosts[cluster.leader()].node.replica("default"), terms(cluster)["default"]
        follower = min(cluster.hosts.keys() - {leader.node})
        FAULTS[fault](cluster, follower)
        assert cluster.run_until(lambda: not leader.core.status.progress[follower].recently_active, 2 * SECOND)
        call(client.put("x", "2"))
        fall_asleep(cluster, but=follower)
        cluster.heal()
        assert cluster.run_until(cluster.has_converged, 10 * SECOND)
        assert term == terms(cluster)["default"]


@every_engine
def test_pauses_of_any_node_for_two_thirds_of_a_timeout_cause_no_election(engine):
    with running(engine) as (cluster, _, _):
        before = terms(cluster)
        for host in 3 * list(cluster.hosts.values()):
            host.pause()
            cluster.run_for(660 * MILLISECOND)
            host.resume()
            cluster.run_for(410 * MILLISECOND)
        assert before == terms(cluster)


@pytest.mark.exhaustive(keep=2)
@pytest.mark.full
@every_engine
def test_a_group_behind_slow_links_keeps_its_leader_between_rare_writes(engine):
    with running(engine) as (cluster, client, call):
        cluster.slow_down(Slowness(links=0.6))
        call(client.put("x", "2"))
        cluster.run_for(8 * SECOND)
        before = terms(cluster)["default"]
        call(client.put("x", "3"))
        assert before == terms(cluster)["default"]


def test_a_state_machine_with_its_own_deadlines_is_still_polled_ten_times_a_second(monkeypatch):
    polls = []
    monkeypatch.setattr(TopicsMachine, "due", lambda self, now_ms, term: polls.append(now_ms) or ())
    with running("raft") as (cluster, _, _):
        polls.clear()
        cluster.run_for(2 * SECOND)
        assert 19 <= len(polls) <= 21


def test_a_write_takes_two_turns_on_the_leader_and_one_on_a_follower():
    with running("raft") as (cluster, client, call):

        async def write():
            for _ in range(50):
                await client.put("x", "2")

        before = {replica: replica.driver.turn_count for replica in cluster.replicas()}
        call(write())
        assert [1, 1, 2] == sorted(round((replica.driver.turn_count - count) / 50) for replica, count in before.items())


@every_engine
def test_followers_count_as_caught_up_during_rare_writes_unless_they_do_not_store_them(engine):
    with running(engine, fsync_ns=30 * MILLISECOND) as (cluster, client, call):
        leader = cluster.hosts[cluster.leader()].node.replica("default")
        process = next(each for each in cluster.loop.processes if each.name == "c1")

        def lagging():
            return [name for name, peer in leader.core.status.progress.items() if not peer.caught_up]

        for _ in range(2):
            process.spawn(client.put("x", "2"))
            assert not cluster.run_until(lagging, 2 * SECOND)
        follower = min(cluster.hosts.keys() - {leader.node})
        cluster.hosts[follower].disk.is_stalled = True
        call(client.put("x", "3"))
        assert cluster.run_until(lambda: [follower] == lagging(), 2 * SECOND)


def test_an_idle_session_and_a_long_lease_stay_alive_without_log_entries():
    with running("raft", nodes=1) as (cluster, client, call):
        call(client.lease(ttl=60))
        [leader] = cluster.replicas()
        index = leader.applier.index
        cluster.run_for(90 * SECOND)
        assert (index, 1, 1) == (leader.applier.index, len(leader.applier.machine), len(leader.machine.leases))
