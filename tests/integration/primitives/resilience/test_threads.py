"""One circuit breaker, bulkhead, throttle, retry budget or balancer, shared by threads, event loops and forked children."""

import asyncio
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from random import Random
from threading import Barrier, Event

import pytest

from quorate import Balancer, BreakerOpen, Bulkhead, BulkheadFull, CircuitBreaker, Guard, ManualClock, RetryBudget, Throttle, Throttled
from quorate.primitives.threads import STATE_LOCK
from tests.support.waiting import PATIENCE_S

THREAD_COUNT = 4


def in_threads(work):
    """Returns the results of `work(number)` in threads that switch as often as Python allows."""
    together, before = Barrier(THREAD_COUNT), sys.getswitchinterval()

    def run(number):
        together.wait(PATIENCE_S)
        return work(number)

    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(THREAD_COUNT) as pool:
            return list(pool.map(run, range(THREAD_COUNT)))
    finally:
        sys.setswitchinterval(before)


def interleavings(make, operation, *, event="opcode"):
    """Yields `(subject, results)` for each point at which a second thread can run `operation(subject)` in the middle of the first's.

    A trace function forces the switch, wherever the first thread does not hold the state lock."""
    with ThreadPoolExecutor(1) as other:
        for point in count():
            subject, results, points = make(), [], count()

            def trace(frame, traced, _, subject=subject, results=results, point=point, points=points):
                if not frame.f_globals["__name__"].startswith("quorate.primitives.resilience."):
                    return None
                frame.f_trace_opcodes = True
                if traced in (event, "line") and not STATE_LOCK._is_owned() and next(points) == point:
                    results.append(other.submit(operation, subject).result(PATIENCE_S))
                return trace

            before = sys.gettrace()
            sys.settrace(trace)
            try:
                results.append(operation(subject))
            finally:
                sys.settrace(before)
            if len(results) == 1:
                assert point > 0, "the operation was never interrupted"
                return
            yield subject, results


def test_two_threads_never_both_get_the_only_trial_of_a_circuit_breaker():
    def due_for_a_trial():
        breaker = CircuitBreaker("x", open_for=1, clock=(clock := ManualClock()))
        breaker.switch("open")
        clock.advance(1)
        return breaker

    def begin_call(breaker):
        with suppress(BreakerOpen):
            return breaker.call().__enter__()

    for _, calls in interleavings(due_for_a_trial, begin_call):
        assert 1 == calls.count(None)


def test_two_threads_that_fail_together_open_a_circuit_breaker_once():
    def fail(breaker):
        with suppress(ValueError, BreakerOpen), breaker:
            raise ValueError

    for breaker, _ in interleavings(lambda: CircuitBreaker("x", minimum=1, open_for=lambda time: time, clock=ManualClock()), fail):
        assert 1 == breaker.retry_after


def test_two_threads_never_both_get_the_last_retry_of_a_budget():
    for _, spent in interleavings(lambda: RetryBudget(free=1, clock=ManualClock()), RetryBudget.spend):
        assert [False, True] == sorted(spent)


def test_a_retry_budget_counts_the_calls_of_both_threads():
    for budget, _ in interleavings(lambda: RetryBudget(share=0.5, free=0, clock=ManualClock()), RetryBudget.count_call):
        assert budget.spend()


def test_two_threads_that_begin_a_slice_of_a_throttle_are_each_counted_once():
    def fail(throttle):
        with suppress(ValueError, Throttled), throttle:
            raise ValueError

    for throttle, _ in interleavings(lambda: Throttle("x", clock=ManualClock(), rng=Random(1)), fail, event="line"):
        assert 2 / 3 == throttle.refused_share


def test_event_loops_and_plain_threads_share_a_bulkhead():
    bulkhead, inside, peaks = Bulkhead("x", concurrency=2, queue=99), set(), set()

    @Guard("x", timeout=PATIENCE_S, concurrency=bulkhead)
    async def call():
        inside.add(key := object())
        await asyncio.sleep(0)
        peaks.add(len(inside))
        inside.remove(key)

    async def calls():
        for _ in range(20):
            tasks = [asyncio.create_task(call()) for _ in range(5)]
            await asyncio.sleep(0)
            tasks[2].cancel()
            assert not any(isinstance(result, Exception) for result in await asyncio.gather(*tasks, return_exceptions=True))

    def plain_calls():
        for _ in range(500):
            with suppress(BulkheadFull), bulkhead:
                peaks.add(len(inside) + 1)

    in_threads(lambda number: asyncio.run(calls()) if number else plain_calls())

    assert max(peaks) <= 2
    assert "0 of 2 calls, 0 of 99 wait" in repr(bulkhead)


@pytest.mark.parametrize("window", [{"window": 9_999}, {"period": 9_999}])
def test_a_circuit_breaker_counts_every_call(window):
    breaker = CircuitBreaker("x", failure_rate=1, minimum=9_999, **window)

    def work(_):
        for number in range(500):
            with suppress(ValueError), breaker:
                if number % 2:
                    raise ValueError(repr(breaker))

    in_threads(work)

    assert "1000 of 2000 calls failed" in repr(breaker)


async def test_the_changes_of_a_circuit_breaker_arrive_in_order_whichever_thread_makes_them():
    breaker = CircuitBreaker("x")
    events = breaker.events()
    first = asyncio.ensure_future(anext(events))
    await asyncio.sleep(0)

    def work(_):
        for _ in range(50):
            breaker.switch("forced-open")
            with suppress(BreakerOpen), breaker:
                pass
            breaker.switch("closed")

    in_threads(work)
    breaker.switch("disabled")
    changes = [await first]
    while changes[-1].after != "disabled":
        changes.append(await anext(events))

    assert ["closed", *(change.after for change in changes[:-1])] == [change.before for change in changes]


def test_a_retry_budget_is_never_overdrawn():
    budget = RetryBudget(share=0.25, free=1_000, clock=ManualClock())
    assert 1_000 == sum(in_threads(lambda _: sum(budget.spend() for _ in range(500))))
    in_threads(lambda _: [budget.count_call() for _ in range(500)])

    assert "<RetryBudget 500 retries left>" == repr(budget)


def test_a_throttle_counts_every_call():
    throttle = Throttle("x", clock=ManualClock(), rng=Random(1))

    def work(_):
        for _ in range(250):
            with suppress(ValueError, Throttled), throttle:
                raise ValueError

    in_threads(work)

    assert 1_000 / 1_001 == throttle.refused_share


@pytest.mark.parametrize("policy", ["p2c", "round-robin", "least-connections"])
def test_a_balancer_changes_while_threads_call(policy):
    balancer = Balancer(["a", "b", "c"], policy=policy, eject_after=1, eject_for=1e-4, rng=Random(1))

    def work(number):
        for turn in range(100):
            balancer.add(f"{number}/{turn}")
            with suppress(ValueError), balancer.pick(avoid=["a"]):
                balancer.mark("b", healthy=bool(turn % 2))
                if turn % 10 == 0:
                    raise ValueError(repr(balancer))
            if turn % 2:
                balancer.remove(f"{number}/{turn}")

    in_threads(work)

    assert 3 + 50 * THREAD_COUNT == len(balancer.instances)
    assert " 0 calls in flight" in repr(balancer)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_inherits_neither_the_lock_nor_the_calls_of_other_threads():
    bulkhead, breaker = Bulkhead("x", concurrency=1), CircuitBreaker("x", minimum=1)
    balancer = Balancer(["a"], policy="least-connections")
    is_inside, is_forking, has_forked = Event(), Event(), Event()
    os.register_at_fork(before=is_forking.set)

    def occupy():
        with bulkhead, balancer.pick():
            with STATE_LOCK:
                is_inside.set()
                is_forking.wait(PATIENCE_S)
            has_forked.wait(PATIENCE_S)

    with ThreadPoolExecutor(1) as pool:
        occupied = pool.submit(occupy)
        is_inside.wait(PATIENCE_S)
        if not (pid := os.fork()):
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(round(PATIENCE_S))
            is_right = False
            try:
                with suppress(ValueError), bulkhead, breaker, balancer.pick():
                    raise ValueError
                is_right = breaker.state == "open" and " 0 calls in flight" in repr(balancer)
            finally:
                os._exit(not is_right)
        has_forked.set()
        occupied.result()

    assert 0 == os.waitpid(pid, 0)[1]
