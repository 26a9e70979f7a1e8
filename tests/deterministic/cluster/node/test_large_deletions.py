"""Whole nodes keep serving while the records of a large deletion are being freed."""

import asyncio

import pytest

from quorate import Lock, txn
from quorate.cluster.kv import drafts
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet, postpone_freeing, restart

KEYS = [b"k/%03d" % number for number in range(200)]


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(drafts, "BULK_KEYS", 10)
    with quiet_cluster(1, RunSettings(nodes=3, timeout_ms=20_000)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        cluster.heavy, cluster.light = (do(cluster, cluster.client(name)[0].start()) for name in ("c1", "c2"))
        cluster.filled = do(cluster, cluster.heavy.txn().then(*(txn.put(key, key) for key in KEYS)).commit()).revision
        postpone_freeing(cluster, 3)
        yield cluster
        assert cluster.run_until(lambda: cluster.has_converged() and [0, 0, 0] == dead_counts(cluster), LIMIT)
        assert 1 == len(set(cluster.states().values()))


def dead_counts(cluster):
    return [len(replica.machine.store.records) - len(replica.machine.store.index) for replica in cluster.replicas()]


def test_reads_writes_locks_renewals_and_watches_complete_before_the_records_are_freed(cluster):
    heavy, light = cluster.heavy, cluster.light

    async def scenario():
        async with light.lease(ttl=30) as lease, light.watch("other") as watch:
            await light.put(KEYS[0], "leased", lease=lease.id)
            held = await Lock("x", on=heavy, ttl=30).acquire()
            waiting = asyncio.ensure_future(Lock("x", on=light, ttl=30).acquire())
            await asyncio.sleep(0.5)

            assert len(KEYS) == (await heavy.delete_prefix("k/")).deleted

            assert await light.get(KEYS[1]) is None
            assert (await light.put("other", "")).revision == (await anext(aiter(watch))).revision
            await light.put(KEYS[1], "again")
            assert [(KEYS[1], 1)] == [(each.key, each.version) for each in (await light.range(prefix="k/")).items]
            await held.release()
            await (await waiting).release()
            await lease.keep_alive()
            assert 0 == (await light.lease_info(lease.id)).key_count

    do(cluster, scenario())

    assert min(dead_counts(cluster)) > 0.8 * len(KEYS)


def test_a_snapshot_that_is_taken_before_the_records_are_freed_has_all_events(cluster):
    async def watched():
        async with cluster.light.watch(prefix="k/", from_revision=cluster.filled + 1, previous=True) as watch:
            events = aiter(watch)
            return [await anext(events) for _ in range(len(KEYS) + 1)]

    do(cluster, cluster.heavy.delete_prefix("k/"))
    do(cluster, cluster.light.put(KEYS[50], "again"))
    cluster.run_for(SECOND // 4)
    assert all(dead_counts(cluster))
    for replica in list(cluster.replicas())[:2]:  # The third node replays its log.
        cluster.run(cluster.hosts[replica.node].process.spawn(replica.snapshots.take()))
    restart(cluster)

    assert [*zip(KEYS, KEYS), (KEYS[50], None)] == [(each.key, each.previous and each.previous.value) for each in do(cluster, watched())]
