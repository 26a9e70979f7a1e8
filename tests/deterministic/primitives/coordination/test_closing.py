"""However a client is closed while a primitive uses it, none of its keys or tasks remain."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from quorate import Barrier, Client, Election, InMemoryBackend, Lock, LockLost, Queue, Registration
from quorate.testkit.node_simulator.cluster import quiet_cluster

Body = Callable[[], Awaitable[None]]


async def lock(on: Client | InMemoryBackend, body: Body) -> None:
    async with Lock("x", on=on, ttl=60):
        await body()


async def retried_lock(on: Client, body: Body) -> None:
    with suppress(LockLost):
        await lock(on, body)
    await lock(on, body)


async def election(on: Client, body: Body) -> None:
    async with Election("x", on=on, ttl=60).leading(lambda term: body(), on_error="retry"):
        await asyncio.sleep(5)


async def registration(on: Client, body: Body) -> None:
    async with Registration("x", address="127.0.0.1:1", on=on, ttl=60):
        await body()


async def job(on: Client, body: Body) -> None:
    queue = Queue("x", on=on, ttl=60)
    await queue.put("work")
    async with await queue.get():
        await body()


async def barrier(on: Client, body: Body) -> None:
    async with Barrier("x", parties=1, on=on, ttl=60):
        await body()


@pytest.mark.parametrize("closer", ["the block", "another task", "a cancelled task"])
@pytest.mark.parametrize("use", [lock, retried_lock, election, registration, job, barrier])
def test_a_closed_client_leaves_no_lease_and_no_task(use: Callable[[Client, Body], Awaitable[None]], closer: str) -> None:
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("first")
        entered = asyncio.Event()

        async def body() -> None:
            assert not entered.is_set()
            entered.set()
            if closer == "the block":
                await client.close()
            await asyncio.sleep(1)

        async def use_and_close() -> list[object]:
            tasks = [asyncio.ensure_future(use(client, body))]
            await entered.wait()
            if closer != "the block":
                tasks.append(asyncio.create_task(client.close()))
            if closer == "a cancelled task":
                await asyncio.sleep(0)
                tasks[1].cancel()
            endings = await asyncio.gather(*tasks, return_exceptions=True)
            assert (closer == "a cancelled task") == tasks[-1].cancelled()
            return endings

        endings = cluster.run(process.spawn(use_and_close()))
        other, other_process = cluster.client("other")

        assert not any(isinstance(ending, AssertionError) for ending in endings)
        assert [] == list(cluster.run(other_process.spawn(other.leases())).ids)
        assert [] == list(client.background.running)

        cluster.run(process.spawn(client.start()))
        cluster.run(process.spawn(Lock("x", on=client, timeout=0).acquire()))


async def test_a_memory_backend_that_is_closed_under_its_own_lock_leaves_no_task() -> None:
    backend, before = InMemoryBackend(), asyncio.all_tasks()
    await Lock("other", on=backend, ttl=3).acquire()
    backend.store.background.start(asyncio.sleep(100))
    with pytest.raises(LockLost):
        await lock(backend, backend.close)

    assert before == asyncio.all_tasks()
