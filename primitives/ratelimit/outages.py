"""Distinguishes an unreachable cluster from one that is busy or rejects requests, on behalf of a DistributedRateLimiter.

Only an outage justifies the fallback, which can exceed the limit. An outage is silence: for the whole timeout, the cluster has neither
responded to nor rejected any request of the limiter. Time that a request spends in a queue, or in a blocked event loop, does not count as
silence.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from math import ceil
from typing import TypeVar
from weakref import WeakValueDictionary

from quorate.clock import Timing, to_ms
from quorate.cluster.client.client import Client, internals_of
from quorate.cluster.kv_api.results import LimitReached
from quorate.errors import Overloaded, QuorateError, Refused, Unavailable, Uncertain
from quorate.primitives.backends.inactivity import CHECK_COUNT, Watchdog
from quorate.primitives.backends.per_loop import PerLoop

T = TypeVar("T")

REFUSALS = Refused, LimitReached
"""The errors that show that the cluster is reachable."""
IN_FLIGHT_MAX = 512
"""The maximum number of decisions in flight. Others wait in this process, where they neither delay keep-alives nor hit deadlines."""
PENDING_MAX = 100_000
"""The maximum number of decisions that are in flight or queued. Each is a task of a few kilobytes."""
BACKLOG_MS = 30_000
"""The longest wait behind other decisions, unless the timeout is longer. Few callers still need a result after that."""


class KeyedLocks:
    """An asyncio lock for each key. It exists only while it is used, and so never outlives its event loop."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Lock] = WeakValueDictionary()

    def of(self, key: str = "") -> asyncio.Lock:
        return self._locks.setdefault((asyncio.get_running_loop(), key), asyncio.Lock())


class OutageMonitor:
    """Records the cluster's responses to one limiter, and aborts the attempts that get no response."""

    def __init__(self, timing: Timing, timeout: float, clients: Sequence[Client]) -> None:
        self.response_count = 0
        self._timing = timing
        self._timeout = timeout
        self._step_ms = ceil(to_ms(timeout) / CHECK_COUNT)
        self._backlog_ms = max(BACKLOG_MS, to_ms(timeout))
        self._internals = [internals_of(client) for client in clients]
        self._in_flight = PerLoop(lambda: asyncio.Semaphore(IN_FLIGHT_MAX))
        self._pending_count = 0
        self._verdict: QuorateError | None = None
        """The error of the last attempt that got no response, unless the cluster has responded since."""

    async def track(self, request: Awaitable[T]) -> T:
        """Awaits a request to the cluster, and records that a response arrived."""
        response = await request
        self.response_count += 1
        self._verdict = None
        return response

    async def attempt(self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs the requests for one decision.

        Raises Unavailable after silence, and Overloaded if there were only rejections or if the backlog has lasted too long.
        """
        if self._pending_count >= PENDING_MAX:
            raise Overloaded(f"{PENDING_MAX:,} requests of this rate limiter are already waiting for the cluster")
        in_flight, verdict, due_ms = self._in_flight.get(), self._verdict, self._timing.now_ms() + self._backlog_ms
        self._pending_count += 1
        try:
            await in_flight.acquire()
            try:
                # A queued attempt needs no timer of its own, because all attempts ahead of it end before it would.
                if self._verdict is not None and self._verdict is not verdict:
                    raise copy(self._verdict)
                if self._timing.now_ms() >= due_ms:
                    raise self._overdue()
                watchdog = AttemptWatchdog(self, due_ms)
                try:
                    result = await work()
                except BaseException as error:
                    if (failure := self._failure(watchdog, error)) is None:
                        raise
                    raise failure from None
                watchdog.end(None)
                return result
            finally:
                in_flight.release()
        finally:
            self._pending_count -= 1

    def _failure(self, watchdog: "AttemptWatchdog", error: BaseException) -> QuorateError | None:
        """Returns the error to raise for an attempt that got no response, or None if `error` should propagate."""
        if watchdog.end(error):
            if not watchdog.is_silent:
                return self._overdue()
            error = Unavailable(f"no response within {self._timeout:g} s")
        if not isinstance(error, Unavailable | Uncertain):
            return None
        self._verdict = next((now for before, now in zip(watchdog.overloads, self._overloads()) if now and now is not before), error)
        return copy(self._verdict)

    def _overdue(self) -> Overloaded:
        return Overloaded(f"this request was queued behind other requests of the rate limiter for {self._backlog_ms / 1000:g} s")

    def _overloads(self) -> list[Overloaded | None]:
        """Returns each client's last Overloaded error. A client retries such requests, which looks like silence from the outside."""
        return [internals.last_overload() for internals in self._internals]


class AttemptWatchdog(Watchdog):
    """Cancels one attempt after a whole timeout of silence, or at `due_ms` if the cluster responds only to other attempts."""

    def __init__(self, monitor: OutageMonitor, due_ms: int) -> None:
        Watchdog.__init__(self, monitor._timing, monitor._step_ms, lambda: monitor.response_count)
        self._monitor = monitor
        self._due_ms = due_ms
        self.overloads = monitor._overloads()
        """The clients' last Overloaded errors when the silence began."""

    def _on_response(self) -> bool:
        self.overloads = self._monitor._overloads()
        return self._timing.now_ms() >= self._due_ms
