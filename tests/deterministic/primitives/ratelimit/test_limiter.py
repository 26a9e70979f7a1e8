"""A rate limiter answers at once or queues its callers in order. Unused keys cost nothing."""

import asyncio
from random import Random

import pytest

from quorate import BadRequest, LimitingEnded, LimitingStarted, ManualClock, Rate, RateLimitDecision, RateLimited, RateLimiter
from tests.support.clocks import spin
from tests.support.primitives.costs import CROWDS, GROWTH_MAX
from tests.support.primitives.lines import counting_lines


def test_a_decision_reports_the_remaining_permits_and_the_time_until_the_next() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="100/min", burst=3, clock=clock)

    assert RateLimitDecision(allowed=True, remaining=0, retry_after=0, reset=1.8) == limiter.take("user/42", cost=3)
    assert RateLimitDecision(allowed=False, remaining=0, retry_after=0.6, reset=1.8) == limiter.take("user/42")
    assert RateLimitDecision(allowed=False, remaining=0, retry_after=None, reset=1.8) == limiter.take("user/42", cost=4)
    assert limiter.allow("user/43")
    clock.advance(0.599)
    assert not limiter.allow("user/42")
    clock.advance(0.001)
    assert limiter.allow("user/42")


def test_a_refusal_reports_when_to_retry() -> None:
    limiter = RateLimiter("their-api", rate="100/min", exact=True, clock=(clock := ManualClock()))
    limiter.require(cost=100)
    clock.advance(59.4)

    with pytest.raises(RateLimited, match=r"^their-api allows 100/min; retry in 0\.6 s$") as refused:
        limiter.require()
    assert 0.6 == refused.value.retry_after
    assert {"Retry-After": "1"} == refused.value.headers()
    with pytest.raises(RateLimited, match="their-api allows 100/min for ada, so a request with a cost of 101 can never be admitted"):
        limiter.require("ada", cost=101)


async def test_waiters_are_admitted_in_fifo_order_and_a_cancelled_one_consumes_nothing() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="10/s", burst=1, clock=clock)
    entered: list[tuple[int, int]] = []

    async def work(number: int) -> None:
        async with limiter:
            entered.append((number, clock.now_ms()))

    tasks = [asyncio.create_task(work(number)) for number in range(6)]
    await spin()
    assert not limiter.allow()
    tasks[1].cancel()
    tasks[3].cancel()
    for _ in range(40):
        clock.advance(0.01)
        await spin()

    assert [(0, 0), (2, 100), (4, 200), (5, 300)] == entered
    assert limiter.allow()


async def test_a_waiter_cancelled_at_admission_passes_its_turn_to_the_next() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="10/s", burst=1, clock=clock)
    tasks = [asyncio.create_task(limiter.wait()) for _ in range(3)]
    await spin()
    clock.advance(0.1)
    tasks[1].cancel()
    await spin()

    assert [True] * 3 == [task.done() for task in tasks]


async def test_one_waiters_error_does_not_affect_the_next() -> None:
    limiter = RateLimiter("search", rate="1/s", clock=(clock := ManualClock()))
    limiter.require()
    tasks = [asyncio.create_task(limiter.wait(cost=cost)) for cost in (1, -1, 1)]
    for _ in range(2):
        await spin()
        clock.advance(1)
    await spin()

    assert [type(None), BadRequest, type(None)] == [type(task.exception()) for task in tasks]


async def test_a_request_that_would_wait_too_long_is_refused() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="10/s", burst=1, clock=clock)
    await limiter.wait()

    with pytest.raises(RateLimited, match=r"retry in 0\.1 s"):
        await limiter.wait(timeout=0.09)
    first = asyncio.create_task(limiter.wait(timeout=0.1))
    second = asyncio.create_task(limiter.wait(timeout=0.1))
    await spin()
    clock.advance(0.1)
    await first
    with pytest.raises(RateLimited):
        await second
    clock.advance(0.1)
    assert limiter.allow()


def test_unused_keys_are_forgotten_and_used_ones_are_not() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="1/s", burst=10, clock=clock)
    assert limiter.allow("busy", 10)
    for number in range(1_000):
        limiter.allow(str(number))
        clock.advance(0.1)
        assert limiter.allow("busy") == (number % 10 == 9)

    assert len(limiter._recent) + len(limiter._older) <= 202


async def test_events_report_when_refusals_begin_and_end() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="1/s", burst=1, clock=clock)
    events = limiter.events()
    reading = asyncio.create_task(anext(events))
    await spin()
    for _ in range(4):
        limiter.allow("ada")
    clock.advance(1)
    limiter.allow("ada")
    limiter.allow("ada")
    clock.advance(1)
    limiter.allow("bob")
    clock.advance(1)
    limiter.allow("bob")

    reported = [await reading, *[await anext(events) for _ in range(3)]]
    assert [LimitingStarted("ada", 1.0), LimitingEnded("ada", 3), LimitingStarted("ada", 1.0), LimitingEnded("ada", 1)] == reported


async def test_repeated_waits_emit_one_event() -> None:
    clock = ManualClock()
    limiter = RateLimiter("their-api", rate="1/s", clock=clock)
    reported = []

    async def read() -> None:
        async for event in limiter.events():
            reported.append(event)

    reading = asyncio.create_task(read())
    await spin()
    limiter.require()
    for _ in range(5):
        waiting = asyncio.create_task(limiter.wait())
        await spin()
        clock.advance(1)
        await waiting
        assert not limiter.allow()
    clock.advance(1)
    assert limiter.allow()
    await spin()

    assert [LimitingStarted, LimitingEnded] == [type(event) for event in reported]
    reading.cancel()


def test_repr_shows_the_worst_case_period_and_the_scope() -> None:
    assert "<RateLimiter search 100/min burst=20 gcra: at most 119 in any minute, in this process>" == repr(
        RateLimiter("search", rate="100/min", burst=20)
    )
    assert "<RateLimiter their-api 2/10s sliding-log: at most 2 in any 10 s, in this process>" == repr(
        RateLimiter("their-api", rate="2/10 s", exact=True)
    )


@pytest.mark.parametrize("rate", ["100", "0/s", "1/0s", "5/fortnight", "-1/s", "1../s", "", "100/ms", "1/301day", "1" * 5_000 + "/s", 100])
def test_an_invalid_rate_is_refused(rate: str) -> None:
    with pytest.raises(BadRequest, match=r"invalid rate |a rate's (count|period) must "):
        RateLimiter("search", rate=rate)


@pytest.mark.parametrize(("count", "period_s"), [(0, 60), (-5, 1), (5, 0), (5, 0.5), (1 << 64, 1)])
def test_a_numeric_rate_is_validated(count: int, period_s: int) -> None:
    with pytest.raises(BadRequest, match=r"invalid rate |a rate's (count|period) must "):
        Rate(count, period_s)


@pytest.mark.parametrize(
    "settings",
    [{"exact": True, "algorithm": "gcra"}, {"exact": True, "burst": 5}, {"burst": 0}, {"algorithm": "warm-up"}, {"algorithm": "luck"}],
)
def test_incompatible_settings_are_refused(settings: dict[str, object]) -> None:
    with pytest.raises(BadRequest):
        RateLimiter("search", rate="1/s", **settings)


async def test_the_decorator_delays_or_refuses_calls() -> None:
    clock = ManualClock()
    limiter = RateLimiter("search", rate="1/s", clock=clock)

    @limiter
    async def search(what: str) -> str:
        return f"found {what}"

    @limiter
    def look_up(what: str) -> str:
        return f"found {what}"

    assert "found this" == look_up("this")
    with pytest.raises(RateLimited):
        look_up("that")
    searching = asyncio.create_task(search("that"))
    await spin()
    assert not searching.done()
    clock.advance(1)
    assert "found that" == await searching


@pytest.mark.parametrize("algorithm", ["gcra", "token-bucket", "fixed-window", "sliding-counter", "sliding-log"])
def test_a_negative_cost_refunds_nothing(algorithm: str) -> None:
    limiter = RateLimiter("search", rate="5/min", algorithm=algorithm)

    with pytest.raises(BadRequest, match="cost must be at least 0"):
        limiter.allow(cost=-1)
    assert [True, False] == [limiter.allow(cost=5), limiter.allow()]


@pytest.mark.parametrize("algorithm", ["gcra", "token-bucket", "fixed-window", "sliding-counter", "sliding-log"])
def test_a_full_limiter_refuses_new_keys_and_forgets_no_usage(algorithm: str, caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    limiter = RateLimiter("login", rate="2/h", algorithm=algorithm, max_keys=3, clock=clock)
    assert limiter.allow("mallory", 2)

    assert [True] * 2 + [False] * 998 == [limiter.allow(f"user/{number}") for number in range(1_000)]
    assert [False, True] == [limiter.allow("mallory"), limiter.allow("user/0")]
    assert len(limiter._refused) <= 103
    assert ["limiter login: rejecting new keys because the limit of max_keys=3 is reached"] == caplog.messages
    decision = limiter.take("late")
    assert (False, 0) == decision[:2]
    clock.advance(2 * decision.retry_after)
    assert limiter.allow("late")


@pytest.mark.parametrize("rate", ["3/s", "10/s"])
def test_the_fast_path_of_allow_decides_as_take_does(rate: str) -> None:
    clock, rng = ManualClock(), Random(1)
    fast, slow = (RateLimiter("search", rate=rate, burst=2, clock=clock) for _ in range(2))
    for _ in range(3_000):
        clock.advance(rng.choice((0, 0, 0.001, 0.05, 0.1, 0.333, 0.7)))
        key = rng.choice("ab")
        assert slow.take(key).allowed == fast.allow(key)
        assert slow._refused == fast._refused


async def test_the_work_for_one_waiter_does_not_grow_with_their_number() -> None:
    async def measure(count: int) -> float:
        clock = ManualClock()
        limiter = RateLimiter("search", rate="10/s", burst=1, clock=clock)
        with counting_lines() as lines:
            tasks = [asyncio.create_task(limiter.wait(timeout=1_000)) for _ in range(count)]
            await spin(2)
            for task in tasks[1::2]:
                task.cancel()
            while not tasks[-2].done():
                clock.advance(0.1)
                await spin(3)
        return lines.count / count

    small, large = [await measure(count) for count in CROWDS]
    assert large <= GROWTH_MAX * small
