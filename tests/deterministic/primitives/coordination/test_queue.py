"""Each job is delivered in order to one worker, and is either completed or redelivered."""

import asyncio

import pytest

from quorate import Busy, InMemoryBackend, JobLost, ManualClock, Queue
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import put
from quorate.primitives.coordination.queue import IDS_KEPT, SEGMENT
from tests.deterministic.primitives.log_entries import CountingBackend
from tests.support.clocks import spin
from tests.support.primitives.jobs import take_all


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def memory(clock: ManualClock) -> InMemoryBackend:
    return InMemoryBackend(clock=clock)


async def keys(memory: InMemoryBackend) -> set[bytes]:
    """Returns the keys that queues have stored."""
    return {item.key.partition(b"\0")[2] for item in (await memory.store.range(prefix="_quorate/")).items}


async def test_jobs_are_delivered_in_fifo_order(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    values = [b"%d" % number for number in range(3 * SEGMENT + 5)]
    for value in values:
        await queue.put(value)

    assert len(values) == await queue.size()
    assert [(value, 1) for value in values] == await take_all(Queue("mail", on=memory))
    assert 0 == await queue.size()
    assert {b"count/done", b"count/put"} == await keys(memory)


async def test_without_a_backoff_a_failed_job_keeps_its_position(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory, backoff=0)
    for value in ("1", "2", "3"):
        await queue.put(value)
    async with await queue.get():
        with pytest.raises(ValueError, match="no address"):
            async with await queue.get() as second:
                assert b"2" == second.value
                raise ValueError("no address")
        await spin()

        assert [(b"2", 2), (b"3", 1)] == await take_all(queue)


async def test_a_disconnected_workers_job_is_redelivered_and_its_block_ends(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1")

    async def work() -> None:
        async for job in queue:
            async with job:
                await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await spin()
    with pytest.raises(Busy):
        await queue.get(timeout=0)
    memory.expire_leases()

    assert [(b"1", 2)] == await take_all(Queue("mail", on=memory))
    with pytest.raises(JobLost, match="queue mail: this process was disconnected for 10 s"):
        await working


async def test_a_late_completion_does_not_affect_a_job_that_another_worker_holds(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1")
    with pytest.raises(JobLost):
        async with await queue.get():
            memory.store.write(commands.lease_revoke(memory.store.leases[0].id))  # the worker is not notified
            again = await Queue("mail", on=memory, ttl=20).get()

    assert 1 == await queue.size()
    async with again:
        assert 2 == again.attempt
    assert 0 == await queue.size()


async def test_a_job_costs_three_log_entries_and_wakes_one_waiter() -> None:
    backend = CountingBackend()
    await backend.entries()
    queue = Queue("mail", on=backend)
    await queue.put("1")
    await take_all(queue)
    assert 3 == await backend.entries()

    waiting = [asyncio.create_task(Queue("mail", on=backend).get()) for _ in range(5)]
    await spin()
    assert 5 == await backend.entries(), "every worker is queued"
    await queue.put("2")
    await spin()

    assert 2 == await backend.entries()
    assert 1 == sum(task.done() for task in waiting)
    for task in waiting:
        task.cancel()


async def test_a_full_queue_makes_its_writers_wait(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory, maxsize=2)
    await queue.put("1")
    await queue.put("2")
    with pytest.raises(Busy, match="queue mail is full: it has 2 unfinished jobs"):
        await queue.put("3", timeout=0)
    late = asyncio.create_task(queue.put("3", timeout=5))
    await spin()
    clock.advance(5)
    with pytest.raises(Busy, match="is full"):
        await late
    waiting = [asyncio.create_task(Queue("mail", on=memory, maxsize=2).put(value)) for value in ("4", "5")]
    await spin()
    assert 2 == await queue.size()
    async with await queue.get():
        pass
    await spin()

    assert [True, False] == [task.done() for task in waiting]
    assert 2 == await queue.size()
    taken = await take_all(queue)
    await asyncio.gather(*waiting)
    assert [(b"2", 1), (b"4", 1), (b"5", 1)] == taken + await take_all(queue)


async def test_a_job_id_is_deduplicated_even_after_completion(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1", id="order/17")
    await queue.put("1", id="order/17")
    await queue.put("2", id="order/18")

    assert [(b"1", 1), (b"2", 1)] == await take_all(queue)
    await queue.put("1", id="order/17")
    assert 0 == await queue.size()


@pytest.mark.full
async def test_a_job_id_is_forgotten_when_it_leaves_the_deduplication_window(memory: InMemoryBackend) -> None:
    """The other puts are simulated by advancing their counter."""
    queue = Queue("mail", on=memory)
    others = [put(f"_quorate/queue/mail\0count/{what}", b"") for what in ("put", "done") for _ in range(256)]
    for number in range(4 * IDS_KEPT // 256):
        await queue.put("x", id=f"{number}")
        await queue.put("x", id=f"{max(0, number - IDS_KEPT // 256 + 1)}")
        await memory.store.transaction([], others)

    assert 4 * IDS_KEPT // 256 == await queue.size()
    assert (await memory.store.range(prefix=b"_quorate/queue/mail\0id/")).total <= 2 * IDS_KEPT // 256
    await queue.put("x", id="0")
    assert 4 * IDS_KEPT // 256 + 1 == await queue.size()


@pytest.mark.parametrize("turns", range(12))
async def test_a_cancelled_worker_leaves_nothing_behind(memory: InMemoryBackend, turns: int) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1")
    other = await queue.get()
    task = asyncio.create_task(queue.get())
    for _ in range(turns):
        await asyncio.sleep(0)
    other.requeue()
    for _ in range(turns):
        await asyncio.sleep(0)
    if not task.cancel():
        task.result().requeue()
    await asyncio.wait([task])
    await spin()

    assert [b"1"] == [value for value, _ in await take_all(queue)]
    assert {b"count/done", b"count/put"} == await keys(memory)


async def test_an_unresponsive_cluster_is_not_reported_as_a_full_or_empty_queue(memory, clock, monkeypatch) -> None:
    queue, responding, read = Queue("mail", on=memory), asyncio.Event(), memory.store.range

    async def read_late(*args, **options):
        await responding.wait()
        return await read(*args, **options)

    monkeypatch.setattr(memory.store, "range", read_late)
    calls = [asyncio.create_task(call) for call in (queue.put("1", timeout=1), queue.get(timeout=1))]
    await spin()
    clock.advance(1)
    responding.set()
    for call in calls:
        with pytest.raises(Busy, match=r"timed out .* the cluster"):
            await call
    await spin()
    assert 0 == await queue.size()
