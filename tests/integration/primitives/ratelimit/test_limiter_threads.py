"""RateLimiter and ConcurrencyLimiter can be shared by threads, by their event loops, and across a fork."""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from quorate import BulkheadFull, ConcurrencyLimiter, ManualClock, RateLimiter
from quorate.primitives import ratelimit
from quorate.primitives.ratelimit.limiter import ALGORITHMS
from tests.support.forks import in_child
from tests.support.waiting import PATIENCE_S, wait_until

THREAD_COUNT = 4


def yield_at_each_line(frame, event: str, _: object):
    """A trace function that lets other threads run between any two lines of a limiter."""
    if frame.f_globals.get("__package__") != ratelimit.__name__:
        return None
    time.sleep(0)
    return yield_at_each_line


def in_threads(work: Callable[[], int]) -> int:
    """Runs `work` in several threads at once, and returns the sum of the results."""
    barrier = threading.Barrier(THREAD_COUNT)

    def run(_: int) -> int:
        barrier.wait(PATIENCE_S)
        sys.settrace(yield_at_each_line)
        return work()

    with ThreadPoolExecutor(THREAD_COUNT) as pool:
        return sum(pool.map(run, range(THREAD_COUNT)))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_threads_together_get_exactly_the_limit(algorithm: str) -> None:
    warm_up = 1 if algorithm == "warm-up" else None
    limiter = RateLimiter("api", rate="6/min", algorithm=algorithm, warm_up=warm_up, clock=ManualClock())
    keys = [str(number) for number in range(5)]

    admitted = in_threads(lambda: sum(limiter.allow(key) + limiter.take(key).allowed for key in keys))

    assert len(keys) * (1 if warm_up else 6) == admitted


def test_waiters_in_several_event_loops_all_get_their_turn() -> None:
    limiter = RateLimiter("api", rate="2000/s", burst=1)

    async def wait() -> int:
        async with asyncio.timeout(PATIENCE_S):
            return len(await asyncio.gather(*(limiter.wait() for _ in range(10))))

    assert THREAD_COUNT * 10 == in_threads(lambda: asyncio.run(wait()))
    assert not limiter._wait_queues


def test_a_waiter_whose_event_loop_was_closed_blocks_nobody() -> None:
    clock = ManualClock()
    limiter = RateLimiter("api", rate="1/s", clock=clock)
    limiter.require()
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)
    abandoned = loop.create_task(limiter.wait())
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    with suppress(RuntimeError):  # the waiter's timer belongs to the closed loop
        clock.advance(1)

    assert not abandoned.done()
    assert limiter.allow()


def test_log_handlers_run_while_other_threads_can_use_the_limiter(caplog: pytest.LogCaptureFixture) -> None:
    limiter = RateLimiter("api", rate="1/h")
    answers = []

    def ask_from_another_thread(record: logging.LogRecord) -> bool:
        answers.append(pool.submit(limiter.allow, "other").result(PATIENCE_S))
        return True

    with ThreadPoolExecutor(1) as pool, caplog.at_level(logging.INFO, "quorate"), ExitStack() as stack:
        caplog.handler.addFilter(ask_from_another_thread)
        stack.callback(caplog.handler.removeFilter, ask_from_another_thread)
        assert [True, False] == [limiter.allow(), limiter.allow()]
    assert [True] == answers


def test_threads_never_exceed_a_concurrency_limit() -> None:
    def enter_all() -> int:
        entered = []
        for limiter in limiters:
            with suppress(BulkheadFull):
                block = limiter.request()
                block.__enter__()
                entered.append(block)
        blocks.extend(entered)
        return len(entered)

    limiters = [ConcurrencyLimiter("api", initial=1, maximum=1) for _ in range(20)]
    blocks: list[object] = []

    assert len(limiters) == in_threads(enter_all)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_child_forked_while_another_thread_uses_the_limiters_can_use_them() -> None:
    limiter, concurrency = RateLimiter("api", rate="2/h"), ConcurrencyLimiter("api", initial=1, maximum=1)
    limiter.require()
    held, forked = threading.Event(), threading.Event()

    def hold() -> None:
        with concurrency.request(), limiter._lock:
            held.set()
            forked.wait(PATIENCE_S)

    def use() -> list[bool]:
        assert limiter._lock.acquire(blocking=False)
        with concurrency.request():
            return [limiter.allow(), limiter.allow()]

    with ThreadPoolExecutor(1) as pool:
        pool.submit(hold)
        wait_until(held.is_set)
        answers = in_child(use)
        forked.set()
    assert [True, False] == answers
