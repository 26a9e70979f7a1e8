"""Tells a cluster that is unreachable from one that is busy or that refuses, on behalf of a SharedLimiter.

Only an outage justifies the fallback, which can exceed the limit. An outage is silence: for the whole timeout, the cluster has neither
answered nor refused any request of the limiter. Time that a request spends behind others, or in a blocked event loop, is not silence.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from math import ceil
from typing import TypeVar
from weakref import WeakValueDictionary

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import Cancellable, Timing, to_ms
from quorate.cluster.service.commands import LimitReached
from quorate.cluster.wire.errors import Overloaded, QuorateError, Refused, Unavailable, Uncertain
from quorate.primitives.interruption import Interruption

T = TypeVar("T")

REFUSALS = Refused, LimitReached
"""The errors of a cluster that is reachable."""
IN_FLIGHT_MAX = 512
"""Decisions that wait for the cluster at once. Others wait in this process, where they delay no keep-alive and reach no deadline."""
PENDING_MAX = 100_000
"""Decisions in flight or waiting to be. Each is a task of a few kilobytes."""
CHECKS = 4
"""A timeout is counted in this many steps, so that a blocked event loop uses up one step and not the whole timeout."""


class Locks:
    """An asyncio lock for each key. It exists only while it is used, and so never outlives its event loop."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Lock] = WeakValueDictionary()

    def of(self, key: str = "") -> asyncio.Lock:
        return self._locks.setdefault((asyncio.get_running_loop(), key), asyncio.Lock())


class Contact:
    """Records the cluster's answers to one limiter, and ends the attempts that wait in vain."""

    def __init__(self, timing: Timing, timeout: float, clients: Sequence[Client]) -> None:
        self.answer_count = 0
        self._timing = timing
        self._timeout = timeout
        self._step_ms = ceil(to_ms(timeout) / CHECKS)
        self._clients = clients
        self._in_flight = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pending_count = 0
        self._verdict: QuorateError | None = None
        """The error of the last attempt that waited in vain, unless the cluster has answered since."""

    async def answer(self, request: Awaitable[T]) -> T:
        """Awaits a request to the cluster, and records that it was answered."""
        answer = await request
        self.answer_count += 1
        self._verdict = None
        return answer

    async def attempt(self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs the requests for one decision. Raises Unavailable after silence, and Overloaded if there were only refusals."""
        if self._pending_count >= PENDING_MAX:
            raise Overloaded(f"{PENDING_MAX:,} decisions of this limiter already wait for the cluster")
        if self._loop is not (loop := asyncio.get_running_loop()):  # a semaphore cannot move to another event loop
            self._loop, self._in_flight = loop, asyncio.Semaphore(IN_FLIGHT_MAX)
        verdict = self._verdict
        self._pending_count += 1
        try:
            async with self._in_flight:
                if self._verdict is not None and self._verdict is not verdict:  # queued attempts need no timers of their own
                    raise copy(self._verdict)
                return await self._until_silent(work)
        finally:
            self._pending_count -= 1

    async def _until_silent(self, work: Callable[[], Awaitable[T]]) -> T:
        interruption = Interruption()
        answer_count, overloads, silent_count = self.answer_count, self._overloads(), 0
        timer: Cancellable

        def check() -> None:
            nonlocal answer_count, overloads, silent_count, timer
            if answer_count == self.answer_count:
                silent_count += 1
            else:
                answer_count, overloads, silent_count = self.answer_count, self._overloads(), 0
            if silent_count < CHECKS:
                timer = self._timing.call_later(self._step_ms, check)
            else:
                interruption.interrupt()

        timer = self._timing.call_later(self._step_ms, check)
        try:
            result = await work()
        except BaseException as error:
            failure = Unavailable(f"no answer within {self._timeout:g} s") if interruption.end(error) else error
            if not isinstance(failure, Unavailable | Uncertain):
                raise
            self._verdict = next((now for before, now in zip(overloads, self._overloads()) if now and now is not before), failure)
            raise copy(self._verdict) from None
        finally:
            timer.cancel()
        interruption.end(None)
        return result

    def _overloads(self) -> list[Overloaded | None]:
        """A client retries a request that was refused as Overloaded, which from the outside looks like silence."""
        return [client._last_overload for client in self._clients]
