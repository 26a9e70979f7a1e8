"""A shared limit is neither exceeded nor wasted if its processes are numerous, unevenly loaded or short-lived."""

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from itertools import count
from random import Random

import pytest

from quorate import DistributedRateLimiter, InMemoryBackend, ManualClock
from quorate.primitives.ratelimit.uses import UsageLog
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from tests.support.clocks import spin


async def admitted(limiter: DistributedRateLimiter, times: int, cost: int = 1) -> int:
    return sum([cost * (await limiter.take(cost=cost)).allowed for _ in range(times)])


class Jobs:
    """Runs processes that use one limit and then end without any clean-up."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self._numbers = count()

    def run(self, *costs: int, times: int = 1, stay_s: float = 0, **settings: object) -> int:
        """Runs one process for each cost concurrently, and returns the number of admitted units."""
        totals = []

        async def job(client, cost: int) -> None:
            total = await admitted(DistributedRateLimiter("api", on=client, fallback=False, **settings), times, cost)
            await asyncio.sleep(stay_s)
            client.abort()
            totals.append(total)

        for cost in costs:
            client, process = self.cluster.client(f"p{next(self._numbers)}")
            process.spawn(job(client, cost))
        assert self.cluster.run_until(lambda: len(totals) == len(costs), 60 * SECOND)
        return sum(totals)


@pytest.fixture
def jobs() -> Iterator[Jobs]:
    with quiet_cluster(1) as cluster:
        yield Jobs(cluster)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("limit", "cost"), [(5, 1), (41, 1), (100, 1), (1_001, 13), (1_000_000, 10_000)])
async def test_one_process_for_each_request_gets_exactly_the_limit(limit: int, cost: int) -> None:
    memory = InMemoryBackend(clock=ManualClock())
    decisions = [await DistributedRateLimiter("api", rate=f"{limit}/h", on=memory).take(cost=cost) for _ in range(limit // cost + 3)]

    assert [*range(limit - cost, -1, -cost)] == [decision.remaining for decision in decisions if decision.allowed]
    assert len(memory.store.leases) <= 21 + 1, "only a chunk needs a lease, besides the backend's session"


@pytest.mark.full
async def test_workers_that_are_replaced_waste_at_most_a_twentieth() -> None:
    memory, rng = InMemoryBackend(clock=ManualClock()), Random(1)
    totals = [await admitted(DistributedRateLimiter("api", rate="2000/h", on=memory), rng.choice((1, 30, 300))) for _ in range(40)]

    assert 1_900 <= sum(totals) <= 2_000


@pytest.mark.parametrize(("costs", "limit", "least"), [pytest.param([1] * 25, 100, 100, marks=pytest.mark.full), (range(1, 13), 400, 360)])
def test_concurrent_processes_never_draw_the_same_unit(jobs: Jobs, costs, limit: int, least: int) -> None:
    assert least <= jobs.run(*costs, times=8, rate=f"{limit}/h") <= limit


def test_the_rejected_requests_of_exited_processes_are_not_counted(jobs: Jobs) -> None:
    assert 6 == jobs.run(6, 6, 6, rate="10/h", mode="strict")
    assert 4 == jobs.run(4, rate="10/h", mode="strict")


@pytest.mark.parametrize("mode", ["quota", "strict"])
def test_the_requests_of_an_exited_process_count_for_little_more_than_a_period(jobs: Jobs, mode: str) -> None:
    assert 100 == jobs.run(100, stay_s=1.7, rate="100/2s", mode=mode)
    assert 0 == jobs.run(1, rate="100/2s", mode=mode)
    jobs.cluster.run_for(800 * MILLISECOND)
    assert 100 == jobs.run(100, rate="100/2s", mode=mode)


@pytest.mark.full
async def test_a_rate_with_a_remainder_is_sustained_and_bounded() -> None:
    clock, times = ManualClock(), []
    limiter = DistributedRateLimiter("api", rate="101/s", on=InMemoryBackend(clock=clock))
    for _ in range(500):
        times += [clock.now_ms()] * await admitted(limiter, 1 if clock.now_ms() < 1_000 else 3)
        clock.advance(0.01)
        await spin(5)

    assert max(bisect_left(times, begin + 1_000) - first for first, begin in enumerate(times)) <= limiter.max_per_period
    assert len(times) >= 0.93 * 5 * 101


@pytest.mark.parametrize("mode", ["quota", "strict"])
async def test_a_rejected_cost_does_not_block_a_smaller_one(mode: str) -> None:
    limiter = DistributedRateLimiter("api", rate="100/h", on=InMemoryBackend(clock=ManualClock()), mode=mode)

    assert [60, 0, 40] == [await admitted(limiter, 1, cost) for cost in (60, 60, 40)]


async def test_a_chunk_that_an_older_release_records_during_a_request_is_respected(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = InMemoryBackend(clock=ManualClock())
    limiter, older = (DistributedRateLimiter("api", rate="100/h", on=memory) for _ in range(2))
    open_batch = limiter._uses.open_batch

    async def overtaken(number: int) -> object:
        await older._uses.add("", 20, 20)
        return await open_batch(number)

    monkeypatch.setattr(limiter._uses, "open_batch", overtaken)
    assert 0 == await admitted(limiter, 5)


def test_new_processes_in_local_mode_share_one_burst(jobs: Jobs) -> None:
    assert 5 == sum(jobs.run(1, 1, rate="5/h", mode="local") for _ in range(6))


async def test_a_new_process_in_local_mode_uses_what_has_accrued_without_the_cluster() -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    first, second = (DistributedRateLimiter("api", rate="60/min", on=memory, mode="local") for _ in range(2))
    assert [60, 0] == [await admitted(first, 99), await admitted(second, 99)]
    revision = (await memory.store.range()).revision
    clock.advance(10)

    assert 5 == await admitted(second, 99)
    assert revision == (await memory.store.range()).revision


@pytest.mark.parametrize("mode", ["quota", "strict"])
def test_a_short_period_works_with_slow_writes(jobs: Jobs, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write = UsageLog.write

    async def write_slowly(*arguments: object) -> int | None:
        await asyncio.sleep(0.3)  # The time is virtual.
        return await write(*arguments)

    monkeypatch.setattr(UsageLog, "write", write_slowly)
    assert 10 == jobs.run(10, rate="100/s", mode=mode)
