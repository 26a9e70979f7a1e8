"""The leader notifies a lock's next waiter even before the release is committed. The tests use virtual time and distant nodes."""

import asyncio
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from quorate import Busy, InMemoryBackend, Lock, LockLost, Semaphore
from quorate.clock import ManualClock
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.backends.keys.backend import backend_of
from quorate.primitives.backends.keys.handover import rpc_methods
from quorate.primitives.backends.keys.handover.leader import TurnTracker
from quorate.primitives.backends.keys.handover.rpc_methods import LockMethods
from quorate.primitives.backends.keys.handover.subscription import IDLE_MS
from quorate.primitives.backends.keys.recipe import KeyWaiter
from quorate.primitives.backends.keys.wait_queue import in_order
from quorate.testkit.engine_simulator.world.network import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.deterministic.primitives.coordination.simulated_locks import run_locks
from tests.support.clocks import spin
from tests.support.seeds import first_in_gate

DELAY_NS = 30 * MILLISECOND


def lock(client, **more):
    return Lock("x", on=client, ttl=60, **more)


def semaphore(client):
    return Semaphore("x", permits=1, on=client, ttl=60)


def contend(cluster, name, admission=lock):
    client, process = cluster.client(name)
    contender = SimpleNamespace(client=client, process=process, grant=process.spawn(admission(client).acquire()))
    cluster.run_for(SECOND)
    return contender


@contextmanager
def queue_of_three(admission=lock):
    """The cluster and three clients. The first holds the lock, after having waited for it."""
    with quiet_cluster(1) as cluster:
        gone, *contenders = (contend(cluster, name, admission) for name in ("gone", "holder", "second", "third"))
        release(gone)
        cluster.run_for(2 * SECOND)
        cluster.set(cluster.links(), Rule(DELAY_NS, 0))
        yield cluster, *contenders


def delete_key(cluster, place):
    """Deletes the key at a position in the queue, as an operator would."""
    client, process = cluster.client(f"operator{place}")

    async def delete():
        await client.delete(in_order(await client.range(prefix=prefix_of("lock", "x")))[place].key)

    cluster.run(process.spawn(delete()))
    cluster.run_for(SECOND)


def release(contender):
    return contender.process.spawn(contender.grant.result().release())


def cut_off_leader(cluster):
    leader = cluster.leader()
    cluster.cut([link for link in cluster.links() if leader in link])
    return cluster.hosts[leader]


def lose_releases(cluster, *holders):
    """Each release is announced and never committed: its holder dies, and then the leader."""
    leader = cut_off_leader(cluster)
    for holder in holders:
        release(holder)
        cluster.run_for(DELAY_NS)
        holder.process.kill()
    leader.crash(power_loss=True)


def test_only_the_next_waiter_acquires_before_the_release_is_committed():
    with queue_of_three() as (cluster, holder, second, third):
        releasing = release(holder)
        cluster.run_for(DELAY_NS)
        assert (True, False) == (second.grant.done(), releasing.done())
        cluster.run_for(SECOND)

        assert (True, False) == (releasing.done(), third.grant.done())


@pytest.mark.parametrize("lost_count", first_in_gate([1, 2]))
def test_after_lost_releases_one_contender_holds_the_lock_and_is_listed_as_the_holder(lost_count):
    with queue_of_three() as (cluster, *contenders):
        holder, *waiting = contenders[lost_count:]
        lose_releases(cluster, *contenders[:lost_count])
        cluster.run_for(10 * SECOND)
        first, *others = cluster.run(holder.process.spawn(backend_of(holder.client).contenders("lock", "x")))

        assert (holder.grant.result().token, len(waiting)) == (first.token, len(others))
        assert not any(each.grant.done() for each in waiting)


@pytest.mark.full
@pytest.mark.parametrize("admission", [lock, semaphore])
def test_a_waiter_leaves_a_leader_that_is_cut_off_before_its_next_renewal(admission):
    with queue_of_three(admission) as (cluster, holder, second, _):
        cut_off_leader(cluster)
        cluster.run(holder.process.spawn(holder.client.put("at the new leader", "", timeout=30)))
        release(holder)

        assert cluster.run_until(second.grant.done, 6 * SECOND)


@pytest.mark.parametrize("has_rule", [True, False])
def test_the_next_holder_sees_a_write_that_the_holder_began_and_did_not_wait_for(has_rule, monkeypatch):
    if not has_rule:
        monkeypatch.setattr(rpc_methods, "would_overtake", lambda connection: False)
    with queue_of_three() as (cluster, holder, second, _):

        async def write_and_release():
            writing = asyncio.create_task(holder.client.put("balance", "1"))
            await holder.grant.result().release()
            await writing

        holder.process.spawn(write_and_release())
        assert cluster.run_until(second.grant.done, SECOND)

        assert has_rule == any(b"balance" in replica.machine.store.records for replica in cluster.replicas())


@pytest.mark.full
@pytest.mark.parametrize(("client_count", "task_count"), [(2, 1), pytest.param(5, 1, marks=pytest.mark.full), (1, 5)])
def test_a_lock_is_passed_on_in_order_with_one_subscription_for_each_client_and_no_watch_or_read(client_count, task_count, monkeypatch):
    subscribe, leases, tokens = TurnTracker.subscribe, [], []
    monkeypatch.setattr(TurnTracker, "subscribe", lambda heads, lease, tell: leases.append(lease) or subscribe(heads, lease, tell))

    async def take_often(client):
        for _ in range(20):
            async with lock(client) as grant:
                tokens.append(grant.token)
                await asyncio.sleep(0.05)

    with quiet_cluster(1) as cluster:
        tasks = []
        for number in range(client_count):
            client, process = cluster.client(f"p{number}")
            store = backend_of(client).store
            store.watch = store.range = None
            tasks += [process.spawn(take_often(client)) for _ in range(task_count)]
        for task in tasks:
            cluster.run(task)

    assert sorted(set(tokens)) == tokens
    assert client_count == len(leases)


@pytest.mark.full
def test_the_leader_keeps_nothing_once_nobody_waits(monkeypatch):
    async def abort(client):
        client.abort()

    made, make = [], TurnTracker.__init__
    monkeypatch.setattr(TurnTracker, "__init__", lambda heads, *rest: made.append(heads) or make(heads, *rest))
    with queue_of_three() as (cluster, holder, second, third):
        (heads,) = made
        third.process.spawn(abort(third.client))
        for contender in (holder, second):
            release(contender)
            cluster.run_for(SECOND)
        cluster.run_for(3 * SECOND)
        assert not heads._subscribers
        delete_key(cluster, 0)

        assert not heads._queues


@pytest.mark.full
def test_a_waiter_that_gives_up_neither_admits_nor_blocks_others():
    with queue_of_three() as (cluster, holder, second, third):
        second.grant.cancel()
        cluster.run_for(SECOND)
        assert not third.grant.done()
        release(holder)

        assert cluster.run_until(third.grant.done, SECOND)


@pytest.mark.full
def test_a_timeout_error_reports_the_number_of_contenders_ahead():
    with queue_of_three() as (cluster, *_):
        late = contend(cluster, "late", lambda client: lock(client, timeout=2))

        with pytest.raises(Busy, match=r"held by .* for .* s; 2 waiters are ahead"):
            cluster.run(late.grant)


@pytest.mark.full
def test_a_waiter_whose_key_is_deleted_is_notified_and_the_next_waiter_follows_the_holder():
    with queue_of_three() as (cluster, holder, second, third):
        delete_key(cluster, 1)
        assert isinstance(second.grant.exception(), LockLost)
        assert not third.grant.done()
        release(holder)

        assert cluster.run_until(third.grant.done, SECOND)


def test_a_waiter_whose_key_was_deleted_while_it_had_no_subscription_is_notified():
    with queue_of_three() as (cluster, _, second, _):
        second.process.pause()
        cluster.hosts[cluster.leader()].crash(power_loss=False)
        delete_key(cluster, 1)
        second.process.resume()

        with pytest.raises(LockLost, match="this process was removed from the wait queue"):
            cluster.run(second.grant)


@pytest.mark.full
def test_a_waiter_is_notified_although_its_subscription_arrives_after_the_retry():
    with quiet_cluster(1) as cluster:
        holder, link = contend(cluster, "holder"), [("waiter", cluster.leader())]
        client, process = cluster.client("waiter")
        store = backend_of(client).store
        subscribe = store.subscribe

        def delayed_once(*arguments, **more):
            store.subscribe = subscribe
            cluster.set(link, Rule(6 * SECOND, 0))
            return subscribe(*arguments, **more)

        store.subscribe = delayed_once
        grant = process.spawn(lock(client).acquire())
        assert cluster.run_until(lambda: store.subscribe is subscribe, SECOND)
        given_up = client._leader.connection
        assert cluster.run_until(lambda: not given_up.is_open, 5 * SECOND)
        cluster.restore(link)
        cluster.run_for(10 * SECOND)
        release(holder)

        assert cluster.run_until(grant.done, SECOND)


@pytest.mark.parametrize("head_start", range(8))
async def test_a_waiter_that_arrives_as_an_idle_subscription_ends_is_notified(head_start, monkeypatch):
    """The basic algorithm, in which each waiter reads the whole queue, must not be needed. `head_start` counts event loop iterations."""
    backend = InMemoryBackend(clock=(clock := ManualClock()))
    monkeypatch.delattr(KeyWaiter, "_watch_queue")
    first, second = await lock(backend).acquire(), asyncio.create_task(lock(backend).acquire())
    await spin(20)
    await first.release()
    holder = await second

    waiter = asyncio.create_task(lock(backend).acquire())
    await spin(head_start)
    clock.advance(2 * IDLE_MS / 1000)
    await spin(20)
    await holder.release()

    assert (await waiter).token > holder.token


@pytest.mark.full
def test_the_next_waiter_acquires_after_a_force_release():
    with queue_of_three() as (cluster, _, second, third):
        delete_key(cluster, 0)

        assert (True, False) == (second.grant.done(), third.grant.done())


@pytest.mark.full
def test_the_new_leader_notifies_waiters_after_a_leadership_transfer():
    with queue_of_three() as (cluster, holder, second, _):
        cluster.run(holder.process.spawn(holder.client.transfer_leadership()))
        cluster.run(holder.process.spawn(holder.client.put("at the new leader", "")))
        cluster.run_for(10 * DELAY_NS)
        releasing = release(holder)

        assert cluster.run_until(second.grant.done, SECOND)
        assert not releasing.done()


@pytest.mark.full
def test_a_waiter_outlasts_an_outage_that_is_longer_than_the_timeout_of_requests():
    with queue_of_three() as (cluster, holder, second, _):
        cluster.cut(cluster.links())
        cluster.run_for(20 * SECOND)
        cluster.heal()
        release(holder)

        assert holder.grant.result().hold.token < cluster.run(second.grant).token


@pytest.mark.full
def test_many_waiters_survive_a_failover_without_reading_the_queue(monkeypatch):
    async def take_turn(client):
        async with semaphore(client):
            pass

    with queue_of_three(semaphore) as (cluster, *contenders):
        cluster.restore(cluster.links())
        client, process = cluster.client("crowd")
        monkeypatch.setattr("quorate.primitives.backends.keys.wait_queue.read_queue", None)
        turns = [process.spawn(take_turn(client)) for _ in range(100)]
        cluster.run_for(SECOND)
        cluster.hosts[cluster.leader()].crash(power_loss=False)
        for contender in contenders:
            cluster.run(contender.grant)
            cluster.run(release(contender))

        for turn in turns:
            cluster.run(turn)


@pytest.mark.parametrize("permits", first_in_gate([1, 2]))
def test_locks_hold_under_faults_on_nodes_of_the_older_release(monkeypatch, permits):
    monkeypatch.setattr(LockMethods, "methods", lambda _: {})

    assert run_locks(1, permits, faults=10).entered_count > 10


@pytest.mark.full
def test_ordering_by_key_instead_of_by_arrival_produces_two_holders(monkeypatch):
    contenders = TurnTracker._contenders

    def by_key(*arguments):
        return sorted((0, key, member) for _, key, member in (yield from contenders(*arguments)))

    monkeypatch.setattr(TurnTracker, "_contenders", by_key)

    with pytest.raises(AssertionError, match="comes in beside"):
        run_locks(1, 1, faults=10)
