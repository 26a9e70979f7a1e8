"""Neither waiting clients nor a slow event loop delay an election, and a pause starts none."""

from contextlib import contextmanager

import pytest

from quorate.cluster.kv.keyvalue_rpc import KeepAlives
from quorate.cluster.node.rpc.status_polls import StatusPolls
from quorate.cluster.replica import leader_wait
from quorate.cluster.replica.turns import TurnScheduler
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet

ENGINES = [pytest.param(engine, marks=() if engine == "raft" else pytest.mark.full) for engine in CONSENSUS]


@contextmanager
def running(**settings):
    with quiet_cluster(1, RunSettings(timeout_ms=20_000, **settings)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        leader = cluster.hosts[cluster.leader()]
        yield cluster, leader, leader.config.timing.election_timeout_ms * MILLISECOND


@pytest.mark.full
@pytest.mark.parametrize("engine", ENGINES)
def test_a_searching_client_is_answered_when_there_is_a_leader(engine, monkeypatch):
    polls = []
    monkeypatch.setattr(leader_wait, "HOLD_MS_MAX", 60_000)
    monkeypatch.setattr(StatusPolls, "serve", lambda *request, serve=StatusPolls.serve: polls.append(request) or serve(*request))
    with running(engine=engine) as (cluster, leader, _):
        leader.pause()
        client, process = cluster.client("c1")
        started = process.spawn(client.start())
        written = process.spawn(client.put("key", ""))
        assert cluster.run_until(lambda: cluster.leader() != leader.name, LIMIT)

        assert cluster.run_until(lambda: started.done() and written.done(), 300 * MILLISECOND)
        assert written.result().revision
        assert len(polls) <= 6


def test_a_held_status_request_is_answered_although_no_leader_is_elected():
    with running() as (cluster, leader, _):
        client = do(cluster, cluster.client("c1")[0].start())
        cluster.run_for(SECOND)
        follower = next(each.connection for each in client._network.endpoints if each.name != leader.name)

        async def ask():
            return (await follower.call("status_of", ("default",), 1 << 60))["groups"]["default"]["leader"]

        assert [leader.name] * 3 == [do(cluster, ask()) for _ in range(3)]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", CONSENSUS)
@pytest.mark.interpreted("patches TurnScheduler._start_timer")
def test_the_election_timeout_follows_the_clock_when_the_loop_is_slow(engine, monkeypatch):
    with running(engine=engine) as (cluster, leader, timeout_ns):
        monkeypatch.setattr(TurnScheduler, "_start_timer", lambda self: self._loop.call_later(timeout_ns / SECOND / 5, self._on_timer))
        leader.pause()

        assert cluster.run_until(lambda: cluster.leader() != leader.name, 3 * timeout_ns)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_pause_of_all_nodes_starts_no_election(engine):
    with running(engine=engine) as (cluster, _, timeout_ns):
        before = [replica.current_leadership for replica in cluster.replicas()]
        for host in cluster.hosts.values():
            host.pause()
        cluster.run_for(5 * timeout_ns)
        cluster.heal()
        cluster.run_for(timeout_ns)

        assert before == [replica.current_leadership for replica in cluster.replicas()]


def test_a_slow_renewal_does_not_postpone_the_next_one(monkeypatch):
    with running(nodes=1) as (cluster, _, _):
        client = do(cluster, cluster.client("c1")[0].start())
        lease = do(cluster, client.lease(ttl=1).__aenter__())
        monkeypatch.setattr(
            KeepAlives, "keep_alive", lambda *request, renew=KeepAlives.keep_alive: cluster.loop.call_later(0.4, renew, *request)
        )

        assert not cluster.run_until(lease.lost.is_set, 2 * SECOND)
