"""Every decorator of the primitives, on every kind of function: it protects the work, or it refuses when it is applied."""

import asyncio
import gc
import inspect
from collections.abc import Callable
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property, partial, partialmethod, wraps
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from quorate import (
    BadRequest,
    Bulkhead,
    Busy,
    CircuitBreaker,
    ConcurrencyLimiter,
    DistributedRateLimiter,
    Guard,
    InMemoryBackend,
    Lock,
    ManualClock,
    RateLimiter,
    ReadWriteLock,
    Semaphore,
    Throttle,
    retry,
)
from quorate.clock import LoopTiming


class EagerClock(ManualClock):
    """Ends every backoff at once, for synchronous and asynchronous callers."""

    def call_later(self, delay_ms, callback):
        return asyncio.get_running_loop().call_soon(callback)


class Subject(NamedTuple):
    """A decorator, and how to see that it protected one call whose work failed once with ConnectionError."""

    decorator: Callable
    during: Callable[[], object] = lambda: True
    after: Callable[[], object] = lambda: True
    attempt_count: int = 1
    needs_loop: bool = False


def showing(decorator, *, during="", after="", of=None):
    return Subject(decorator, lambda: during in repr(of or decorator), lambda: after in repr(of or decorator))


def rate_limited(limiter):
    async def has_one_left():
        return [(await awaited(limiter.take())).allowed for _ in range(2)] == [True, False]

    return Subject(limiter, after=has_one_left, needs_loop=isinstance(limiter, DistributedRateLimiter))


def locking(make, rival=lambda memory: Lock("x", on=memory, timeout=0)):
    memory = InMemoryBackend()

    async def is_free():
        with suppress(Busy):
            async with rival(memory):
                return True

    async def is_held():
        return not await is_free()

    return Subject(make(memory), is_held, is_free, needs_loop=True)


def one_permit(memory):
    return Semaphore("x", permits=1, on=memory, timeout=0)


SUBJECTS = {
    "Breaker": lambda: showing(CircuitBreaker("x"), after="1 of 1 calls failed"),
    "Bulkhead": lambda: showing(Bulkhead("x", concurrency=2), during="1 of 2 calls", after="0 of 2 calls"),
    "Throttle": lambda: showing(Throttle("x", rng=Random(1)), after="refuses 50%"),
    "retry": lambda: Subject(retry(clock=EagerClock(), rng=Random(1)), attempt_count=2),
    "Guard": lambda: showing(
        Guard("x", rate="1/h", breaker=CircuitBreaker(), concurrency=2), during="1 of 2 calls", after="1 of 1 calls failed"
    ),
    "Guard with a timeout": lambda: showing(Guard("x", timeout=9, concurrency=2), during="1 of 2 calls")._replace(needs_loop=True),
    "Limiter": lambda: rate_limited(RateLimiter("x", rate="2/h")),
    "SharedLimiter": lambda: rate_limited(DistributedRateLimiter("x", rate="2/h", on=InMemoryBackend(), mode="strict")),
    "ConcurrencyLimiter": lambda: showing(ConcurrencyLimiter("x"), during="1 of 20", after="0 of 20"),
    "ConcurrencyLimiter.request": lambda: showing((limiter := ConcurrencyLimiter("x")).request(), during="1 of 20", of=limiter),
    "Lock": lambda: locking(lambda memory: Lock("x", on=memory)),
    "Lock.all": lambda: locking(lambda memory: Lock.all("x", "y", on=memory)),
    "Semaphore": lambda: locking(one_permit, one_permit),
    "read": lambda: locking(lambda memory: ReadWriteLock("x", on=memory).read()),
    "write": lambda: locking(lambda memory: ReadWriteLock("x", on=memory).write()),
}


async def awaited(result):
    return await result if inspect.isawaitable(result) else result


def functions_around(work):
    """One function of each kind. Each takes any arguments, and gives the result of `work`."""

    def plain(*arguments: int):
        return work()

    def generator(*arguments: int):
        yield work()

    async def coroutine(*arguments: int):
        return await awaited(work())

    async def async_generator(*arguments: int):
        yield await awaited(work())

    return {
        "plain": plain,
        "generator": generator,
        "context manager": contextmanager(generator),
        "async coroutine": coroutine,
        "async generator": async_generator,
        "async context manager": asynccontextmanager(async_generator),
    }


async def use(result):
    if inspect.isgenerator(result):
        return "".join(result)
    if inspect.isasyncgen(result):
        return "".join([item async for item in result])
    if hasattr(result, "__enter__"):
        with result as value:
            return value
    if hasattr(result, "__aenter__"):
        async with result as value:
            return value
    return await awaited(result)


def traced(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def instance_with(**members):
    return type("Owner", (), members)()


FORMS = {
    "itself": lambda decorate, function: decorate(function),
    "method": lambda decorate, function: instance_with(call=decorate(function)).call,
    "bound method": lambda decorate, function: decorate(instance_with(call=function).call),
    "above staticmethod": lambda decorate, function: instance_with(call=decorate(staticmethod(function))).call,
    "below staticmethod": lambda decorate, function: instance_with(call=staticmethod(decorate(function))).call,
    "above classmethod": lambda decorate, function: instance_with(call=decorate(classmethod(function))).call,
    "below classmethod": lambda decorate, function: instance_with(call=classmethod(decorate(function))).call,
    "property": lambda decorate, function: partial(getattr, instance_with(call=decorate(property(function))), "call"),
    "cached_property": lambda decorate, function: partial(getattr, instance_with(call=decorate(cached_property(function))), "call"),
    "partial": lambda decorate, function: decorate(partial(function, 1)),
    "callable object": lambda decorate, function: decorate(instance_with(__call__=function)),
    "wrapped": lambda decorate, function: decorate(traced(traced(function))),
    "stacked": lambda decorate, function: decorate(Bulkhead(concurrency=9)(function)),
    "lambda": lambda decorate, function: decorate(lambda: function()),
}


@pytest.mark.parametrize("kind", functions_around(None))
@pytest.mark.parametrize("name", SUBJECTS)
async def test_a_decorator_protects_the_work_or_refuses_when_it_is_applied(name, kind):
    is_async = kind.startswith("async")
    for form, apply in FORMS.items():
        subject, seen = SUBJECTS[name](), []

        def outcome(is_protected, seen=seen):
            seen.append(bool(is_protected))
            if len(seen) == 1:
                raise ConnectionError
            return "result"

        async def async_work(subject=subject, outcome=outcome):
            return outcome(await awaited(subject.during()))

        function = functions_around(async_work if is_async else lambda subject=subject, outcome=outcome: outcome(subject.during()))[kind]
        if subject.needs_loop and (not is_async or form == "lambda"):
            with pytest.raises(BadRequest, match="`async def`"):
                apply(subject.decorator, function)
            continue
        call = apply(subject.decorator, function)
        if subject.attempt_count > 1:
            assert "result" == await use(call()), form
        else:
            with pytest.raises(ConnectionError):
                await use(call())
        assert [True] * subject.attempt_count == seen, form
        assert await awaited(subject.after()), form


@pytest.mark.parametrize("name", SUBJECTS)
async def test_the_kind_and_the_signature_survive_and_the_rest_is_refused(name):
    subject = SUBJECTS[name]()
    for kind, function in functions_around(None).items():
        if kind.startswith("async") or not subject.needs_loop:
            decorated = subject.decorator(function)
            for look in (inspect.signature, inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction):
                assert look(function) == look(decorated)
            assert function.__name__ == decorated.__name__
    for wrong, why in ((KeyError, "on=KeyError"), (partialmethod(print), "not callable"), (7, "not callable")):
        with pytest.raises(BadRequest, match=why):
            subject.decorator(wrong)


def test_a_generator_keeps_send_throw_close_and_its_return_value():
    bulkhead, closed = Bulkhead("x", concurrency=1), []

    @retry
    @bulkhead
    def echo():
        try:
            yield (yield "first")
        except KeyError:
            yield "caught"
        finally:
            closed.append("1 of 1 calls" in repr(bulkhead))
        return "end"

    stream = echo()
    assert ["first", "sent", "caught"] == [next(stream), stream.send("sent"), stream.throw(KeyError())]
    with pytest.raises(StopIteration, match="end"):
        next(stream)
    next(stream := echo())
    stream.close()
    assert [True, True] == closed
    assert "0 of 1 calls" in repr(bulkhead)


async def test_an_async_generator_keeps_asend_athrow_and_aclose():
    bulkhead, closed = Bulkhead("x", concurrency=1), []

    @retry
    @bulkhead
    async def echo():
        try:
            yield (yield "first")
        except KeyError:
            yield "caught"
        finally:
            closed.append("1 of 1 calls" in repr(bulkhead))

    stream = echo()
    assert ["first", "sent", "caught"] == [await anext(stream), await stream.asend("sent"), await stream.athrow(KeyError())]
    await stream.aclose()
    assert [True] == closed
    assert "0 of 1 calls" in repr(bulkhead)


async def test_a_collected_async_generator_is_closed_once_and_under_its_protection(caplog):
    guard, closed = Guard("x", breaker=CircuitBreaker(), concurrency=1), []

    @guard
    async def rows():
        try:
            yield 1
        finally:
            await asyncio.sleep(1)
            closed.append("1 of 1 calls," in repr(guard))

    cycle = [rows()]
    cycle.append(cycle)
    await anext(cycle[0])
    del cycle
    gc.collect()
    await asyncio.sleep(5)

    assert [True] == closed
    assert "0 of 1 calls failed" in repr(guard)
    assert "already running" not in caplog.text


def test_neither_a_stream_that_has_begun_nor_the_body_of_a_context_manager_is_retried():
    started = []

    def rows():
        started.append(1)
        yield 1
        raise ConnectionError

    with pytest.raises(ConnectionError):
        list(retry(rows)())
    with pytest.raises(KeyError), retry(contextmanager(rows))():
        raise KeyError
    assert 2 == len(started)


def test_a_wrapper_that_does_the_work_itself_is_a_plain_function():
    async def work():
        return 1

    def rows():
        yield 1

    blocking, breaker = wraps(work)(lambda: asyncio.run(work())), CircuitBreaker("x")
    assert 1 == breaker(blocking)()
    assert [1] == breaker(wraps(rows)(lambda: list(rows())))()
    assert "0 of 2 calls failed" in repr(breaker)
    with pytest.raises(BadRequest, match="directly above the `async def`"):
        Lock("x", on=InMemoryBackend())(blocking)()


async def test_calls_of_a_wrapped_coroutine_function_wait_for_their_turn():
    clock = LoopTiming(SimpleNamespace(now_ms=lambda: round(asyncio.get_running_loop().time() * 1000)))
    call = Guard("x", rate="1/s", concurrency=Bulkhead(concurrency=1, queue=9), clock=clock)(traced(asyncio.sleep))
    await call(0)

    assert [1, 2, 3] == await asyncio.gather(*(call(5, number) for number in (1, 2, 3)))


async def test_a_callable_that_cannot_be_protected_is_refused():
    with pytest.raises(BadRequest, match="declare it with `async def`"):
        CircuitBreaker()(lambda: asyncio.get_running_loop().create_future())()
    for kind, function in functions_around(None).items():
        if kind not in ("plain", "async coroutine"):
            with pytest.raises(BadRequest, match="a fallback cannot replace its result"):
                Guard("x", fallback=print)(function)


def test_a_class_is_a_callable_whose_constructor_is_protected():
    failures = [ConnectionError()]

    class Connection:
        def __init__(self, address):
            if failures:
                raise failures.pop()

        async def __call__(self):
            pass

    breaker = CircuitBreaker("x")
    assert isinstance(retry(clock=ManualClock())(breaker(Connection))("here"), Connection)
    assert "1 of 2 calls failed" in repr(breaker)
    with pytest.raises(BadRequest, match="is synchronous, so it cannot wait"):
        Lock("x", on=InMemoryBackend())(Connection)


def test_a_fallback_covers_the_call_of_a_function_that_returns_a_generator():
    guard = Guard("x", concurrency=1, fallback=lambda _: ["cached"])

    @guard
    def rows(page):
        return (f"{row} {'1 of 1' in repr(guard)}" for row in {1: "ab"}[page])

    assert [["a True", "b True"], ["cached"]] == [list(rows(1)), list(rows(2))]
    with pytest.raises(BadRequest, match="a fallback cannot replace its result"):
        guard(traced(functions_around(None)["generator"]))()


def test_a_generator_that_the_function_has_started_is_returned_as_it_is():
    def echo():
        yield (yield)

    @retry
    def primed():
        next(generator := echo())
        return generator

    assert "sent" == primed().send("sent")
