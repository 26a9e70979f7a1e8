"""Writes that a client issues in one event loop iteration share a log entry, and each keeps its own outcome."""

import asyncio
from contextlib import contextmanager

import pytest

from quorate import BadRequest, LeaseNotFound, Overloaded, Uncertain
from quorate.cluster.client.connection import Connection
from quorate.cluster.kv_api import commands
from quorate.cluster.node.monitoring import status
from quorate.cluster.node.rpc import batches
from quorate.cluster.wire.batches import BATCHED_BYTES_MAX, LONG_COUNT_MAX, LONG_PUT_BYTES_MAX, WRITE_COUNT_MAX
from quorate.cluster.wire.rpc import ServerConnection
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import do, is_quiet


@contextmanager
def writing(**settings):
    """A cluster and a client that has a session. The store is at revision 1."""
    with quiet_cluster(1, RunSettings(timeout_ms=20_000, **settings)) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(lambda: is_quiet(cluster), 30 * SECOND)
        do(cluster, client.put("first", ""))
        yield cluster, client


async def together(*requests):
    return await asyncio.gather(*requests, return_exceptions=True)


def leader_of(cluster, group="default"):
    return cluster.hosts[cluster.leader(group)].node


def applied(cluster, group="default"):
    return leader_of(cluster, group).replica(group).applier.index


def assert_nothing_is_in_flight(cluster, client):
    assert {0} == {connection.in_flight for host in cluster.hosts.values() if host.is_up for connection in host.node.ports.connections}
    assert (0, {}) == (client._leader.connection.in_flight, client._leader.connection._sent_batches)
    assert 0 == client._sessions.current.in_flight


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", CONSENSUS)
@pytest.mark.interpreted("patches _on_frame")
def test_concurrent_writes_share_frames_and_log_entries_and_get_revisions_in_order(engine, monkeypatch):
    with writing(engine=engine) as (cluster, client):
        frames, before, meters = [], applied(cluster), leader_of(cluster).ports.meters
        for side in (ServerConnection, Connection):
            monkeypatch.setattr(side, "_on_frame", lambda self, frame, on=side._on_frame: frames.append(frame) or on(self, frame))
        meters.measure(leader_of(cluster).ports.methods)
        count = 3 * LONG_COUNT_MAX

        results = do(cluster, together(*(client.put("key", str(number)) for number in range(count))))

        assert list(range(2, 2 + count)) == [result.revision for result in results]
        assert (3, 6) == (applied(cluster) - before, len(frames))
        assert (count, 0) == (meters.writes.count, meters.others.count)
        assert_nothing_is_in_flight(cluster, client)
        assert cluster.run_until(cluster.has_converged, 10 * SECOND)
        assert 1 == len(set(cluster.states().values()))


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("reported", "options"),
    [({"upgrade_finished": False}, {}), ({}, {"previous": True}), ({}, {"value": bytes(LONG_PUT_BYTES_MAX)})],
)
def test_only_small_plain_puts_to_an_upgraded_node_make_a_batch_long(reported, options, monkeypatch):
    monkeypatch.setattr(status, "status_of", lambda *args, status_of=status.status_of: status_of(*args) | reported)
    with writing() as (cluster, client):
        before = applied(cluster)

        do(cluster, together(*(client.put("key", **{"value": ""} | options) for _ in range(WRITE_COUNT_MAX + 2))))

        assert 2 == applied(cluster) - before


def test_each_write_of_a_batch_has_its_own_result_or_error():
    with writing() as (cluster, client):
        before = applied(cluster)

        put, no_lease, empty_key, swap, delete = do(
            cluster,
            together(
                client.put("a", "1"),
                client.put("b", "1", lease=77),
                client.put("", "1"),
                client.compare_and_swap("a", expected="1", value="2"),
                client.delete("a", previous=True),
            ),
        )

        assert (LeaseNotFound, BadRequest) == (type(no_lease), type(empty_key))
        assert (2, True, b"2") == (put.revision, swap.succeeded, delete.previous[0].value)
        assert 1 == applied(cluster) - before


def test_reads_and_other_groups_do_not_break_up_a_batch():
    with writing(groups=1) as (cluster, client):
        other = client.group("g1")
        do(cluster, other.put("first", ""))
        before = applied(cluster), applied(cluster, "g1")

        do(cluster, together(*(request for _ in range(5) for request in (client.put("k", ""), client.get("k"), other.put("k", "")))))

        assert (before[0] + 1, before[1] + 1) == (applied(cluster), applied(cluster, "g1"))


def test_a_large_write_keeps_its_place_among_small_ones():
    with writing() as (cluster, client):
        values = [b"1", b"2", bytes(BATCHED_BYTES_MAX), b"3", b"4"]

        results = do(cluster, together(*(client.put("key", value) for value in values)))

        assert [2, 3, 4, 5, 6] == [result.revision for result in results]


def test_leases_that_are_granted_together_have_different_ids():
    with writing() as (cluster, client):
        grant = commands.encode(commands.lease_grant(60_000))

        do(cluster, together(*(client.propose(grant, timeout=5) for _ in range(4))))

        assert 4 == len(leader_of(cluster).replica("default").machine.leases)
        assert_nothing_is_in_flight(cluster, client)


def test_a_cancelled_write_and_a_write_that_times_out_do_not_affect_the_others():
    with writing() as (cluster, client):
        followers = [host for host in cluster.hosts.values() if host.name != cluster.leader()]

        async def write():
            tasks = [asyncio.create_task(client.put(key, "", timeout=timeout)) for key, timeout in (("a", 9), ("b", 0.05), ("c", 9))]
            await asyncio.sleep(0)
            tasks[0].cancel()
            await asyncio.wait(tasks[:2])
            assert not tasks[2].done()
            for host in followers:
                host.resume()
            return await together(*tasks)

        for host in followers:
            host.pause()
        cancelled, timed_out, written = do(cluster, write())

        assert (asyncio.CancelledError, Uncertain, 4) == (type(cancelled), type(timed_out), written.revision)
        assert_nothing_is_in_flight(cluster, client)


@pytest.mark.interpreted("patches Connection._on_batch_response")
def test_writes_are_applied_once_if_the_response_to_their_batch_is_lost(monkeypatch):
    with writing() as (cluster, client):
        monkeypatch.setattr(Connection, "_on_batch_response", lambda connection, *_: connection.abort("the response is lost"))

        results = do(cluster, together(*(client.put("key", "") for _ in range(10))))

        assert list(range(2, 12)) == [result.revision for result in results]
        assert 10 == do(cluster, client.get("key")).version


def test_a_batch_that_reaches_a_former_leader_is_redirected():
    with writing() as (cluster, client):
        former = cluster.leader()
        do(cluster, cluster.client("c2")[0].transfer_leadership())
        assert cluster.run_until(lambda: cluster.leader() not in (former, None), 10 * SECOND)

        results = do(cluster, together(*(client.put("key", "") for _ in range(10))))

        assert list(range(2, 12)) == sorted(result.revision for result in results)
        assert 10 == cluster.hosts[former].node.ports.meters.failed_count
        assert_nothing_is_in_flight(cluster, client)


def test_a_cluster_that_is_low_on_disk_accepts_only_the_deletes_of_a_batch():
    with writing(reserve_mib=256) as (cluster, client):
        for host in cluster.hosts.values():
            host.free_bytes = 255 << 20
        cluster.run_for(3 * SECOND)

        put, delete = do(cluster, together(client.put("new", "", timeout=1), client.delete("first")))

        assert (Overloaded, 1) == (type(put), delete.deleted)


def test_large_results_are_sent_separately():
    with writing() as (cluster, client):
        value = bytes(batches.RESULTS_BYTES_MAX // 5)  # A much larger one would make the writes expensive, and split the batch.
        do(cluster, client.put("large", value))
        before = applied(cluster)

        results = do(cluster, together(*(client.transaction([], [commands.get("large")]) for _ in range(WRITE_COUNT_MAX))))

        assert {value} == {result.results[0].item.value for result in results}
        assert 1 == applied(cluster) - before
        assert_nothing_is_in_flight(cluster, client)
