"""One operation on a queue, barrier, latch or counter costs the same with 100 and with 1,000 participants.

Subclass CoordinationScalingContract and give it a `world` fixture. Each case runs with all participants in one process, and with a process
for each of them.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import patch

import pytest

from quorate import Barrier, Counter, Latch, Queue
from quorate.primitives.backends.keys.backend import KeyBackend
from tests.contracts.backends import LONG_S
from tests.contracts.scaling import MeteredWorld
from tests.support.primitives.costs import Cost, assert_constant_cost
from tests.support.primitives.jobs import fail
from tests.support.waiting import until

SAMPLE_COUNT = 20


class Crowd:
    """`backends` has one entry for each member. `backend` belongs to a bystander."""

    def __init__(self, world: MeteredWorld, name: str, backend: KeyBackend, backends: list[KeyBackend]) -> None:
        self.world, self.name, self.backend, self.backends, self.count = world, name, backend, backends, len(backends)
        self.cost = Cost()

    def queue(self, **options: float) -> Queue:
        return Queue(self.name, on=self.backend, ttl=LONG_S, **options)

    def queues(self, **options: float) -> list[Queue]:
        """The members in one process share an object."""
        shared = {backend: Queue(self.name, on=backend, ttl=LONG_S, **options) for backend in set(self.backends)}
        return [shared[backend] for backend in self.backends]

    async def fill(self, *, delay: float = 0) -> None:
        await asyncio.gather(*(self.queue().put("job", delay=delay) for _ in range(self.count)))

    async def until_queued(self, kind: str) -> None:
        """Waits until every process has joined the queue's line."""

        async def have_joined() -> bool:
            return (await self.backend.store.range(prefix=f"_quorate/{kind}/{self.name}", limit=1)).total == len(set(self.backends))

        await until(have_joined)

    @asynccontextmanager
    async def measuring(self, operation_count: int) -> AsyncIterator[None]:
        before = await self.world.cost()
        yield
        self.cost = (await self.world.cost() - before).per(operation_count)

    async def measure_jobs(self) -> None:
        """Each job goes to a new Queue object, which has cached nothing."""
        async with self.measuring(SAMPLE_COUNT):
            for _ in range(SAMPLE_COUNT):
                await self.queue().put("sample")
                assert b"sample" == await do_job(self.queue())


async def do_job(queue: Queue, timeout: float | None = None) -> bytes:
    async with await queue.get(timeout=timeout) as job:
        return job.value


async def meet(barrier: Barrier) -> None:
    async with barrier:
        pass


async def concurrent_puts(crowd: Crowd) -> None:
    async with crowd.measuring(crowd.count):
        await asyncio.gather(*(queue.put("job", id=str(number)) for number, queue in enumerate(crowd.queues())))
    assert crowd.cost.entries <= 1
    assert crowd.count == await crowd.queue().size()


async def puts_into_a_full_queue(crowd: Crowd) -> None:
    queue = crowd.queue(maxsize=1)
    await queue.put("job")
    putting = asyncio.gather(*(each.put("job") for each in crowd.queues(maxsize=1)))
    await crowd.until_queued("queue-put")
    async with crowd.measuring(crowd.count):
        for _ in range(crowd.count):
            await do_job(queue)
        await putting


async def jobs_in_progress(crowd: Crowd) -> None:
    await crowd.fill()
    for queue in crowd.queues():
        await queue.get()
    await crowd.measure_jobs()


async def delayed_jobs(crowd: Crowd) -> None:
    await asyncio.gather(*(queue.put("job", delay=LONG_S) for queue in crowd.queues()))
    await crowd.measure_jobs()


async def dead_letters(crowd: Crowd) -> None:
    await crowd.fill()
    for queue in crowd.queues(max_attempts=1):
        await fail(await queue.get())
    await crowd.measure_jobs()


async def jobs_of_crashed_workers(crowd: Crowd) -> None:
    await crowd.fill()
    for backend in crowd.backends:
        await Queue(crowd.name, on=backend, ttl=LONG_S).get()
    for backend in set(crowd.backends):
        await backend.sessions.close()
    queue = crowd.queue()
    async with crowd.measuring(crowd.count):
        assert [2] * crowd.count == [(await queue.get()).attempt for _ in range(crowd.count)]


async def idle_workers(crowd: Crowd) -> None:
    working = asyncio.gather(*map(do_job, crowd.queues()))
    await crowd.until_queued("queue-get")
    async with crowd.measuring(crowd.count):
        await crowd.fill()
        await working


async def competing_workers(crowd: Crowd, timeout: float | None = None) -> None:
    await crowd.fill()
    async with crowd.measuring(crowd.count):
        await asyncio.gather(*(do_job(queue, timeout) for queue in crowd.queues()))


async def competing_workers_that_do_not_wait(crowd: Crowd) -> None:
    await competing_workers(crowd, timeout=0)


async def parties_of_a_barrier(crowd: Crowd, parties: int = 0) -> None:
    async with crowd.measuring(crowd.count):
        await asyncio.gather(
            *(meet(Barrier(crowd.name, parties=parties or crowd.count, on=backend, ttl=LONG_S)) for backend in crowd.backends)
        )


async def parties_that_wait_for_a_later_round(crowd: Crowd) -> None:
    await parties_of_a_barrier(crowd, parties=4)


async def waiters_and_counts_of_a_latch(crowd: Crowd) -> None:
    latches = [Latch(crowd.name, count=crowd.count, on=backend) for backend in crowd.backends]
    with patch(
        "quorate.primitives.coordination.counting.RECHECK_S", LONG_S
    ):  # Like heartbeats, these reads would measure how long the test takes.
        async with crowd.measuring(crowd.count):
            await asyncio.gather(*(latch.wait() for latch in latches), *(latch.count_down() for latch in latches))


async def adds_to_a_counter(crowd: Crowd) -> None:
    async with crowd.measuring(crowd.count):
        await asyncio.gather(*(Counter(crowd.name, on=backend).add(5) for backend in crowd.backends))


CASES = (
    concurrent_puts,
    puts_into_a_full_queue,
    jobs_in_progress,
    delayed_jobs,
    dead_letters,
    jobs_of_crashed_workers,
    idle_workers,
    competing_workers,
    competing_workers_that_do_not_wait,
    parties_of_a_barrier,
    parties_that_wait_for_a_later_round,
    waiters_and_counts_of_a_latch,
    adds_to_a_counter,
)
QUICK = concurrent_puts, jobs_in_progress, delayed_jobs, waiters_and_counts_of_a_latch, adds_to_a_counter
"""The cases that the gate runs."""


async def cost_of(case: Callable[[Crowd], Awaitable[None]], world: MeteredWorld, name: str, count: int, *, is_spread: bool) -> Cost:
    """Returns the cost per operation among `count` participants."""
    backend, *backends = [await world.backend() for _ in range(1 + (count if is_spread else 1))]
    await asyncio.gather(*(each.sessions.get(LONG_S) for each in (backend, *backends)))
    crowd = Crowd(world, f"{name}/{count:04}", backend, backends if is_spread else backends * count)
    await case(crowd)
    return crowd.cost


class CoordinationScalingContract:
    @pytest.mark.parametrize("is_spread", [False, pytest.param(True, marks=pytest.mark.full)], ids=["one process", "many processes"])
    @pytest.mark.parametrize("case", [pytest.param(case, marks=() if case in QUICK else pytest.mark.full) for case in CASES])
    async def test_the_cost_does_not_grow_with_the_number_of_participants(
        self, world: MeteredWorld, name: str, case: Callable[[Crowd], Awaitable[None]], is_spread: bool
    ) -> None:
        await assert_constant_cost(partial(cost_of, case, world, name, is_spread=is_spread))
