"""The closed-loop load driver for all benchmarks, comparisons and chaos runs.

Each loop sends its next request only after the previous one has completed. The number of loops therefore bounds the requests in flight, and
no backlog builds up during an outage. This module imports only the standard library, because the load generators of scripts/bench also use
it with the clients of other systems and other checkouts.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import asynccontextmanager
from itertools import chain, pairwise
from math import inf
from random import Random
from time import perf_counter

ERROR_PAUSE_S = 0.01
"""The default delay after a failed request, which keeps a loop from spinning while its server is down."""

Loop = Coroutine[object, object, object]
Requests = Iterable[Awaitable[object]]
"""An iterable that creates each request on demand, such as `iter(function, None)` or a generator. Loops may share one iterator."""


class Spans:
    """The start and end times of successful requests, as `perf_counter` values. They are stored as two lists of floats, because allocating
    tuples would trigger garbage collections.
    """

    def __init__(self) -> None:
        self.begun: list[float] = []
        self.ended: list[float] = []

    def __iter__(self) -> Iterator[tuple[float, float]]:
        return zip(self.begun, self.ended, strict=True)


class LoadDriver:
    """Runs request loops and records the timing of each request.

    Errors of the classes listed in `tolerated` are counted, and the loop continues. Any other error ends the loop that raised it and
    propagates.
    """

    def __init__(self, *tolerated: type[Exception], error_pause_s: float = ERROR_PAUSE_S) -> None:
        self.stopping = asyncio.Event()
        self.recorded: list[Iterable[tuple[float, float]]] = []
        """The (start, end) times of the successful requests, with one collection per request loop. A loop that does its own timing adds its
        own list of such pairs.
        """
        self.errors: Counter[str] = Counter()
        """The number of errors by `code`, or by class name for errors that have no code."""
        self.first_error: Exception | None = None
        self.measured_from, self.measured_until = 0.0, inf
        self._tolerated = tolerated
        self._error_pause_s = error_pause_s
        self._tasks: list[asyncio.Task[object]] = []

    async def repeat(self, requests: Requests, spans: Spans | None = None, on_error: Callable[[Exception], None] | None = None) -> None:
        """Runs one loop, which awaits the requests one at a time until there are no more or the driver stops.

        The overhead of this method is included in every measurement.
        """
        spans = spans or Spans()
        self.recorded.append(spans)
        note_begun, note_ended, is_stopping = spans.begun.append, spans.ended.append, self.stopping.is_set
        now = perf_counter()
        for request in requests:
            try:
                await request
            except self._tolerated as error:
                self.count_error(error)
                if on_error is not None:
                    on_error(error)
                await asyncio.sleep(self._error_pause_s)
                now = perf_counter()
            else:
                note_begun(now)
                note_ended(now := perf_counter())
            if is_stopping():
                return

    async def paced(self, interval_s: float, rng: Random) -> AsyncIterator[None]:
        """Yields once per request, at random intervals that average `interval_s`, until the driver stops."""
        loop = asyncio.get_running_loop()
        at_s = loop.time() + interval_s * rng.random()
        while not self.stopping.is_set():
            if (pause_s := at_s - loop.time()) > 0:
                await asyncio.sleep(pause_s)
                continue
            yield
            at_s = max(at_s + interval_s * 2 * rng.random(), loop.time())

    def count_error(self, error: Exception) -> None:
        self.errors[str(getattr(error, "code", type(error).__name__))] += 1
        self.first_error = self.first_error or error

    def start(self, loops: Iterable[Loop]) -> None:
        self.stopping.clear()
        self._tasks += map(asyncio.create_task, loops)

    def check(self) -> None:
        """Raises the error that ended a loop, if there is one."""
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()

    async def stop(self, timeout_s: float | None = None) -> None:
        """Stops the loops and waits for the requests in flight, cancelling any that take longer than `timeout_s`.

        If an error ended one of the loops, this method raises that error.
        """
        self.stopping.set()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, BaseException) and not isinstance(outcome, asyncio.CancelledError):
                raise outcome

    @asynccontextmanager
    async def running(self, loops: Iterable[Loop]) -> AsyncIterator[None]:
        """Returns a context manager that keeps the request loops running. If the `async with` block raises an exception, requests in flight
        are cancelled instead of awaited.
        """
        self.start(loops)
        try:
            yield
            await self.stop()
        finally:
            await self.stop(timeout_s=0)

    async def measure(self, loops: Iterable[Loop], seconds: float | None, *, warm_s: float = 0.0, drain: bool = False) -> None:
        """Runs the loops for a warm-up of `warm_s` seconds, and then measures them. The measurement ends when its duration (`seconds`) has
        passed or there are no more requests.

        If `drain` is True, the measurement also includes the requests that are still in flight when the time is up.
        """
        async with self.running(loops):
            if warm_s:
                await asyncio.sleep(warm_s)
            self.begin_measuring()
            await asyncio.wait(self._tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
            if drain:
                await self.stop()
            self.end_measuring()

    def begin_measuring(self) -> None:
        self.measured_from = perf_counter()

    def end_measuring(self) -> None:
        self.measured_until = perf_counter()

    @property
    def measured_s(self) -> float:
        return self.measured_until - self.measured_from

    def spans(self) -> Iterator[tuple[float, float]]:
        """Yields the start and end time of every successful request, including those outside the measurement period."""
        return chain.from_iterable(self.recorded)

    def latencies_ms(self) -> list[float]:
        """Returns the sorted latencies of the successful requests that ended during the measurement period."""
        return sorted((ended - begun) * 1000 for begun, ended in self.spans() if self.measured_from <= ended <= self.measured_until)

    def rate(self) -> float:
        """Returns the number of successful requests per second during the measurement period."""
        return sum(self.measured_from <= ended <= self.measured_until for _, ended in self.spans()) / self.measured_s


async def measure(
    requests: Requests, in_flight: int, seconds: float | None = None, *, warm_s: float = 0.0, drain: bool = False
) -> LoadDriver:
    """Measures concurrent request loops that all take their requests from one iterator (`requests`). Any error ends the measurement.

    `in_flight` is the number of loops. See `LoadDriver.measure` for the other arguments.
    """
    driver = LoadDriver()
    await driver.measure((driver.repeat(requests) for _ in range(in_flight)), seconds, warm_s=warm_s, drain=drain)
    return driver


def longest_gap_ms(successes: Iterable[float], since: float, until: float) -> float:
    """Returns the longest gap between two successful requests, in milliseconds.

    Only gaps that end after the start time (`since`) are considered. The gap after the last success extends to the end time (`until`).
    """
    times = [*(at for at in sorted(successes) if at < until), until]
    return max((later - earlier for earlier, later in pairwise(times) if later > since), default=until - since) * 1000
