"""Queues waiters, so that a change wakes one waiter instead of all of them.

The wait queue is only an optimization and does not guarantee mutual exclusion. A waiter whose lease expires keeps running alongside the
next waiter.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from quorate.clock import sleep
from quorate.errors import QuorateError
from quorate.primitives.backends.interface import LockRequest, prefix_of
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.keys.handle import KeyHandle
from quorate.primitives.backends.keys.wait_queue import describe
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.errors import LockLost

STALL_MS = 100
"""The delay before a waiter first checks that its queue is advancing. The interval at least doubles after each check."""
STALL_PER_WAITER_MS = 20
"""The minimum interval between stall checks, per waiter in the queue.

Scaling the interval keeps the number of reads per waiter independent of the queue's length.
"""
STALL_ROUND_TRIPS = 8
"""How long a queue must make no progress to count as stalled, as a multiple of the last check's duration. A turn takes several round trips,
so a busy cluster would otherwise look like a stalled queue, and all waiters would add to its load at once.
"""


async def run_in_turn[T](backend: KeyBackend, kind: str, name: str, ttl: float, work: Callable[[KeyHandle], Awaitable[T]]) -> T:
    """Waits until all earlier waiters have left the queue, calls the given function (`work`), and leaves the queue.

    The function can save a log entry by leaving the queue in its own last transaction. To do so, it adds the lock handle's `removal`
    operations to that transaction and then calls the handle's `end` method.
    """
    while True:
        try:
            turn = await backend.acquire(LockRequest(kind, name, ttl, None, is_idle=True))
        except LockLost:
            continue  # The lease expired during the wait, so this waiter starts again at the back.
        assert isinstance(turn, KeyHandle), turn
        try:
            result = await work(turn)
        except GeneratorExit:
            raise  # The event loop has been closed, so no task can be started.
        except BaseException:
            backend.store.background.start(turn.release())
            raise
        backend.store.background.start(turn.release())
        return result


async def run_in_turn_unless_stalled[T](
    backend: KeyBackend, kind: str, name: str, ttl: float, work: Callable[[KeyHandle | None], Awaitable[T]]
) -> T:
    """Runs `work` at the head of a wait queue, as `run_in_turn` does, but does not wait for a stalled queue.

    If the first waiter stops making progress, for example after a crash, `work(None)` is run immediately. `work` itself must never wait.
    """
    interruption = BlockCancellation(may_yield=False)

    async def interrupt_on_stall() -> None:
        timing, interval_ms, first_token, advanced_ms = backend.store.timing, STALL_MS, -1, 0
        with suppress(QuorateError):
            while True:
                await sleep(timing, interval_ms)
                asked_ms = timing.now_ms()
                state = await describe(backend.store, prefix_of(kind, name))
                now_ms, length_ms = timing.now_ms(), STALL_PER_WAITER_MS * state.contender_count
                if state.first_token != first_token:
                    first_token, advanced_ms = state.first_token, now_ms
                elif asked_ms - advanced_ms >= max(length_ms, STALL_ROUND_TRIPS * (now_ms - asked_ms)):
                    break
                interval_ms = max(2 * interval_ms, length_ms)
        interruption.interrupt()

    async def work_at_head(turn: KeyHandle) -> T:
        checking.cancel()
        return await work(turn)

    checking = backend.store.background.start(interrupt_on_stall())
    try:
        return await run_in_turn(backend, kind, name, ttl, work_at_head)
    except BaseException as error:
        if not interruption.end(error):
            raise
    finally:
        if not checking.get_loop().is_closed():
            checking.cancel()
    return await work(None)
