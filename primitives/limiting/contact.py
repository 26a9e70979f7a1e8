"""Tells a cluster that is unreachable from one that is busy or that refuses, on behalf of a SharedLimiter.

Only an outage justifies the fallback, which can exceed the limit. An outage is silence: for the whole timeout, the cluster has neither
answered nor refused any request of the limiter. Time that a request spends behind others, or in a blocked event loop, is not silence.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from copy import copy
from math import ceil
from typing import TypeVar
from weakref import WeakValueDictionary

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import Timing, to_ms
from quorate.cluster.service.commands import LimitReached
from quorate.cluster.wire.errors import Overloaded, QuorateError, Refused, Unavailable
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


class Semaphores:
    """A semaphore for each key. It exists only while it is used, and so never outlives its event loop."""

    def __init__(self, permits: int = 1) -> None:
        self._permits = permits
        self._semaphores: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Semaphore] = WeakValueDictionary()

    def of(self, key: str = "") -> asyncio.Semaphore:
        return self._semaphores.setdefault((asyncio.get_running_loop(), key), asyncio.Semaphore(self._permits))


class Contact:
    """Records the cluster's answers to one limiter, and ends the attempts that wait in vain."""

    def __init__(self, timing: Timing, timeout: float, clients: Sequence[Client]) -> None:
        self.answer_count = 0
        self._timing = timing
        self._timeout = timeout
        self._step_ms = ceil(to_ms(timeout) / CHECKS)
        self._clients = clients
        self._in_flight = Semaphores(IN_FLIGHT_MAX)
        self._pending_count = 0

    async def answer(self, request: Awaitable[T]) -> T:
        """Awaits a request to the cluster, and records that it was answered."""
        answer = await request
        self.answer_count += 1
        return answer

    @asynccontextmanager
    async def attempt(self) -> AsyncIterator[None]:
        """Runs the requests for one decision. Raises Unavailable after silence, and Overloaded if there were only refusals."""
        if self._pending_count >= PENDING_MAX:
            raise Overloaded(f"{PENDING_MAX:,} decisions of this limiter already wait for the cluster")
        interruption = Interruption()
        answer_count, overloads, silent_count = self.answer_count, self._overloads(), 0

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
        self._pending_count += 1
        try:
            async with self._in_flight.of():
                yield
        except BaseException as error:
            is_late = interruption.end(error)
            if is_late or (isinstance(error, QuorateError) and not error.definite) or isinstance(error, Unavailable):
                for before, overload in zip(overloads, self._overloads()):
                    if overload is not None and overload is not before:
                        raise copy(overload) from None
            if is_late:
                raise Unavailable(f"no answer within {self._timeout:g} s") from None
            raise
        finally:
            self._pending_count -= 1
            timer.cancel()
        interruption.end(None)

    def _overloads(self) -> list[Overloaded | None]:
        """A client retries a request that was refused as Overloaded, which from the outside looks like silence."""
        return [client._last_overload for client in self._clients]
