"""A task that waits for the cluster survives a garbage collection, even if the program keeps no reference to it."""

import asyncio
import gc
import weakref

import pytest

from quorate import Barrier, Election, Latch, Lock, Queue, ReadWriteLock, Registration, Semaphore, ServiceClient
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster


async def watch(on):
    async for _ in on.watch("config"):
        return


async def watch_in_a_block(on):
    async with on.watch("config") as changes:
        await anext(changes)


async def latch(on):
    await Latch("ready", count=1, on=on).wait()


async def observer(on):
    async for leader in Election("vacant", on=on).observe():
        if leader is not None:
            return


async def candidate(on):
    await Election("taken", on=on).campaign()


async def lock(on):
    await Lock("door", on=on).acquire()


async def semaphore(on):
    await Semaphore("pool", permits=1, on=on).acquire()


async def reader(on):
    await ReadWriteLock("book", on=on).read().acquire()


async def queue(on):
    await Queue("mail", on=on).get()


async def barrier(on):
    async with Barrier("round", parties=2, on=on):
        pass


async def service(on):
    async for instances in ServiceClient("billing", on=on).watch():
        if instances:
            return


WAITERS = (watch, watch_in_a_block, latch, observer, candidate, lock, semaphore, reader, queue, barrier, service)


async def block_all(on):
    admissions = (Lock("door", on=on), Semaphore("pool", permits=1, on=on), ReadWriteLock("book", on=on).write())
    return [await Election("taken", on=on).campaign(), *[await admission.acquire() for admission in admissions]]


async def wake_all(on, grants):
    for grant in grants:
        await grant.release()
    await on.put("config", "new")
    await Latch("ready", count=1, on=on).count_down()
    await Queue("mail", on=on).put("job")
    await Election("vacant", on=on).campaign()
    async with Registration("billing", address="127.0.0.1:9", on=on):
        await asyncio.sleep(1)
    await barrier(on)


@pytest.mark.full
def test_every_kind_of_waiter_is_woken_after_a_garbage_collection():
    woken = []

    async def wait(waiter, on):
        await waiter(on)
        woken.append(waiter)

    async def start_all(on):
        tasks = {waiter.__name__: asyncio.create_task(wait(waiter, on)) for waiter in WAITERS}
        for task in tasks.values():
            # Unlike a real event loop, a simulated process holds a reference to each of its tasks.
            task.remove_done_callback(process.tasks.pop)
            del process.tasks[task]
        return {name: weakref.ref(task) for name, task in tasks.items()}

    with quiet_cluster(1) as cluster:
        (client, process), (other, other_process) = cluster.client("waiting"), cluster.client("waking")
        grants = cluster.run(other_process.spawn(block_all(other)))
        tasks = cluster.run(process.spawn(start_all(client)))
        cluster.run_for(3 * SECOND)
        gc.collect()
        assert ([], []) == (woken, [name for name, task in tasks.items() if task() is None])
        cluster.run(other_process.spawn(wake_all(other, grants)))
        cluster.run_for(SECOND)

        assert set(WAITERS) == set(woken)
