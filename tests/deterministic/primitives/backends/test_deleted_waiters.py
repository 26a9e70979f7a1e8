"""A waiter whose key an operator has deleted never acquires: the next waiter follows the holder."""

import pytest

from quorate import Election, Lock, LockLost, ReadWriteLock, Semaphore
from quorate.primitives.backends.interface import PREFIX
from quorate.primitives.backends.keys.handover.rpc_methods import LockMethods
from quorate.primitives.backends.keys.wait_queue import in_order
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.support.seeds import first_in_gate


def lock(on):
    return Lock("x", on=on, ttl=60).acquire()


def lock_with_delay(on):
    return Lock("x", on=on, ttl=60, delay=10).acquire()


def semaphore(on):
    return Semaphore("x", permits=1, on=on, ttl=60).acquire()


def writer(on):
    return ReadWriteLock("x", on=on, ttl=60).write().acquire()


def reader(on):
    return ReadWriteLock("x", on=on, ttl=60).read().acquire()


def candidate(on):
    return Election("x", on=on, ttl=60).campaign()


def start_contenders(cluster, acquires, *, shares_client=False):
    """Starts the contenders in order. Returns the process and the task of each."""
    contenders, shared = [], cluster.client("shared")
    for number, acquire in enumerate(acquires):
        client, process = shared if shares_client else cluster.client(f"contender{number}")
        contenders.append((process, process.spawn(acquire(client))))
        cluster.run_for(SECOND)
    return contenders


def release(cluster, contender):
    process, task = contender
    cluster.run(process.spawn(task.result().release()))
    cluster.run_for(SECOND)


def delete_key(cluster, position):
    client, process = cluster.client(f"operator{len(cluster.clients)}")

    async def delete():
        await client.delete(in_order(await client.range(prefix=PREFIX))[position].key)

    cluster.run(process.spawn(delete()))
    cluster.run_for(2 * SECOND)


@pytest.mark.full
@pytest.mark.parametrize("shares_client", first_in_gate([True, False]))
@pytest.mark.parametrize(
    ("acquire", "acquire_deleted", "has_older_nodes"),
    [
        (lock, lock, False),
        (lock, lock, True),
        (lock_with_delay, lock_with_delay, False),
        (semaphore, semaphore, False),
        (writer, writer, False),
        (writer, reader, False),
        (candidate, candidate, False),
    ],
)
def test_only_the_next_waiter_follows_the_holder(acquire, acquire_deleted, has_older_nodes, shares_client, monkeypatch):
    if has_older_nodes:
        monkeypatch.setattr(LockMethods, "methods", lambda _: {})
    with quiet_cluster(1) as cluster:
        first, holder, (_, deleted), (_, last) = start_contenders(
            cluster, [acquire, acquire, acquire_deleted, acquire], shares_client=shares_client
        )
        release(cluster, first)  # a holder that had to wait releases in a different way
        delete_key(cluster, 1)
        assert not last.done()
        release(cluster, holder)

        assert holder[1].result().hold.token < last.result().token
        if acquire is candidate:
            assert not deleted.done()  # a candidate joins the queue again
        else:
            assert isinstance(deleted.exception(), LockLost)


def test_a_waiter_whose_key_is_deleted_during_the_delay_after_a_dead_holder_does_not_acquire():
    with quiet_cluster(1) as cluster:
        _, (_, deleted), (_, last) = start_contenders(cluster, [lock_with_delay] * 3)
        delete_key(cluster, 0)  # leaves the mark behind, as a holder's death does
        delete_key(cluster, 0)

        assert cluster.run_until(last.done, 20 * SECOND)
        assert last.result().token
        assert isinstance(deleted.exception(), LockLost)
