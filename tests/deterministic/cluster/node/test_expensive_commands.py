"""Whole nodes apply an expensive command in steps, and let other clients pass a queue of such commands."""

import asyncio

import pytest

from quorate import txn
from quorate.cluster.kv import drafts, store, work
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.replica import pacing
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.contracts.machine import restore
from tests.deterministic.cluster.node.steps import LIMIT, do

PREFIXES, COUNT = [f"{number:02}/" for number in range(20)], 100


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(drafts, "BULK_KEYS", 2)
    monkeypatch.setattr(store, "DELETIONS_MAX", 0)  # Each deletion frees its own records, which makes it expensive.
    monkeypatch.setattr(work, "STEP_EFFORT", 1)
    monkeypatch.setattr(pacing, "ROUND_EFFORT", 1)
    monkeypatch.setattr(pacing, "LONG_EFFORT", COUNT)
    with quiet_cluster(1, RunSettings(nodes=3, timeout_ms=20_000)) as cluster:
        cluster.heavy, cluster.light = (do(cluster, cluster.client(name)[0].start()) for name in ("c1", "c2"))
        for prefix in PREFIXES:
            do(cluster, cluster.heavy.txn().then(*(txn.put(f"{prefix}{number}", "") for number in range(COUNT))).commit())
        do(cluster, cluster.light.put("light", ""))
        cluster.leading = next(replica for replica in cluster.replicas() if replica.is_leader)
        yield cluster
        assert cluster.run_until(cluster.has_converged, LIMIT)
        assert 1 == len(set(cluster.states().values()))


async def deleting(cluster, *last):
    """Deletes all prefixes concurrently, and returns the future of the results once the leader is in the middle of a deletion."""
    results, halfway = asyncio.gather(*map(cluster.heavy.delete_prefix, PREFIXES), *last), asyncio.Event()
    cluster.leading.on_applied.append(lambda: cluster.leading.machine.store.records.visible and halfway.set())
    await halfway.wait()
    return results


@pytest.mark.full
def test_another_client_passes_the_expensive_commands_but_their_own_connection_keeps_its_order(cluster):
    async def scenario():
        results = await deleting(cluster, cluster.heavy.put(f"{PREFIXES[-1]}kept", ""))
        return (await cluster.light.put("light", "")).revision, [each.revision for each in await results]

    light, heavy = do(cluster, scenario())

    assert sorted(heavy) == heavy
    assert light < heavy[3]


def test_commands_beyond_the_memory_bound_are_refused_and_retried(cluster, monkeypatch):
    monkeypatch.setattr(pacing, "HELD_BYTES_MAX", 5 * pacing.HELD_OVERHEAD_BYTES)
    sizes = []
    cluster.leading.on_applied.append(lambda: sizes.append(cluster.leading.pacer._held_bytes))

    async def scenario():
        return await (await deleting(cluster))

    assert {COUNT} == {each.deleted for each in do(cluster, scenario())}
    assert 0 < max(sizes) < 2 * pacing.HELD_BYTES_MAX


def test_held_commands_are_applied_once_by_the_next_leader(cluster):
    async def scenario():
        results = await deleting(cluster)
        cluster.leading.transfer_own(cluster.leading.successor())
        return await results

    assert {COUNT} == {each.deleted for each in do(cluster, scenario())}
    assert not cluster.leading.is_leader


def test_the_state_is_frozen_only_between_entries(cluster):
    applier, copy = cluster.leading.applier, GroupMachine(KeyValueMachine())

    async def scenario():
        results = await deleting(cluster)
        index, revision = applier.index, cluster.leading.machine.revision
        assert applier.capture(index, applier.machine.freeze) is None
        async with applier.paused():
            restore(copy, list(applier.machine.freeze()()))
            assert (index + 1, revision) == (applier.index, copy.inner.revision)
        await results

    do(cluster, scenario())


def test_expensive_commands_wait_while_their_results_would_not_fit(cluster):
    budget = cluster.hosts[cluster.leading.node].node.budgets.unsent
    budget.used_bytes += budget.room_bytes

    async def scenario():
        results = await deleting(cluster)
        await asyncio.sleep(0.5)
        count = len(cluster.leading.machine.store.index)
        budget.used_bytes -= budget.room_bytes
        budget.wake_soon()
        await results
        return count

    assert (len(PREFIXES) - 1) * COUNT + 1 == do(cluster, scenario())


@pytest.mark.full
def test_large_values_enter_the_log_a_few_at_a_time(cluster, monkeypatch):
    monkeypatch.setattr(pacing, "LONG_EFFORT", 5_000)
    monkeypatch.setattr(pacing, "PENDING_BYTES_MAX", 100_000)
    sizes = []
    cluster.leading.on_applied.append(lambda: sizes.append(cluster.leading.applier.waiting_bytes))

    async def scenario():
        await asyncio.gather(*(cluster.heavy.put("large", bytes(200_000)) for _ in range(10)))

    do(cluster, scenario())

    assert max(sizes) < 200_000


@pytest.mark.full
def test_a_steady_backlog_of_other_proposals_does_not_starve_expensive_commands(cluster, monkeypatch):
    monkeypatch.setattr(pacing, "PENDING_BYTES_MAX", -1)

    async def scenario():
        return await (await deleting(cluster))

    assert {COUNT} == {each.deleted for each in do(cluster, scenario())}
