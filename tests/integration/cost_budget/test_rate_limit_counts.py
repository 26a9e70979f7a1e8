"""Counts the round trips of a shared rate limit, and checks that a write without a read admits nothing beyond the limit."""

import asyncio
from collections.abc import Iterator
from random import Random

import pytest

from quorate import BadRequest, DistributedRateLimiter, InMemoryBackend, ManualClock
from quorate.cluster.kv_api import commands
from tests.support.clocks import spin
from tests.support.primitives.costs import Cost, counting_in_memory

POOLS = "_quorate/limit/api\0pool/"


@pytest.fixture
def total() -> Iterator[Cost]:
    with counting_in_memory() as total:
        yield total


async def started(memory: InMemoryBackend, count: int = 1, rate: str = "100/min", **settings: object) -> list[DistributedRateLimiter]:
    """Returns limiters that have joined and have a lease, as in processes that have been serving requests."""
    limiters = [DistributedRateLimiter("api", rate=rate, on=memory, **settings) for _ in range(count)]
    for number, limiter in enumerate(limiters):
        await limiter.require(f"first/{number}")
    await spin()
    return limiters


async def trips(total: Cost, limiter: DistributedRateLimiter, *keys: object) -> tuple[float, float]:
    """Returns the reads and the writes that it takes to admit one request for each key."""
    before = total - Cost()
    for key in keys:
        await limiter.require(key)
    cost = total - before
    return cost.requests - cost.entries, cost.entries


async def admitted(limiter: DistributedRateLimiter, key: str, times: int) -> int:
    return sum([await limiter.allow(key) for _ in range(times)])


@pytest.mark.parametrize("mode", ["quota", "strict"])
async def test_a_new_caller_costs_one_write(total: Cost, mode: str) -> None:
    [limiter] = await started(InMemoryBackend(clock=ManualClock()), mode=mode)

    assert (0, 10) == await trips(total, limiter, *range(10))


@pytest.mark.parametrize(("rate", "request_count", "write_count"), [("100/min", 40, 32), ("100000/min", 400, 73)])
async def test_a_key_that_only_one_process_uses_is_never_read(total: Cost, rate: str, request_count: int, write_count: int) -> None:
    [limiter] = await started(InMemoryBackend(clock=ManualClock()), rate=rate)

    assert (0, write_count) == await trips(total, limiter, *["ada"] * request_count)


async def test_processes_that_take_turns_stop_writing_without_a_read(total: Cost) -> None:
    limiters = await started(InMemoryBackend(clock=ManualClock()), 2)
    writes = [(await trips(total, limiter, "ada"))[1] for limiter in limiters * 15]

    assert [1] * 20 == writes[10:]


async def test_an_exhausted_key_costs_no_write(total: Cost) -> None:
    clock = ManualClock()
    [limiter] = await started(InMemoryBackend(clock=clock))
    assert 100 == await admitted(limiter, "ada", 100)
    entries = total.entries
    for _ in range(3):
        assert 0 == await admitted(limiter, "ada", 5)
        clock.advance(1)

    assert entries == total.entries


@pytest.mark.parametrize("limit", [100, 103])
async def test_chunks_that_have_outlasted_their_pool_still_count(limit: int) -> None:
    memory = InMemoryBackend(clock=ManualClock())
    first, second = await started(memory, 2, f"{limit}/min")
    assert limit == await admitted(first, "ada", limit)
    await memory.store.transaction([], [commands.delete_range(prefix=POOLS)])
    revision = (await memory.store.range()).revision

    assert 0 == await admitted(second, "ada", 5)
    assert revision == (await memory.store.range()).revision, "other processes could draw from a pool that is written and then deleted"


async def test_a_cluster_that_cannot_compare_ranges_still_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = InMemoryBackend(clock=ManualClock())
    transaction = memory.store.transaction

    async def without_ranges(comparisons: list, then: list) -> object:
        if any(isinstance(each, commands.RangeCondition) for each in comparisons):
            raise BadRequest("the command cannot be used yet")
        return await transaction(comparisons, then)

    monkeypatch.setattr(memory.store, "transaction", without_ranges)
    [limiter] = await started(memory)

    assert 100 == await admitted(limiter, "ada", 105)


@pytest.mark.full(keep=3)
@pytest.mark.parametrize("seed", range(60))
async def test_processes_with_outdated_expectations_admit_no_more_than_the_limit(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, memory = Random(seed), InMemoryBackend(clock=ManualClock())
    limit = rng.choice((40, 59, 100, 103, 419))
    limiters = await started(memory, rng.randint(2, 4), f"{limit}/min")
    transaction = memory.store.transaction

    async def delayed(*arguments: list) -> object:
        await spin(rng.randrange(4))
        return await transaction(*arguments)

    async def use(limiter: DistributedRateLimiter) -> int:
        units = 0
        for cost in [*rng.choices((1, 1, 1, 2, 7), k=limit // 4), *[1] * limit]:
            await spin(rng.choice((0, 0, 0, 1, 20)))
            units += cost * await limiter.allow("ada", cost)
        return units

    monkeypatch.setattr(memory.store, "transaction", delayed)

    assert limit == sum(await asyncio.gather(*map(use, limiters)))
