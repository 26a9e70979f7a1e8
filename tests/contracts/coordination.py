"""What queues, barriers, latches and counters guarantee on every backend: subclass CoordinationContract and give it a `world` fixture."""

import asyncio
from contextlib import suppress

import pytest

from quorate import Barrier, BarrierBroken, Busy, Counter, JobLost, Latch, Queue, QueueStats
from quorate.primitives.coordination.barrier import SMALL_PARTIES_MAX
from quorate.primitives.coordination.counting import WATCHED_COUNTS_MAX
from quorate.primitives.coordination.queue import JOB_BYTES_MAX
from tests.contracts.backends import LONG_S, SHORT_S, World
from tests.support.primitives.jobs import fail, take_all
from tests.support.waiting import doubling, until

BARRIER_SIZES = 3, SMALL_PARTIES_MAX + 4


class CoordinationContract:
    async def test_puts_that_start_together_keep_their_order(self, world: World, name: str) -> None:
        backend, values = await world.backend(), [b"%d" % number for number in range(70)]
        await asyncio.gather(*(Queue(name, on=backend).put(value) for value in values))

        assert [(value, 1) for value in values] == await take_all(Queue(name, on=await world.backend(), ttl=LONG_S))

    async def test_puts_of_different_processes_keep_their_order(self, world: World, name: str) -> None:
        one, other = [Queue(name, on=await world.backend(), ttl=LONG_S) for _ in range(2)]
        producers = [one] * 12 + [other, one, other, other, one]
        for number, queue in enumerate(producers):
            await queue.put(str(number))

        assert list(range(len(producers))) == [int(value) for value, _ in await take_all(one)]

    async def test_competing_workers_do_each_job_once(self, world: World, name: str) -> None:
        queues = [Queue(name, on=await world.backend(), ttl=LONG_S) for _ in range(4)]
        await asyncio.gather(*(queues[number % 4].put(str(number)) for number in range(24)))
        done = await asyncio.gather(*map(take_all, queues))

        assert list(range(24)) == sorted(int(value) for each in done for value, _ in each)

    async def test_producers_never_overfill_a_queue(self, world: World, name: str) -> None:
        queues = [Queue(name, on=await world.backend(), maxsize=5) for _ in range(4)]
        results = await asyncio.gather(*(queue.put("x", timeout=0) for queue in queues for _ in range(3)), return_exceptions=True)

        assert (5, 7) == (results.count(None), sum(isinstance(each, Busy) for each in results))
        assert 5 == await queues[0].size()

    async def test_puts_with_one_id_are_one_job(self, world: World, name: str) -> None:
        queues = [Queue(name, on=await world.backend()) for _ in range(3)]
        await asyncio.gather(*(queue.put(id, id=id) for queue in queues for id in "aabca"))

        assert 3 == await queues[0].size()

    async def test_an_idle_worker_gets_a_delayed_job_when_it_is_due(self, world: World, name: str) -> None:
        producer, worker = [Queue(name, on=await world.backend(), ttl=LONG_S) for _ in range(2)]
        waiting = asyncio.create_task(worker.get())
        await producer.put("much later", delay=LONG_S)
        await producer.put("soon", delay=0.02)

        assert b"soon" == (await waiting).value
        assert QueueStats(waiting=0, running=1, delayed=1, dead=0) == await producer.stats()

    async def test_a_failing_job_is_retried_dies_and_is_revived(self, world: World, name: str) -> None:
        queue, value = Queue(name, on=await world.backend(), ttl=LONG_S, max_attempts=3, backoff=0.005), b"\xff" * JOB_BYTES_MAX
        await queue.put(value)
        for _ in range(3):
            await fail(await queue.get(), "é" * 1000)
        operator = Queue(name, on=await world.backend(), ttl=LONG_S)
        [letter] = await until(operator.dead_letters)

        assert (value, 3, "ValueError: é") == (letter.value, letter.attempts, letter.error[:13])
        assert (0, 1) == (await operator.size(), await operator.revive([letter.number]))
        assert [(value, 1)] == await take_all(operator)

    async def test_a_disconnected_workers_job_is_redelivered(self, world: World, name: str) -> None:
        for ttl in doubling(SHORT_S, "a job is taken within its ttl"):
            backend = await world.backend()
            queue = Queue(f"{name}/{ttl}", on=backend, ttl=ttl)
            await queue.put("1")
            other, again = Queue(queue.name, on=await world.backend(), ttl=LONG_S), None
            with suppress(JobLost):
                async with await queue.get() as job:
                    token = job.token
                    with world.cut_off(backend):
                        again = asyncio.create_task(other.get())
                        await asyncio.Event().wait()
            if again is not None:
                assert (await again).token > token
                assert 2 == again.result().attempt
                return

    @pytest.mark.parametrize("parties", BARRIER_SIZES)
    async def test_parties_begin_and_end_each_round_together(self, world: World, name: str, parties: int) -> None:
        barriers = [Barrier(name, parties=parties, on=await world.backend(), ttl=LONG_S) for _ in range(3)]
        arrived, numbers = [0, 0], [set(), set()]

        async def party(barrier: Barrier) -> None:
            for round in range(2):
                arrived[round] += 1
                async with barrier as number:
                    assert parties == arrived[round]
                    numbers[round].add(number)
                assert set(range(parties)) == numbers[round]

        await asyncio.gather(*(party(barriers[number % 3]) for number in range(parties)))

    @pytest.mark.parametrize("parties", BARRIER_SIZES)
    async def test_a_party_that_fails_breaks_the_round_for_all(self, world: World, name: str, parties: int) -> None:
        barrier, entered = Barrier(name, parties=parties, on=await world.backend(), ttl=LONG_S), []

        async def party() -> None:
            async with barrier as number:
                entered.append(number)
                if number == 1:
                    await until(lambda: len(entered) == parties)
                    raise ValueError

        results = await asyncio.gather(*(party() for _ in range(parties)), return_exceptions=True)

        assert parties - 1 == sum(isinstance(each, BarrierBroken) for each in results)

    @pytest.mark.parametrize("count", [2, WATCHED_COUNTS_MAX + 4])
    async def test_a_latch_opens_with_the_last_count(self, world: World, name: str, count: int) -> None:
        counting, waiting = [Latch(name, count=count, on=await world.backend()) for _ in range(2)]
        opened = asyncio.create_task(waiting.wait())
        await asyncio.gather(*(counting.count_down() for _ in range(count - 1)))

        assert (1, False) == (await waiting.remaining(), opened.done())
        await counting.count_down()
        await opened

    async def test_concurrent_adds_each_see_a_sum_of_their_own(self, world: World, name: str) -> None:
        counters = [Counter(name, on=await world.backend()) for _ in range(3)]

        assert list(range(3, 93, 3)) == sorted(await asyncio.gather(*(counter.add(3) for counter in counters for _ in range(10))))
        assert 1 == sum(await asyncio.gather(*(counter.compare_and_swap(expected=90, value=0) for counter in counters)))
