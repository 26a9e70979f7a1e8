"""Distinguishes an unreachable cluster from one that is busy or is rejecting requests, on behalf of a `DistributedRateLimiter`.

Only an outage justifies falling back to a local limit, because the fallback can exceed the shared limit. The cluster counts as unreachable
if it has neither answered nor rejected any of the limiter's requests for the whole timeout. Time that a request spends in a local queue, or
in a blocked event loop, does not count towards the timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from math import ceil
from weakref import WeakValueDictionary

from quorate.clock import Timing, to_ms
from quorate.cluster.client.client import Client, last_overload
from quorate.cluster.kv_api.results import LimitReached
from quorate.errors import Overloaded, QuorateError, Refused, Unavailable, Uncertain
from quorate.primitives.backends.inactivity import CHECK_COUNT, Watchdog
from quorate.primitives.backends.per_loop import PerLoop

REFUSALS = Refused, LimitReached
"""The errors that show that the cluster is reachable."""
IN_FLIGHT_MAX = 512
"""The maximum number of rate limit requests in flight to the cluster.

Further requests wait in this process, where they neither delay keep-alives nor time out.
"""
PENDING_MAX = 100_000
"""The maximum number of rate limit requests that are in flight or queued. Each request holds a task of a few kilobytes."""
BACKLOG_MS = 30_000
"""How long a request can wait behind other requests. Few callers still need a result after this time. If the limiter's timeout is longer,
that timeout applies instead.
"""


class KeyedLocks:
    """A set of asyncio locks, one per key. A lock exists only while it is in use, so it never outlives its event loop."""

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
        self._step_ms = ceil(to_ms(timeout, "timeout") / CHECK_COUNT)
        self._backlog_ms = max(BACKLOG_MS, to_ms(timeout, "timeout"))
        self._clients = list(clients)
        self._in_flight = PerLoop(lambda: asyncio.Semaphore(IN_FLIGHT_MAX))
        self._pending_count = 0
        self._verdict: QuorateError | None = None
        """The error of the last attempt that got no response. It is cleared when the cluster responds."""

    async def track[T](self, request: Awaitable[T]) -> T:
        """Awaits a request to the cluster, and records the response as evidence that the cluster is reachable."""
        response = await request
        self.response_count += 1
        self._verdict = None
        return response

    async def attempt[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs `work`, which sends the cluster requests for one rate limit decision, and returns its result.

        Raises Unavailable if the cluster does not respond within the timeout. Raises Overloaded if the cluster only rejects requests, or if
        this attempt has been queued for too long.
        """
        if self._pending_count >= PENDING_MAX:
            raise Overloaded(f"this rate limiter has reached its limit of {PENDING_MAX:,} requests waiting for the cluster")
        in_flight, verdict, due_ms = self._in_flight.get(), self._verdict, self._timing.now_ms() + self._backlog_ms
        self._pending_count += 1
        try:
            await in_flight.acquire()
            try:
                # A queued attempt needs no timer of its own, because all attempts ahead of it finish before its deadline.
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

    def _failure(self, watchdog: AttemptWatchdog, error: BaseException) -> QuorateError | None:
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
        """Returns each client's last Overloaded error.

        A client internally retries the requests that fail with Overloaded. Without these errors, an overloaded cluster would look like an
        unresponsive one.
        """
        return [last_overload(client) for client in self._clients]


class AttemptWatchdog(Watchdog):
    """Cancels an attempt if the cluster sends no response for the whole timeout. If the cluster responds only to other attempts, the
    attempt is cancelled at its deadline (`due_ms`).
    """

    def __init__(self, monitor: OutageMonitor, due_ms: int) -> None:
        Watchdog.__init__(self, monitor._timing, monitor._step_ms, lambda: monitor.response_count)
        self._monitor = monitor
        self._due_ms = due_ms
        self.overloads = monitor._overloads()
        """Each client's last Overloaded error as of the cluster's most recent response."""

    def _on_response(self) -> bool:
        self.overloads = self._monitor._overloads()
        return self._timing.now_ms() >= self._due_ms
