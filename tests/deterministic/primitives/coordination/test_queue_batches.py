"""Workers share their writes and never compete, and a batch has the same effect as the transactions of single workers."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from quorate import BadRequest, Busy, InMemoryBackend, ManualClock, Queue, Unavailable, Uncertain
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.queues import EXCHANGED_MAX
from quorate.cluster.kv_api.results import KeyLocked
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.coordination.queue import JOB_BYTES_MAX
from quorate.tasks import cancel_all
from tests.support.clocks import spin
from tests.support.primitives.jobs import fail, take_all

ROUND_TRIP_S = 0.01


class Distant:
    """A store whose requests take one round trip each. It counts its reads and writes, and can lose an exchange's request or reply."""

    def __init__(self, memory: InMemoryBackend) -> None:
        self._store = memory.store
        self.read_count = self.write_count = 0
        self.faults = []
        self.delayed = []

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def _travel(self, request):
        await asyncio.sleep(ROUND_TRIP_S / 2)
        result = await request()
        await asyncio.sleep(ROUND_TRIP_S / 2)
        return result

    async def range(self, *args, **options):
        self.read_count += 1
        return await self._travel(lambda: self._store.range(*args, **options))

    async def transaction(self, *args):
        self.write_count += 1
        return await self._travel(lambda: self._store.transaction(*args))

    async def exchange_jobs(self, command):
        self.write_count += 1
        fault = self.faults.pop(0) if self.faults else ""
        if fault == "outage":
            raise Unavailable("there is no leader")
        if fault == "delayed request":
            self.delayed.append(command)
            raise Uncertain("the request is delayed")
        result = await self._travel(lambda: self._store.exchange_jobs(command))
        if fault == "lost reply":
            raise Uncertain("the reply was lost")
        return result


async def filled(count: int, **options) -> InMemoryBackend:
    memory = InMemoryBackend()
    await asyncio.gather(*(Queue("q", on=memory).put(f"{number}", **options) for number in range(count)))
    return memory


async def work(queue: Queue, count: int) -> None:
    for _ in range(count):
        async with await queue.get():
            pass


@pytest.mark.parametrize(
    ("process_count", "task_count", "delay"), [(1, 1, 0), (1, 16, 0), (16, 1, 0), (4, 4, 0), (1, 4 * EXCHANGED_MAX, 0), (4, 4, 0.001)]
)
async def test_a_job_takes_two_round_trips_however_many_workers_there_are(process_count, task_count, delay) -> None:
    job_count, loop = 10, asyncio.get_running_loop()
    memory = await filled((job_count + 2) * process_count * task_count, delay=delay)
    await asyncio.sleep(1)
    stores = [Distant(memory) for _ in range(process_count)]
    queues = [Queue("q", on=KeyBackend(store)) for store in stores]
    await asyncio.gather(*(work(queue, 1) for queue in queues))
    for store in stores:
        store.read_count = store.write_count = 0
    began = loop.time()

    await asyncio.gather(*(work(queue, job_count) for queue in queues for _ in range(task_count)))

    assert 2 * job_count == round((loop.time() - began) / ROUND_TRIP_S)
    assert {(0, 2 * job_count * -(-task_count // EXCHANGED_MAX))} == {(store.read_count, store.write_count) for store in stores}


async def test_idle_tasks_take_a_burst_of_jobs_together() -> None:
    memory = InMemoryBackend()
    queue = Queue("q", on=KeyBackend(store := Distant(memory)))
    working = asyncio.gather(*(work(queue, 1) for _ in range(30)))
    await asyncio.sleep(1)
    store.write_count = 0
    await asyncio.gather(working, *(Queue("q", on=memory).put("job") for _ in range(30)))

    assert store.write_count <= 8


async def test_no_job_is_claimed_ahead_of_a_call() -> None:
    memory = await filled(10)
    await work(Queue("q", on=memory), 5)
    await spin()

    assert [(b"%d" % number, 1) for number in range(5, 10)] == await take_all(Queue("q", on=memory))


async def test_the_jobs_of_one_batch_have_their_own_tokens_and_dead_letters() -> None:
    queue = Queue("q", on=await filled(9), max_attempts=1)
    jobs = [await queue.get(), *await asyncio.gather(*(queue.get() for _ in range(8)))]
    tokens = [job.token for job in jobs]
    await asyncio.gather(*map(fail, jobs))

    assert sorted(set(tokens)) == tokens
    assert [(token, b"%d" % number) for number, token in enumerate(tokens)] == [(d.number, d.value) for d in await queue.dead_letters()]


async def test_large_jobs_are_spread_over_several_replies() -> None:
    memory = await filled(1)
    queue = Queue("q", on=KeyBackend(store := Distant(memory)))
    for number in range(4):
        await Queue("q", on=memory).put(bytes([number]) * JOB_BYTES_MAX)
    await work(queue, 1)
    store.write_count = 0

    assert [0, 1, 2, 3] == [job.value[-1] for job in await asyncio.gather(*(queue.get() for _ in range(4)))]
    assert 4 == store.write_count


@pytest.mark.parametrize(
    "faults", [["lost reply"], ["delayed request"], ["lost reply", "lost reply"], ["lost reply", "delayed request"]], ids=", ".join
)
async def test_an_uncertain_batch_neither_strands_nor_repeats_a_job(faults) -> None:
    memory = await filled(9)
    queue = Queue("q", on=KeyBackend(store := Distant(memory)))
    first = await queue.get()

    async def finish_first() -> None:
        async with first:
            pass

    store.faults = list(faults)
    _, *jobs = await asyncio.gather(finish_first(), *(queue.get() for _ in range(3)))
    for command in store.delayed:
        await memory.store.exchange_jobs(command)

    assert [(b"1", 1), (b"2", 1), (b"3", 1)] == [(job.value, job.attempt) for job in jobs]
    assert [(b"%d" % number, 1) for number in range(4, 9)] == await take_all(Queue("q", on=memory))
    assert 3 == await queue.size()


async def test_the_jobs_of_a_lost_reply_are_released_after_an_outage_has_ended_their_calls() -> None:
    memory = await filled(3)
    queue = Queue("q", on=KeyBackend(store := Distant(memory)), max_attempts=1)
    await work(queue, 1)
    store.faults = ["lost reply", "outage", "outage"]
    errors = await asyncio.gather(queue.get(), queue.get(), return_exceptions=True)
    await asyncio.sleep(1)

    assert [Unavailable, Unavailable] == [type(error) for error in errors]
    assert [b"1", b"2"] == [value for value, _ in await take_all(queue)]


async def test_a_call_does_not_pass_over_a_job_that_it_may_have_claimed_on_a_lost_lease() -> None:
    memory = await filled(3)
    queue = Queue("q", on=KeyBackend(store := Distant(memory)))
    await work(queue, 1)
    store.faults = ["lost reply"]
    getting = asyncio.create_task(queue.get())
    await asyncio.sleep(0.75 * ROUND_TRIP_S)
    memory.expire_leases()

    with pytest.raises(Uncertain, match="the lease expired"):
        await getting
    assert [(b"1", 2), (b"2", 1)] == await take_all(queue)


@pytest.mark.parametrize("round_trips", [0, 0.25, 0.75, 1])
async def test_a_cancelled_call_costs_its_job_no_attempt_and_disturbs_no_other_call(round_trips) -> None:
    queue = Queue("q", on=KeyBackend(Distant(await filled(4))), max_attempts=1)
    await work(queue, 1)
    cancelled, other = asyncio.create_task(queue.get()), asyncio.create_task(queue.get())
    await asyncio.sleep(round_trips * ROUND_TRIP_S)
    if not cancelled.cancel():
        cancelled.result().requeue()
    taken = await other
    await asyncio.sleep(1)

    assert [b"1", b"2", b"3"] == sorted([taken.value, *(value for value, _ in await take_all(queue))])


@pytest.mark.parametrize("round_trips", [0, 0.25, 0.75])
async def test_a_job_whose_block_has_ended_is_completed_although_its_task_is_cancelled(round_trips) -> None:
    queue = Queue("q", on=KeyBackend(Distant(await filled(1))))
    job = await queue.get()

    async def finish() -> None:
        async with job:
            asyncio.get_running_loop().call_later(round_trips * ROUND_TRIP_S, asyncio.current_task().cancel)

    await asyncio.wait([asyncio.create_task(finish())])
    await asyncio.sleep(1)

    assert 0 == await queue.size()


@pytest.mark.parametrize("round_trips", [0, 0.25, 0.75, 1, 1.25, 1.75])
@pytest.mark.parametrize("phase", ["get", "end of the block"])
async def test_a_shutdown_that_cancels_the_workers_and_closes_the_client_fails_no_job(phase, round_trips) -> None:
    memory = await filled(20)
    queue = Queue("q", on=(backend := KeyBackend(Distant(memory))))
    await work(queue, 1)
    workers = [asyncio.create_task(work(queue, 4)) for _ in range(4)]
    await asyncio.sleep((round_trips + (phase != "get")) * ROUND_TRIP_S)
    await cancel_all(*workers)
    await backend.sessions.close()
    await asyncio.sleep(1)

    successor = Queue("q", on=memory, max_attempts=1)
    await take_all(successor)
    assert [] == await successor.dead_letters()


async def test_a_batch_that_meets_a_prepared_transaction_changes_nothing() -> None:
    memory = await filled(3)
    queue = Queue("q", on=memory)
    await work(queue, 1)
    before = await memory.store.range(prefix="_quorate/queue/")
    last = [item for item in before.items if b"free/" in item.key][-1]
    memory.store.write(commands.prepare("branch", 1, [(last.key, last.mod_revision)], [], []))

    assert [KeyLocked] * 2 == [type(error) for error in await asyncio.gather(queue.get(), queue.get(), return_exceptions=True)]
    assert before == await memory.store.range(prefix="_quorate/queue/")


async def observed(seed: int, *, exchanges_jobs: bool) -> list[object]:
    """Runs a random program, and returns what it has received and stored after each step."""
    rng, clock, seen, held = Random(seed), ManualClock(), [], []
    memory = InMemoryBackend(clock=clock)
    memory.store.rng = Random(seed)

    async def refuse(command):
        raise BadRequest("this node does not support the command")

    if not exchanges_jobs:
        memory.store.exchange_jobs = refuse
    queue = Queue("q", on=memory, max_attempts=3, backoff=rng.choice((0, 0.001)))
    for number in range(80):
        match rng.choice(("put", "put", "get", "get", "get", "finish", "fail", "requeue", "wait", "crash")):
            case "put":
                await queue.put(f"{number}", delay=rng.choice((0, 0, 2)))
            case "get":
                with suppress(Busy):
                    held.append(job := await queue.get(timeout=0))
                    seen.append((job.value, job.attempt, job.token))
            case "finish" if held:
                async with held.pop(rng.randrange(len(held))):
                    pass
            case "fail" if held:
                await fail(held.pop())
                clock.advance(0.01)
            case "requeue" if held:
                held.pop(0).requeue()
            case "wait":
                clock.advance(1)
            case "crash" if rng.random() < 0.3:
                memory.expire_leases()
                held.clear()
        await spin()
        items = (await memory.store.range(prefix="_quorate/queue/q\0")).items
        seen.append(sorted((item.key[:21], item.create_revision, item.mod_revision, item.version, bool(item.lease)) for item in items))
    return seen


@pytest.mark.parametrize("seed", [seed if seed < 4 else pytest.param(seed, marks=pytest.mark.full) for seed in range(100)])
async def test_the_nodes_choose_and_store_what_a_worker_would(seed) -> None:
    assert await observed(seed, exchanges_jobs=False) == await observed(seed, exchanges_jobs=True)
