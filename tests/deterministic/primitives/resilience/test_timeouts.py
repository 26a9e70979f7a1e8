"""A timeout of a Guard or a ServiceClient is a failure for every protection inside it, and a timeout in a stream spares the consumer."""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest

from quorate import Balancer, Bulkhead, CircuitBreaker, ConcurrencyLimiter, Guard, ManualClock, ServiceClient, Throttle


async def hang(*_):
    await asyncio.Event().wait()


async def directly(call):
    await call()


async def in_a_task_group(call):
    async with asyncio.TaskGroup() as group:
        group.create_task(call())


async def under_longer_timeouts(call):
    await asyncio.wait_for(Guard("inner", timeout=99)(call)(), 99)


@pytest.mark.parametrize("setting", ["timeout", "attempt_timeout"])
@pytest.mark.parametrize("way", [directly, in_a_task_group, under_longer_timeouts])
async def test_a_timeout_is_a_failure_for_everything_inside_it(way, setting):
    breaker, inner = CircuitBreaker("x", failures=KeyError), CircuitBreaker("y")
    balancer, limiter = Balancer(["a", "b"], eject_after=1, failures=KeyError, rng=Random(1)), ConcurrencyLimiter("x")
    throttle = Throttle("x", refusals=KeyError, rng=Random(1))

    @inner
    async def call():
        async with throttle, balancer.pick(), limiter.request():
            await hang()

    with pytest.raises(TimeoutError) as raised:
        await Guard("x", breaker=breaker, **{setting: 1})(way)(call)

    assert TimeoutError is raised.type
    assert "1 of 1 calls failed" in repr(breaker)
    assert "1 of 1 calls failed" in repr(inner)
    assert "1 of 2 instances available" in repr(balancer)
    assert 0.5 == throttle.refused_share
    assert 18 == limiter.limit


async def test_a_circuit_breaker_may_ignore_timeouts():
    breaker = CircuitBreaker("x", ignored=TimeoutError)
    with pytest.raises(TimeoutError):
        await Guard("x", timeout=1, breaker=breaker)(hang)()

    assert "0 of 0 calls failed" in repr(breaker)


async def test_a_timeout_in_the_queue_of_a_bulkhead_does_not_count_against_the_callee():
    breaker, bulkhead = CircuitBreaker("x", slow=1e-9), Bulkhead("x", concurrency=1)
    async with bulkhead:
        with pytest.raises(TimeoutError, match="x timed out after 1 s"):
            await Guard("x", timeout=1, breaker=breaker, concurrency=bulkhead)(hang)()

    assert "<CircuitBreaker x closed, 0 of 0 calls failed>" == repr(breaker)


@pytest.mark.parametrize(("ran_s", "counted"), [(1, "0 of 0 calls failed>"), (3, "0 of 1 calls failed, 1 slow>")])
async def test_a_call_that_its_caller_cancels_counts_only_if_it_was_slow(ran_s, counted):
    clock = ManualClock()
    breaker = CircuitBreaker("x", slow=2, clock=clock)

    @Guard("x", timeout=99, breaker=breaker)
    async def call():
        clock.advance(ran_s)
        await hang()

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await call()

    assert repr(breaker).endswith(counted)


async def test_a_service_stops_calling_an_instance_that_never_answers():
    service, late_count = ServiceClient("x", on=["a:1", "b:1"], timeout=1, rng=Random(1)), 0
    for _ in range(50):
        try:
            await service.call(lambda instance: hang() if instance.address == "a:1" else asyncio.sleep(0))
        except TimeoutError:
            late_count += 1

    assert 5 == late_count


def with_a_block(guard, stream):
    async def guarded():
        async with guard:
            async for item in stream():
                yield item

    return guarded


@pytest.mark.parametrize("pause_s", [0, 5])
@pytest.mark.parametrize("apply", [with_a_block, Guard.__call__])
async def test_a_stream_that_stalls_times_out_without_cancelling_its_consumer(apply, pause_s):
    async def stalling():
        yield 1
        await hang()

    guard = Guard("x", timeout=1, breaker=CircuitBreaker(), concurrency=1)
    stream = apply(guard, stalling)()
    await anext(stream)
    await asyncio.sleep(pause_s)
    with pytest.raises(TimeoutError):
        await asyncio.ensure_future(anext(stream))

    assert "1 of 1 calls failed" in repr(guard)
    assert "0 of 1 calls," in repr(guard)


async def test_a_decorated_stream_produces_nothing_after_its_deadline():
    @Guard("x", timeout=1)
    async def numbers():
        yield 1
        yield 2

    await anext(stream := numbers())
    await asyncio.sleep(5)
    with pytest.raises(TimeoutError):
        await anext(stream)


async def test_the_timeout_of_a_context_manager_covers_its_body():
    async def opened():
        yield

    guard = Guard("x", timeout=1, attempts=2)
    stacked = Guard("y", attempts=2)(with_a_block(Guard("z", timeout=1), opened))
    for manager in (guard(asynccontextmanager(opened)), asynccontextmanager(guard(opened)), asynccontextmanager(stacked)):
        with pytest.raises(TimeoutError):
            async with manager():
                await hang()


def test_a_trial_whose_consumer_stops_reading_closes_the_circuit():
    clock = ManualClock()
    breaker = CircuitBreaker("x", minimum=1, slow=1, clock=clock)
    with suppress(ValueError), breaker:
        raise ValueError
    clock.advance(30)

    @breaker
    def rows():
        yield from range(9)

    next(stream := rows())
    clock.advance(5)
    stream.close()

    assert "closed" == breaker.state


@pytest.mark.parametrize("message", [(), ({"why": "shutdown"},)])
async def test_the_cancellation_of_a_queued_call_keeps_its_message(message):
    bulkhead = Bulkhead("x", concurrency=1)
    async with bulkhead:
        task = asyncio.create_task(bulkhead(hang)())
        await asyncio.sleep(0)
        task.cancel(*message)
        with pytest.raises(asyncio.CancelledError) as caught:
            await task

    assert message == caught.value.args
