"""One operation on a lock backend costs the same among 100 and among 1,000 contenders: subclass ScalingContract and give it a `world`."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from typing import Protocol

import pytest

from quorate import Busy, Election
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest
from tests.contracts.backends import LONG_S
from tests.support.primitives.costs import Cost, assert_constant_cost
from tests.support.waiting import until

WAITERS_PER_PROCESS = 10
"""A crowd that is spread over many processes has this many waiters in each."""
SAMPLE_COUNT = 200

Want = Callable[[str, int, int], LockRequest]
"""Takes the name, the size of the crowd and the number of the contender. Number 0 holds the lock while the others queue."""


def lock(name: str, count: int, number: int) -> LockRequest:
    return LockRequest("lock", name, LONG_S, None)


def semaphore(name: str, count: int, number: int) -> LockRequest:
    return LockRequest("semaphore", name, LONG_S, None, permits=3)


def wide_semaphore(name: str, count: int, number: int) -> LockRequest:
    return LockRequest("semaphore", name, LONG_S, None, permits=count // 2)


def election(name: str, count: int, number: int) -> LockRequest:
    return LockRequest("election", name, LONG_S, None)


def readers_and_writers(name: str, count: int, number: int) -> LockRequest:
    return LockRequest("lock", name, LONG_S, None, is_shared=number % 4 != 0)


def lock_with_delay(name: str, count: int, number: int) -> LockRequest:
    return LockRequest("lock", name, LONG_S, None, delay=LONG_S)


def full(*values: object):
    return pytest.param(*values, marks=pytest.mark.full)


class MeteredWorld(Protocol):
    async def backend(self) -> Backend:
        """Returns a backend that acts as a separate process."""

    async def cost(self) -> Cost:
        """The running totals. Joining a queue counts as one entry."""


class Crowd:
    """Holders that have taken every permit, and `count` waiters behind them."""

    def __init__(self, world: MeteredWorld, want: Want, name: str, count: int) -> None:
        self.world, self.want, self.name, self.count = world, want, f"{name}/{count}", count
        self.holds: list[LockHandle] = []
        self.waiters: list[asyncio.Task[None]] = []

    async def start_waiter(self, *, is_spread: bool = False) -> None:
        self.backend = await self.world.backend()
        backends = [await self.world.backend() for _ in range(self.count // WAITERS_PER_PROCESS if is_spread else 1)]
        for backend in backends:  # connects and opens a session
            await (await backend.acquire(lock(self.name + "/first use", 0, 0))).release()
        first = self.want(self.name, self.count, 0)
        self.holds = [await self.backend.acquire(first) for _ in range(first.permits)]
        self.began = await self.world.cost()
        self.waiters = [asyncio.create_task(self._take_turn(backends[number % len(backends)], number + 1)) for number in range(self.count)]

        async def have_joined() -> bool:
            return (await self.world.cost() - self.began).entries >= self.count or any(waiter.done() for waiter in self.waiters)

        await until(have_joined)
        assert [] == [waiter for waiter in self.waiters if waiter.done()]

    async def _take_turn(self, backend: Backend, number: int) -> None:
        await (await backend.acquire(self.want(self.name, self.count, number))).release()

    async def finish(self) -> None:
        for hold in self.holds:
            await hold.release()
        await asyncio.gather(*self.waiters)

    async def give_up(self) -> None:
        """The waiters give up, and one more contender shows that they have left."""
        for waiter in self.waiters:
            waiter.cancel()
        await asyncio.wait(self.waiters)
        self.waiters = [asyncio.create_task(self._take_turn(self.backend, 0))]
        await self.finish()


async def check_turns(world: MeteredWorld, name: str, want: Want, is_spread: bool) -> None:
    async def measure(count: int) -> Cost:
        crowd = Crowd(world, want, name, count)
        await crowd.start_waiter(is_spread=is_spread)
        await crowd.finish()
        return (await world.cost() - crowd.began).per(count)

    await assert_constant_cost(measure)


class ScalingContract:
    @pytest.mark.exhaustive(keep=3)
    @pytest.mark.parametrize(
        ("want", "is_spread"),
        [
            (semaphore, False),
            *(full(want, False) for want in (lock, election)),
            *(full(want, True) for want in (lock, semaphore, election)),
        ],
    )
    async def test_the_cost_of_an_acquisition_does_not_grow_with_the_waiters(
        self, world: MeteredWorld, name: str, want: Want, is_spread: bool
    ) -> None:
        await check_turns(world, name, want, is_spread)

    @pytest.mark.parametrize("is_spread", [full(False), full(True)])
    async def test_the_cost_of_acquiring_a_large_semaphore_does_not_grow_with_the_waiters(
        self, world: MeteredWorld, name: str, is_spread: bool
    ) -> None:
        await check_turns(world, name, wide_semaphore, is_spread)

    @pytest.mark.parametrize(("want", "is_spread"), [full(lock, False), full(semaphore, True)])
    async def test_the_cost_of_giving_up_does_not_grow_with_the_waiters(
        self, world: MeteredWorld, name: str, want: Want, is_spread: bool
    ) -> None:
        async def measure(count: int) -> Cost:
            crowd = Crowd(world, want, name, count)
            await crowd.start_waiter(is_spread=is_spread)
            await crowd.give_up()
            return (await world.cost() - crowd.began).per(count)

        await assert_constant_cost(measure)

    @pytest.mark.full
    async def test_the_cost_of_a_nonblocking_attempt_does_not_grow_with_the_waiters(self, world: MeteredWorld, name: str) -> None:
        async def measure(count: int) -> Cost:
            crowd = Crowd(world, lock, name, count)
            await crowd.start_waiter()
            await crowd.backend.contenders("lock", crowd.name)  # the waiters' own requests are answered by now
            began = await world.cost()
            for _ in range(SAMPLE_COUNT):
                with pytest.raises(Busy, match="pid"):
                    await crowd.backend.acquire(LockRequest("lock", crowd.name, LONG_S, 0))
            cost = await world.cost() - began
            await crowd.finish()
            return Cost(cost.requests, cost.bytes).per(SAMPLE_COUNT)

        await assert_constant_cost(measure)

    @pytest.mark.full
    async def test_finding_the_leader_costs_the_same_among_any_number_of_candidates(self, world: MeteredWorld, name: str) -> None:
        async def measure(count: int) -> Cost:
            crowd = Crowd(world, election, name, count)
            await crowd.start_waiter()
            await crowd.backend.contenders("election", crowd.name)  # the candidates' own requests are answered by now
            began = await world.cost()
            for _ in range(SAMPLE_COUNT):
                async with aclosing(Election(crowd.name, on=crowd.backend).observe()) as leaders:
                    assert crowd.holds[0].token == (await anext(leaders)).token
            cost = await world.cost() - began
            await crowd.finish()
            return Cost(cost.requests, cost.bytes).per(SAMPLE_COUNT)

        await assert_constant_cost(measure)


class KeyScalingContract(ScalingContract):
    """Adds what only a Quorate cluster and InMemoryBackend offer."""

    @pytest.mark.parametrize(
        ("want", "is_spread"), [full(readers_and_writers, False), full(readers_and_writers, True), full(lock_with_delay, False)]
    )
    async def test_the_cost_of_other_lock_types_does_not_grow_with_the_waiters(
        self, world: MeteredWorld, name: str, want: Want, is_spread: bool
    ) -> None:
        await check_turns(world, name, want, is_spread)
