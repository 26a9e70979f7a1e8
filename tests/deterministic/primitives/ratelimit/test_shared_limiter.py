"""Distributed rate limits, with all participants in this process and in virtual time."""

import asyncio

import pytest

from quorate import BadRequest, DistributedRateLimiter, InMemoryBackend, ManualClock, RateLimitDecision, RateLimited
from tests.deterministic.primitives.log_entries import CountingBackend
from tests.support.clocks import spin


async def flood(limiters: list[DistributedRateLimiter], clock: ManualClock, seconds: int) -> list[int]:
    """Returns the admission times in ms while all limiters request permits as fast as they can."""
    times = []
    for _ in range(100 * seconds):
        for limiter in limiters:
            while (await limiter.take("ada")).allowed:
                times.append(clock.now_ms())
        clock.advance(0.01)
        await spin(5)
    return times


def most_within(times: list[int], period_ms: int) -> int:
    return max(sum(begin <= time < begin + period_ms for time in times) for begin in times)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("mode", ["local", "quota", "strict"])
async def test_the_combined_rate_is_close_to_the_limit_and_never_above_it(mode: str) -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    limiters = [DistributedRateLimiter("their-api", rate="60/s", on=memory, mode=mode) for _ in range(3)]
    await asyncio.gather(*(limiter.take("bob") for limiter in limiters))
    await spin()
    times = await flood(limiters, clock, 5)

    assert most_within(times, 1_000) <= limiters[0].max_per_period
    assert 240 <= len(times) <= 60 * 6


async def test_strict_mode_writes_an_entry_per_use_and_quota_mode_one_for_many_uses() -> None:
    entries = {}
    for mode in ("strict", "quota"):
        backend = CountingBackend()
        limiter = DistributedRateLimiter("their-api", rate="10000/min", on=backend, mode=mode)
        for _ in range(2):  # A process draws in advance only once it is busy.
            await limiter.take(cost=500)
        await backend.entries()
        for _ in range(100):
            assert (await limiter.take()).allowed
        entries[mode] = await backend.entries()

    assert {"strict": 100, "quota": 2} == entries


async def test_waiters_are_admitted_in_order_when_capacity_is_available() -> None:
    clock = ManualClock()
    limiter = DistributedRateLimiter("their-api", rate="2/s", on=InMemoryBackend(clock=clock), mode="strict")
    entered: list[tuple[int, int]] = []

    async def work(number: int) -> None:
        async with limiter:
            entered.append((number, clock.now_ms() // 1000))

    tasks = [asyncio.create_task(work(number)) for number in range(6)]
    await spin()
    tasks[3].cancel()
    for _ in range(300):
        clock.advance(0.01)
        await spin(10)

    assert [(0, 0), (1, 0), (2, 1), (4, 1), (5, 2)] == entered
    with pytest.raises(RateLimited, match=r"their-api allows 2/s; retry in 0\.05 s"):
        for _ in range(3):
            await limiter.require()


async def test_a_cost_above_the_rate_is_refused_and_uses_nothing() -> None:
    limiter = DistributedRateLimiter("their-api", rate="10/s", on=InMemoryBackend(clock=ManualClock()), mode="strict")

    assert RateLimitDecision(False, 0, None, 1) == await limiter.take(cost=11)
    assert (await limiter.take(cost=10)).allowed


async def test_a_cost_above_the_rate_is_refused_also_after_others_have_waited() -> None:
    clock = ManualClock()
    limiter = DistributedRateLimiter("their-api", rate="2/s", on=InMemoryBackend(clock=clock), mode="strict")
    await limiter.take(cost=2)
    tasks = [asyncio.create_task(limiter.wait(cost=cost)) for cost in (1, 3, 1)]
    await spin()
    with pytest.raises(RateLimited, match=r"retry in 0\.05 s"):
        await limiter.wait(timeout=0)
    for _ in range(150):
        await spin(10)
        clock.advance(0.01)

    assert [True] * 3 == [task.done() for task in tasks]
    assert [type(None), RateLimited, type(None)] == [type(task.exception()) for task in tasks]


async def test_a_quota_that_does_not_divide_evenly_is_used_fully_and_not_exceeded() -> None:
    """99 = 24 * 4 + 3."""
    limiter = DistributedRateLimiter("their-api", rate="99/min", on=InMemoryBackend(clock=ManualClock()), mode="quota")

    assert [True] * 99 + [False] == [(await limiter.take("ada")).allowed for _ in range(100)]
    assert [True, False] == [(await limiter.take("bob", cost=cost)).allowed for cost in (99, 1)]


async def test_an_excessive_wait_raises_an_error() -> None:
    clock = ManualClock()
    limiter = DistributedRateLimiter("their-api", rate="1/min", on=InMemoryBackend(clock=clock), mode="strict")
    await limiter.wait()
    waiting = asyncio.create_task(limiter.wait(timeout=2))
    for _ in range(21):
        await spin()
        clock.advance(0.1)

    with pytest.raises(RateLimited, match="their-api allows 1/min"):
        await waiting


@pytest.mark.parametrize(
    "settings",
    [
        {"mode": "fair"},
        {"mode": "strict", "burst": 5},
        {"mode": "owner"},
        {"mode": "strict", "rate": "10001/s"},
        {"timeout": 0},
        {"mode": "local", "burst": 1 << 64},
    ],
)
async def test_incompatible_settings_are_refused(settings: dict[str, object]) -> None:
    with pytest.raises(BadRequest):
        DistributedRateLimiter("their-api", on=InMemoryBackend(), **({"rate": "1/s"} | settings))


async def test_shares_follow_the_process_count_and_consumed_permits_stay_consumed() -> None:
    """Seven shares of 7 a second are 1 a second each."""
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    first, *others = [DistributedRateLimiter("their-api", rate="7/s", on=memory, mode="local") for _ in range(7)]
    assert RateLimitDecision(True, 0, 0, 1) == await first.take(cost=7)
    for other in others:
        await other.take("somebody else")
    await spin()

    assert (False, 1.0) == (await first.take())[:3:2]
    clock.advance(1)
    assert [True, False] == [(await first.take()).allowed for _ in range(2)]


@pytest.mark.parametrize("mode", ["local", "quota", "strict"])
async def test_any_string_is_a_distinct_key_and_a_cost_of_0_is_free(mode: str) -> None:
    limiter = DistributedRateLimiter("their-api", rate="1/min", on=InMemoryBackend(clock=ManualClock()), mode=mode)
    keys = ["", "a", "a\0", "a\0b", "\udcff", "x" * 10_000, "x" * 10_001]

    assert [True] * len(keys) == [(await limiter.take(key)).allowed for key in keys]
    assert [False] * len(keys) == [(await limiter.take(key)).allowed for key in keys]
    assert (await limiter.take("b", cost=0)).allowed
    assert (await limiter.take("b")).allowed


async def test_the_decorator_delays_calls() -> None:
    clock = ManualClock()
    limiter = DistributedRateLimiter("their-api", rate="1/s", on=InMemoryBackend(clock=clock), mode="strict")

    @limiter
    async def ask(what: str) -> str:
        return f"asked {what}"

    assert "asked this" == await ask("this")
    asking = asyncio.create_task(ask("that"))
    await spin()
    assert not asking.done()
    for _ in range(30):
        clock.advance(0.05)
        await spin()
    assert "asked that" == await asking
    with pytest.raises(BadRequest, match="cannot wait for the cluster"):
        limiter(lambda: None)
