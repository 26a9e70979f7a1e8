"""Circuit breakers in virtual time: when they open, which trial calls they admit, and which results they ignore."""

import asyncio
from collections import deque
from contextlib import suppress
from random import Random
from threading import Barrier, Event, Thread

import pytest

from quorate import BadRequest, BreakerOpen, BulkheadFull, CircuitBreaker, CircuitBreakerStateChanged, ManualClock, Throttle
from quorate.primitives.endings import Stop


@pytest.fixture
def clock():
    return ManualClock()


def call(breaker, error=None):
    """Makes one call and returns whether it was admitted."""
    try:
        with breaker:
            if error is not None:
                raise error
    except BreakerOpen:
        return False
    except Exception, Stop:
        pass
    return True


def opened(clock, **settings):
    """Returns a circuit breaker that has just opened, by default for 30 s."""
    breaker = CircuitBreaker("billing", **{"clock": clock, "minimum": 1, "window": 10, **settings})
    assert call(breaker, ConnectionError())
    assert "open" == breaker.state
    return breaker


def test_the_circuit_opens_when_half_of_the_recent_calls_fail_and_reports_it(clock):
    breaker = CircuitBreaker("billing", clock=clock, window=20)
    for number in range(20):
        call(breaker, None if number < 8 else ConnectionError())
    assert "open" == breaker.state  # at the twentieth call, which is the minimum

    clock.advance(3)
    with pytest.raises(BreakerOpen) as refused:
        breaker.__enter__()
    assert "billing failed 12 of the last 20 calls (last: ConnectionError); the next trial call is in 27 s" == str(refused.value)
    assert 27 == refused.value.retry_after
    assert {"Retry-After": "27"} == refused.value.headers()


@pytest.mark.parametrize("seed", range(20))
def test_the_circuit_breaker_matches_a_model_that_records_every_call(seed):
    rng = Random(seed)
    size, minimum, rate = rng.randint(5, 40), rng.randint(1, 5), rng.choice([0.2, 0.5, 0.7, 1])
    breaker = CircuitBreaker("x", window=size, minimum=minimum, failure_rate=rate, clock=ManualClock())
    last = deque(maxlen=size)
    for _ in range(500):
        fails = rng.random() < rate * 0.8
        last.append(fails)
        call(breaker, ValueError() if fails else None)
        exceeds_rate = fails and len(last) >= minimum and sum(last) / len(last) >= rate

        assert ("open" if exceeds_rate else "closed") == breaker.state
        if exceeds_rate:
            breaker.switch("closed")
            last.clear()


def test_calls_expire_from_a_time_window(clock):
    breaker = CircuitBreaker("x", period=10, minimum=4, clock=clock)
    for _ in range(3):
        call(breaker, ValueError())
    clock.advance(10)
    call(breaker, ValueError())
    assert "closed" == breaker.state
    clock.advance(5)
    for _ in range(3):
        call(breaker, ValueError())

    with pytest.raises(BreakerOpen, match=r"x failed 4 of 4 calls in 10 s \(last: ValueError\)"):
        breaker.__enter__()


async def test_slow_calls_open_the_circuit(clock):
    breaker = CircuitBreaker("x", slow=1, minimum=4, clock=clock)

    @breaker
    async def answer(seconds):
        clock.advance(seconds)

    for seconds in (0.999, 0.5, 1):
        await answer(seconds)
    assert "closed" == breaker.state
    await answer(2)

    with pytest.raises(BreakerOpen, match="x took 1 s or more in 2 of the last 4 calls"):
        await answer(0)


@pytest.mark.parametrize("trials", [1, 3])
async def test_a_half_open_circuit_admits_exactly_the_configured_number_of_trials(clock, trials):
    breaker = opened(clock, trials=trials)
    ended, inside = asyncio.Event(), []

    @breaker
    async def ask():
        inside.append(1)
        await ended.wait()

    clock.advance(30)
    calls = [asyncio.create_task(ask()) for _ in range(50)]
    await asyncio.sleep(0)
    assert trials == len(inside)
    ended.set()
    results = await asyncio.gather(*calls, return_exceptions=True)

    assert 50 - trials == sum(isinstance(result, BreakerOpen) for result in results)
    assert "closed" == breaker.state


def test_a_trial_is_admitted_exactly_when_the_open_period_expires(clock):
    breaker = opened(clock)
    clock.advance(29.999)
    assert not call(breaker)
    assert 0.001 == breaker.retry_after
    clock.advance(0.001)
    assert 0 == breaker.retry_after

    assert call(breaker)
    assert "closed" == breaker.state


@pytest.mark.parametrize("error", [Stop(), KeyError(), BulkheadFull("full")])
def test_a_trial_without_an_outcome_frees_its_slot(clock, error):
    breaker = opened(clock, ignored=KeyError)
    clock.advance(30)
    assert call(breaker, error)
    assert "half-open" == breaker.state

    assert call(breaker)
    assert "closed" == breaker.state


def test_a_hanging_trial_reopens_the_circuit(clock):
    breaker = opened(clock, half_open_for=5)
    clock.advance(30)
    hanging = breaker.call()
    hanging.__enter__()
    clock.advance(4.9)
    with pytest.raises(BreakerOpen, match="a trial call is in progress") as refused:
        breaker.__enter__()
    assert refused.value.retry_after is None
    clock.advance(1)
    with pytest.raises(BreakerOpen, match=r"billing did not respond to a trial call in time; the next trial call is in 29.1 s"):
        breaker.__enter__()

    hanging.__exit__(None, None, None)
    assert "open" == breaker.state


def test_a_refusal_during_a_hanging_trial_reports_the_retry_time(clock):
    breaker = opened(clock)
    clock.advance(30)
    breaker.call().__enter__()
    assert breaker.retry_after is None

    clock.advance(30)
    before = breaker.retry_after

    assert not call(breaker)
    assert 30 == before == breaker.retry_after


def test_metrics_only_mode_keeps_no_more_than_the_window():
    breaker = CircuitBreaker("billing", window=20, slow=1e-9)
    breaker.switch("metrics-only")
    for _ in range(100):
        call(breaker, ConnectionError())

    assert [20, 20] == [len(breaker._window._failed), len(breaker._window._slow)]


def test_several_trials_decide_by_their_rate_as_soon_as_it_is_certain(clock):
    breaker = opened(clock, trials=4, failure_rate=0.5)
    clock.advance(30)
    call(breaker, ValueError())
    assert "half-open" == breaker.state
    call(breaker, ValueError())
    assert "open" == breaker.state
    clock.advance(30)
    for error in (None, ValueError(), None, None):
        assert "closed" != breaker.state
        call(breaker, error)

    assert "closed" == breaker.state


def test_the_open_period_may_depend_on_how_often_the_circuit_opened(clock):
    breaker = opened(clock, open_for=lambda time: 10 * 2 ** (time - 1))
    for seconds in (10, 20, 40):
        assert seconds == breaker.retry_after
        clock.advance(seconds)
        call(breaker, ValueError())
    clock.advance(80)
    call(breaker)
    call(breaker, ValueError())

    assert 10 == breaker.retry_after


def test_late_results_of_an_earlier_state_change_nothing(clock):
    breaker = CircuitBreaker("x", minimum=2, clock=clock)
    late = [breaker.call() for _ in range(5)]
    for each in late:
        each.__enter__()
    call(breaker, ValueError())
    call(breaker, ValueError())
    clock.advance(30)
    trial = breaker.call()
    trial.__enter__()
    error = ValueError()
    for each, result in zip(late, (None, error, asyncio.CancelledError())):
        each.__exit__(type(result), result, None)
        assert "half-open" == breaker.state
        assert not call(breaker)
    trial.__exit__(None, None, None)
    for each in late[3:]:
        each.__exit__(ValueError, error, None)

    assert "closed" == breaker.state
    assert call(breaker, error)
    assert "closed" == breaker.state


async def test_each_state_change_is_reported_once(clock):
    breaker = CircuitBreaker("x", minimum=1, clock=clock)
    events = []

    async def read():
        async for event in breaker.events():
            events.append((event.before, event.after))
            assert isinstance(event, CircuitBreakerStateChanged)

    reader = asyncio.create_task(read())
    await asyncio.sleep(0)
    for seconds, error in ((0, ValueError()), (0, None), (30, ValueError()), (30, None), (0, None)):
        clock.advance(seconds)
        call(breaker, error)
        call(breaker)
    await asyncio.sleep(0)
    reader.cancel()

    assert [
        ("closed", "open"),
        ("open", "half-open"),
        ("half-open", "open"),
        ("open", "half-open"),
        ("half-open", "closed"),
    ] == events


def test_a_state_change_wakes_an_event_reader_in_another_thread(clock):
    breaker = CircuitBreaker("x", minimum=1, clock=clock)
    is_reading, changes = Event(), []

    async def read():
        asyncio.get_running_loop().call_soon(is_reading.set)  # once this task waits
        changes.append(await anext(breaker.events()))

    reader = Thread(target=lambda: asyncio.run(read()), daemon=True)
    reader.start()
    is_reading.wait()
    call(breaker, ConnectionError())
    reader.join(10)

    assert ["open"] == [change.after for change in changes]


def test_a_forced_state_refuses_or_admits_all_calls(clock):
    breaker = CircuitBreaker("x", minimum=1, clock=clock)
    breaker.switch("forced-open")
    clock.advance(1000)
    with pytest.raises(BreakerOpen, match="x was switched to forced-open manually") as refused:
        breaker.__enter__()
    assert refused.value.retry_after is None
    for state in ("disabled", "metrics-only"):
        breaker.switch(state)
        assert all(call(breaker, ValueError()) for _ in range(50))
        assert state == breaker.state
    assert "50 of 50 calls failed" in repr(breaker)
    breaker.switch("closed")
    assert "0 of 0 calls failed" in repr(breaker)


def test_a_trial_can_be_started_manually(clock):
    breaker = CircuitBreaker("x", minimum=1, clock=clock)
    breaker.switch("forced-open")
    breaker.switch("half-open")
    trial = breaker.call()
    trial.__enter__()
    with pytest.raises(BreakerOpen, match="x was switched to half-open manually; a trial call is in progress"):
        breaker.__enter__()
    trial.__exit__(None, None, None)

    assert "closed" == breaker.state


@pytest.mark.parametrize(("before", "after"), [("closed", "half-open"), ("metrics-only", "open"), ("metrics-only", "half-open")])
def test_an_invalid_change_is_refused(before, after):
    breaker = CircuitBreaker("x")
    breaker.switch(before)
    with pytest.raises(BadRequest, match=f"a circuit breaker cannot switch from {before} to {after}"):
        breaker.switch(after)

    assert before == breaker.state


async def test_functions_are_guarded_whether_they_are_async_or_not(clock):
    class Client:
        async def __call__(self):
            raise ValueError

    def plain():
        raise ValueError

    async def coroutine():
        raise ValueError

    for function in (plain, coroutine, Client()):
        breaker = CircuitBreaker(minimum=1, clock=clock)
        guarded = breaker(function)
        with pytest.raises(ValueError):
            result = guarded()
            await result
        with pytest.raises(BreakerOpen):
            result = guarded()
            await result
        assert "<locals>.checked" not in breaker.name


def test_a_decorator_without_parentheses_reports_that_they_are_missing():
    for kind in (CircuitBreaker, Throttle):
        with pytest.raises(BadRequest, match=r"needs parentheses, as in @CircuitBreaker\(\)"):

            @kind
            def function():
                pass


async def test_blocks_of_concurrent_tasks_are_independent(clock):
    breaker = CircuitBreaker("x", minimum=1, window=10, clock=clock)
    turns = [asyncio.Event() for _ in range(2)]

    async def block(number):
        async with breaker:
            await turns[number].wait()
            if number:
                raise ValueError

    tasks = [asyncio.create_task(block(number)) for number in range(2)]
    await asyncio.sleep(0)
    turns[0].set()
    await tasks[0]
    assert "closed" == breaker.state
    turns[1].set()
    with suppress(ValueError):
        await tasks[1]

    assert "open" == breaker.state


@pytest.mark.parametrize(
    "settings",
    [{"failure_rate": 0}, {"failure_rate": 50}, {"trials": 0}, {"window": 10}, {"slow_rate": 2}, {"period": 0}, {"slow": 0}],
)
def test_invalid_settings_are_refused(settings):
    with pytest.raises(BadRequest):
        CircuitBreaker("x", **settings)


def test_a_half_open_circuit_admits_exactly_one_of_many_threads(clock):
    breaker = opened(clock)
    clock.advance(30)
    together, ends = Barrier(8), Event()

    @breaker
    def ask():
        ends.wait(60)

    def use():
        together.wait(60)
        try:
            ask()
        except BreakerOpen:
            refused.append(1)
            if len(refused) == 7:
                ends.set()

    refused = []
    threads = [Thread(target=use) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert 7 == len(refused)
    assert "closed" == breaker.state
