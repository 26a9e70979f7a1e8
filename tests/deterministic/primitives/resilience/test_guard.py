"""Bulkheads, throttles, retries, and Guard, which nests all of them in one order. In virtual time."""

import asyncio
import gc
import itertools
import pickle
from copy import deepcopy
from random import Random

import pytest

from quorate import (
    BadRequest,
    BreakerOpen,
    Bulkhead,
    BulkheadFull,
    CircuitBreaker,
    ConcurrencyLimiter,
    Guard,
    ManualClock,
    RateLimited,
    Retry,
    RetryBudget,
    Throttle,
    Throttled,
    Uncertain,
    retry,
)


@pytest.fixture
def clock():
    return ManualClock()


async def turns(count=20):
    for _ in range(count):
        await asyncio.sleep(0)


async def finish(clock, task, seconds=0.1):
    """Let time pass until the task has ended."""
    for _ in range(1000):
        await turns(5)
        if task.done():
            return await task
        clock.advance(seconds)
    raise AssertionError(task)


class Peer:
    """A peer that fails a given number of times and then answers, or that hangs."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.calls = 0

    async def ask(self, *_):
        self.calls += 1
        if self.errors:
            error = self.errors.pop(0)
            if error is None:
                await asyncio.Event().wait()
            raise error
        return "answer"


async def test_a_bulkhead_limits_concurrency_and_queues_other_calls_in_order():
    bulkhead, entered, ends = Bulkhead("x", concurrency=2, queue=2), [], [asyncio.Event() for _ in range(5)]

    async def use(number):
        async with bulkhead:
            entered.append(number)
            await ends[number].wait()

    tasks = [asyncio.create_task(use(number)) for number in range(5)]
    await turns()
    assert [0, 1] == entered
    with pytest.raises(BulkheadFull, match="x is full: 2 in flight, 2 waiting"):
        await tasks[4]
    tasks[2].cancel()
    ends[0].set()
    await turns()
    assert [0, 1, 3] == entered
    for end in ends:
        end.set()
    await asyncio.wait(tasks)

    assert "0 of 2 calls, 0 of 2 wait" in repr(bulkhead)


async def test_a_task_cancelled_at_admission_passes_its_slot_on():
    bulkhead = Bulkhead("x", concurrency=1, queue=5)
    await bulkhead.__aenter__()
    waiting = [asyncio.create_task(bulkhead.__aenter__()) for _ in range(2)]
    await turns()
    bulkhead.__exit__(None, None, None)
    waiting[0].cancel()
    await turns()

    assert waiting[0].cancelled()
    assert waiting[1].done()
    assert "1 of 1 calls, 0 of 5 wait" in repr(bulkhead)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)])
def test_an_event_loop_that_was_closed_during_a_call_leaves_nothing_behind(order):
    bulkhead = Bulkhead("x", concurrency=1, queue=2)

    async def call():
        async with bulkhead:
            await asyncio.Event().wait()

    loop = asyncio.new_event_loop()
    calls = [call() for _ in range(3)]
    tasks = [loop.create_task(each) for each in calls]
    loop.run_until_complete(turns())
    assert "1 of 1 calls, 2 of 2 wait" in repr(bulkhead)
    loop.close()
    for number in order:
        tasks[number]._log_destroy_pending = False
        calls[number].close()  # as the garbage collector does

    assert "0 of 1 calls, 0 of 2 wait" in repr(bulkhead)


async def test_a_full_bulkhead_reclaims_the_slot_of_an_abandoned_stream_and_rations_its_collections(monkeypatch):
    collections, collect = [], gc.collect
    monkeypatch.setattr(gc, "collect", lambda: collections.append(collect()))
    monkeypatch.setattr("quorate.primitives.streams._collect_at_ns", 0)
    monkeypatch.setattr("quorate.primitives.streams.boot_ns", itertools.count(step=1_000).__next__)
    bulkhead = Bulkhead("x", concurrency=1, queue=0)
    with bulkhead, pytest.raises(BulkheadFull), bulkhead:
        pass
    assert [] == collections

    async def stream():
        async with bulkhead:
            yield

    cycle = [stream()]
    cycle.append(cycle)
    await anext(cycle[0])
    del cycle
    async with bulkhead:
        with pytest.raises(BulkheadFull), bulkhead:
            pass

    assert 1 == len(collections)


def test_a_throttle_admits_about_twice_what_the_server_accepts(clock):
    throttle, rng, sent = Throttle("x", clock=clock, rng=Random(1)), Random(2), 0
    for _ in range(20_000):
        clock.advance(0.01)
        try:
            with throttle:
                sent += 1
                if rng.random() < 0.9:
                    raise ConnectionError
        except ConnectionError, Throttled:
            pass
    assert sent < 8_000  # Without the throttle, all calls are sent. In equilibrium, it sends about twice as many as are accepted.
    assert 0 < throttle.refused_share < 1
    clock.advance(200)

    assert 0 == throttle.refused_share


async def test_a_failed_call_is_retried_and_the_last_exception_is_raised_unchanged(clock):
    errors = [ConnectionError(number) for number in range(4)]
    peer = Peer(*errors)
    ask = retry(attempts=3, clock=clock, rng=Random(1))(peer.ask)

    with pytest.raises(ConnectionError) as raised:
        await finish(clock, asyncio.create_task(ask()))
    assert errors[2] is raised.value
    assert ["attempt 3 of 3"] == raised.value.__notes__
    assert "answer" == await finish(clock, asyncio.create_task(ask()))


async def test_a_cancellation_is_never_retried(clock):
    peer = Peer(asyncio.CancelledError(), None)
    ask = retry(clock=clock)(peer.ask)
    with pytest.raises(asyncio.CancelledError):
        await ask()
    task = asyncio.create_task(ask())
    await turns()
    task.cancel()
    await asyncio.wait([task])

    assert 2 == peer.calls
    assert task.cancelled()


async def test_an_uncertain_call_is_retried_only_if_it_is_idempotent(clock):
    with pytest.raises(Uncertain) as raised:
        await retry(clock=clock)(Peer(Uncertain()).ask)()
    assert ["attempt 1 of 3: not retried because the call may have taken effect"] == raised.value.__notes__
    ask = retry(idempotent=True, clock=clock)(Peer(Uncertain()).ask)

    assert "answer" == await finish(clock, asyncio.create_task(ask()))


async def test_a_refusal_is_retried_after_its_delay_or_not_at_all(clock):
    ask = retry(clock=clock)(Peer(RateLimited("x", retry_after=2)).ask)
    task = asyncio.create_task(ask())
    await turns()
    clock.advance(1.99)
    await turns()
    assert not task.done()
    clock.advance(0.01)
    assert "answer" == await task

    with pytest.raises(BreakerOpen) as raised:
        await retry(clock=clock)(Peer(BreakerOpen("x", retry_after=27)).ask)()
    assert ["attempt 1 of 3: not retried because retry_after exceeds the maximum backoff"] == raised.value.__notes__


def test_retries_are_a_fifth_of_the_calls_and_the_first_ten_are_free(clock):
    calls = []

    @retry(budget=RetryBudget(clock=ManualClock()), clock=clock, rng=Random(1))
    def fail():
        calls.append(1)
        raise ValueError

    for _ in range(500):
        with pytest.raises(ValueError):
            fail()

    assert pytest.approx(500 + 10 + 100, abs=1) == len(calls)


@pytest.mark.parametrize(("pause_s", "retry_count"), [(0, 110), (9, 110), (11, 10)])
def test_only_recent_calls_and_retries_count_towards_a_budget(clock, pause_s, retry_count):
    budget = RetryBudget(clock=clock)
    for _ in range(500):
        budget.count_call()
    clock.advance(pause_s)
    assert retry_count == sum(budget.spend() for _ in range(500))
    clock.advance(11)
    assert 10 == sum(budget.spend() for _ in range(500))


def test_a_budget_without_free_retries_still_has_its_share():
    budget = RetryBudget(share=0.25, free=0, clock=ManualClock())
    assert not budget.spend()

    retries = 0
    for _ in range(100):
        budget.count_call()
        retries += budget.spend()

    assert 25 == retries


def test_the_number_of_attempts_can_be_arbitrarily_large(clock):
    calls = 0

    @retry(attempts=1_100, clock=clock)
    def fetch():
        nonlocal calls
        calls += 1
        raise ConnectionError

    with pytest.raises(ConnectionError):
        fetch()
    assert 1_100 == calls


@pytest.mark.parametrize("on", [OSError, (KeyError, ConnectionError), lambda error: error.args == ("again",)])
async def test_only_the_selected_exceptions_are_retried(clock, on):
    for decorator in (retry(on=on, backoff=0), Retry(on=on, backoff=0), Guard("x", attempts=3, retry_on=on, rng=Random(1))):
        peer = Peer(ConnectionError("again"), ValueError())
        with pytest.raises(ValueError) as raised:
            await decorator(peer.ask)()
        assert 2 == peer.calls
        assert not hasattr(raised.value, "__notes__")


@pytest.mark.parametrize("on", [(), [OSError], OSError(), "OSError", int, asyncio.CancelledError, (OSError, None), turns])
def test_a_selection_that_cannot_work_is_refused(on):
    with pytest.raises(BadRequest, match="`on` must be an Exception subclass"):
        retry(on=on)


def test_a_misplaced_selection_is_refused():
    with pytest.raises(BadRequest, match=r"write retry\(on=OSError\)"):
        retry(OSError)
    with pytest.raises(BadRequest, match="`retry_on` requires `attempts` to be a number"):
        Guard("x", timeout=1, retry_on=OSError)


def test_retry_works_without_parentheses():
    @retry
    def answer():
        return 42

    assert 42 == answer()
    assert "answer" == answer.__name__


async def test_a_guard_nests_its_policies_in_a_fixed_order(clock):
    """Each attempt is limited and counted. A local refusal does not count as a failure of the peer, but a hanging attempt does."""
    peer = Peer(ConnectionError(), None)
    breaker = CircuitBreaker(window=10, minimum=10, clock=clock)
    guard = Guard("x", timeout=30, attempts=3, rate="2/s", breaker=breaker, concurrency=1, attempt_timeout=0.5, clock=clock, rng=Random(1))
    ask = guard(peer.ask)

    assert "answer" == await finish(clock, asyncio.create_task(ask()), seconds=0.05)
    assert 3 == peer.calls
    assert "<CircuitBreaker x closed, 2 of 3 calls failed>" == repr(breaker)

    results = await finish(clock, asyncio.ensure_future(asyncio.gather(*(ask() for _ in range(3)), return_exceptions=True)), seconds=0.05)
    assert ["answer"] * 3 == results
    assert "2 of 6 calls failed" in repr(breaker)


async def test_the_timeout_covers_all_attempts(clock):
    peer = Peer(*[None] * 9)
    ask = Guard("x", timeout=2, attempts=9, attempt_timeout=0.75, clock=clock)(peer.ask)
    with pytest.raises(TimeoutError, match="x timed out after 2 s"):
        await finish(clock, asyncio.create_task(ask()), seconds=0.05)

    assert 3 == peer.calls


async def test_a_fallback_answers_when_all_else_has_failed(clock):
    def cached(item):
        return f"cached {item}"

    async def cached_async(item):
        return f"cached {item}"

    for fallback in (cached, cached_async):
        ask = Guard("x", attempts=2, fallback=fallback, clock=clock)(Peer(ValueError(), ValueError()).ask)
        assert "cached milk" == await finish(clock, asyncio.create_task(ask("milk")))

    task = asyncio.create_task(Guard("x", fallback=cached, clock=clock)(Peer(None).ask)("milk"))
    await turns()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_a_guard_works_as_a_context_manager(clock):
    breaker = CircuitBreaker(minimum=2, clock=clock)
    guard = Guard("x", timeout=1, breaker=breaker, concurrency=1, clock=clock)

    async def block():
        async with guard:
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match="x timed out after 1 s"):
        await finish(clock, asyncio.create_task(block()))
    assert "<CircuitBreaker x closed, 1 of 1 calls failed>" == repr(breaker)
    with pytest.raises(ValueError):
        async with guard:
            raise ValueError
    assert "open" == breaker.state
    for settings in ({"attempts": 3}, {"fallback": print}):
        with pytest.raises(BadRequest, match="move the code into a function"):
            async with Guard("x", timeout=1, **settings):
                raise AssertionError


def test_a_guard_names_its_parts_and_the_function_that_it_refuses():
    guard = Guard("x", timeout=2, attempts=3, rate="5/s", concurrency=Bulkhead(concurrency=4), breaker=CircuitBreaker(), fallback=print)
    assert " object at " not in repr(guard)
    assert "<Bulkhead x " in repr(guard)

    def plain():
        pass

    with pytest.raises(BadRequest, match=r"\.plain is synchronous"):
        guard(plain)


def test_plain_functions_are_guarded_by_the_policies_that_support_them(clock):
    answers = [ValueError(), ValueError(), 42]

    def ask():
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    assert 42 == Guard("x", attempts=3, breaker=CircuitBreaker(clock=clock), rate="9/s", concurrency=1, clock=clock, rng=Random(1))(ask)()
    for settings in ({"timeout": 1}, {"attempt_timeout": 1}):
        with pytest.raises(BadRequest, match="a timeout cannot interrupt it"):
            Guard("x", **settings)(ask)
    with pytest.raises(BadRequest, match="a Guard requires at least one of"):
        Guard("x")


@pytest.mark.parametrize("clone", [deepcopy, lambda original: pickle.loads(pickle.dumps(original))], ids=["deepcopy", "pickle"])
def test_a_copy_of_a_guard_continues_with_its_own_state(clone):
    guard = Guard("x", attempts=1, rate="2/h", breaker=CircuitBreaker(), concurrency=1)
    guard(int)()

    for each in (clone(guard), guard):
        assert 0 == each(int)()
        with pytest.raises(RateLimited):
            each(int)()


def test_a_full_concurrency_limiter_reclaims_the_slot_of_an_abandoned_stream(monkeypatch):
    monkeypatch.setattr("quorate.primitives.streams._collect_at_ns", 0)
    limiter = ConcurrencyLimiter("x", initial=1, minimum=1, maximum=1)

    @limiter
    def stream():
        yield 1

    cycle = [stream()]
    cycle.append(cycle)
    next(cycle[0])
    del cycle

    assert [1] == list(stream())
