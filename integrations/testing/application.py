"""Reaches the application's clients and coordinators, whichever thread and event loop they belong to, and resets them between tests.

Invariant: an object whose event loop is running is changed only on that loop.
"""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from functools import partial
from queue import Empty

from quorate import clock, isolation
from quorate.cluster.client.client import Client
from quorate.loops import running_loop
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.coordination.queue.claim import Claim
from quorate.primitives.ratelimit.shared import DistributedRateLimiter
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions.lifetime import Instance, State
from quorate.transactions.application.sagas.registry import SagaRegistry
from quorate.transactions.model.log import REPORT_DELAY_S, CoordinatorLog

POLL_S = 0.005
"""The interval at which a wait checks a condition that no event reports, such as whether an event loop has stopped."""
BLOCKED_S_MAX = 30.0
"""How long another event loop may take to run a callback. A loop that takes longer is probably waiting for the caller."""
ROUND_COUNT, ITERATION_COUNT = 10, 8
"""`settle` ends after this many rounds without progress, in each of which every loop runs this many iterations.

A request and its response take at most two rounds, and no background task makes more than a few reads in a row.
"""
ROUND_COUNT_MAX = 1000
"""The limit of `settle` for an application that never stops writing."""


def submit[T](work: Coroutine[object, object, T]) -> Future[T]:
    """Starts a coroutine on the background loop of the synchronous API, on which the test's node runs too."""
    runtime = current_runtime()
    runtime._start()
    return Context().run(asyncio.run_coroutine_threadsafe, work, runtime.loop)


def wait[T](future: Future[T]) -> T:
    """Blocks until a future of the background loop is done. Unlike `Future.result`, this function also works under gevent."""
    mailbox = current_runtime().threads.mailbox()
    future.add_done_callback(mailbox.put)
    mailbox.get(timeout=None)
    return future.result()


def call_on(loop: asyncio.AbstractEventLoop | None, function: Callable[[], object]) -> None:
    """Calls a function on a loop and waits for it. If the loop is the caller's own or is not running, this thread makes the call."""
    outcome: Future[object] = Future()
    mailbox, calls = current_runtime().threads.mailbox(), [function]

    def call() -> None:
        if calls:
            try:
                outcome.set_result(calls.pop()())
            except Exception as error:
                outcome.set_exception(error)
            mailbox.put(None)

    if loop is not None and loop.is_running() and loop is not running_loop():
        deadline = clock.monotonic() + BLOCKED_S_MAX
        loop.call_soon_threadsafe(call, context=Context())
        while loop.is_running() and not outcome.done():
            _check_not_blocked(deadline)
            with suppress(Empty):
                mailbox.get(timeout=POLL_S)
    call()
    outcome.result()


def adopt_running_loop() -> None:
    if isinstance(loop := asyncio.get_running_loop(), asyncio.BaseEventLoop):  # The timers of uvloop do not use its `time` method.
        clock.adopt(loop)


def _check_not_blocked(deadline: float) -> None:
    if clock.monotonic() > deadline:
        raise TimeoutError(f"an event loop that uses Quorate has been blocked for {BLOCKED_S_MAX:g} s")


async def settle(progress: Callable[[], object]) -> None:
    """Lets all running loops do the work that is due, until the value of `progress` stops changing."""
    quiet_count = 0
    for _ in range(ROUND_COUNT_MAX):
        before = progress()
        for loop in list(clock.adopted_loops):
            if loop.is_running():
                await _iterate(loop)
        quiet_count = quiet_count + 1 if progress() == before else 0
        if quiet_count == ROUND_COUNT:
            return


async def _iterate(loop: asyncio.AbstractEventLoop) -> None:
    here = asyncio.get_running_loop()
    done, deadline = here.create_future(), clock.monotonic() + BLOCKED_S_MAX

    def step(left_count: int) -> None:
        if left_count:
            loop.call_soon(step, left_count - 1)
        else:
            here.call_soon_threadsafe(done.set_result, None)

    with suppress(RuntimeError):  # The loop has just been closed.
        loop.call_soon_threadsafe(step, ITERATION_COUNT)
    while loop.is_running() and not done.done():
        _check_not_blocked(deadline)
        await asyncio.wait([done], timeout=POLL_S)


def backends_of(client: Client) -> list[KeyBackend]:
    """Returns the lock backends of a client's groups."""
    return [each for group in list(client._groups.values()) if isinstance(each := group.kept.get(KeyBackend), KeyBackend)]


def disconnect(client: Client) -> None:
    """Drops a client's connections, sessions, locks and background tasks. The client connects again on its next use."""
    client._reopen_if_loop_closed()
    for backend in backends_of(client):
        with suppress(RuntimeError):  # The loop is closed, so nothing is left to cancel or to notify.
            for session in backend.sessions.drain():
                session.forget()
                for dependent in list(session.dependents):
                    if isinstance(dependent, Claim):
                        dependent.is_discarded = True  # JobLost would end a worker that later tests need.
                    dependent.on_session_lost()
    client._start_over("this operation began outside the current test; give the fixture that started it the function scope")


def end_fallbacks() -> None:
    """Makes the rate limiters that have detected an outage query the cluster on their next request."""

    for limiter in isolation.tracked(DistributedRateLimiter):
        if limiter._outages and limiter._client is not None:
            call_on(limiter._client._event_loop, limiter._end_outages)


def reset() -> None:
    """Returns the application's coordinators, clients, limiters and circuit breakers to the state in which they were declared."""
    wait(submit(_stop_coordinators()))
    for registry in isolation.tracked(SagaRegistry):
        if (worker := registry.worker) is not None:
            call_on(worker.client_loop, worker.drop_runs)
    for client in isolation.tracked(Client):
        client._reset(partial(_disconnect_on, client))
    isolation.reset_all()
    clock.restore_wall_clock()
    for log in isolation.tracked(CoordinatorLog):
        call_on(log.client_loop, log.forget_heartbeat)


def _disconnect_on(client: Client, loop: asyncio.AbstractEventLoop | None) -> None:
    call_on(loop, partial(disconnect, client))


async def _stop_coordinators() -> None:
    for instance in isolation.tracked(Instance):
        if not instance._runtime.is_inherited and (instance.state is not State.IDLE or instance.is_wanted):
            clock.skip(round(REPORT_DELAY_S * 1000))  # Closing waits for the delayed reports of finished branches.
            await instance.close()
            instance.state = State.IDLE
