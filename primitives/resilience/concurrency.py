"""An adaptive concurrency limit, which rises while responses stay fast and falls when responses slow down or fail.

With every algorithm, a dropped (timed-out or refused) request lowers the limit, and the limit does not rise while less than half of it is
in use.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from math import log10
from types import TracebackType
from typing import Literal

from quorate.clock import Timing, boot_ns
from quorate.errors import BadRequest, Refused
from quorate.forks import call_in_forked_child
from quorate.inputs.arguments import check_choice, check_integer, check_name
from quorate.isolation import reset_between_tests
from quorate.primitives.blocks import is_entered_by_generator
from quorate.primitives.decorators import BlockPolicy, Function
from quorate.primitives.endings import Stop, is_timeout
from quorate.primitives.errors import BulkheadFull
from quorate.primitives.streams import collect_abandoned_streams
from quorate.primitives.threads import STATE_LOCK

BACKOFF_RATIO = 0.9
"""The factor by which the limit is multiplied after a dropped request."""


class LimitAlgorithm(ABC):
    """An algorithm that computes the next limit from the current limit and one latency sample."""

    @abstractmethod
    def next(self, limit: float, latency_s: float) -> float:
        """Returns the new limit after a request has completed in `latency_s` seconds. This method is called only if the requests in flight
        amounted to at least half of the limit.
        """


class Aimd(LimitAlgorithm):
    """Additive increase, multiplicative decrease, as in TCP Reno. Only dropped requests lower the limit."""

    def next(self, limit: float, latency_s: float) -> float:
        return limit + 1 / limit  # The limit grows by one after every `limit` requests.


class Vegas(LimitAlgorithm):
    """Estimates the server's queue length from how far the latency exceeds its minimum, and keeps that queue short, as TCP Vegas does."""

    PROBE_ROUNDS = 30
    """The minimum latency is measured again after `PROBE_ROUNDS * limit` requests, because the network route may have changed."""

    def __init__(self) -> None:
        self._min_latency_s = 0.0
        self._count = 0

    def next(self, limit: float, latency_s: float) -> float:
        self._count += 1
        if self._count > self.PROBE_ROUNDS * limit:
            self._count, self._min_latency_s = 0, 0.0
        if not self._min_latency_s or latency_s < self._min_latency_s:
            self._min_latency_s = latency_s
            return limit
        queued = limit * (1 - self._min_latency_s / latency_s)
        step = max(1.0, log10(limit))
        if queued <= step:
            return limit + 6 * step / limit
        if queued < 3 * step:
            return limit + step / limit
        return limit - step / limit if queued > 6 * step else limit


class Gradient2(LimitAlgorithm):
    """Netflix's Gradient2 algorithm, which compares each latency with the long-term average and allows a small queue."""

    SAMPLE_COUNT = 600
    TOLERANCE = 1.5
    """The factor by which a latency may exceed the average before the limit falls."""
    QUEUE = 4
    SMOOTHING = 0.2

    def __init__(self) -> None:
        self._average = 0.0
        self._count = 0

    def next(self, limit: float, latency_s: float) -> float:
        self._count = min(self._count + 1, self.SAMPLE_COUNT)
        self._average += (latency_s - self._average) / self._count
        if self._average > 2 * latency_s:
            self._average *= 0.95  # Latency has recovered after a long slow period, so the average decays faster.
        gradient = max(0.5, min(1.0, self.TOLERANCE * self._average / latency_s))
        return limit + self.SMOOTHING * (limit * gradient + self.QUEUE - limit)


ALGORITHMS: dict[str, type[LimitAlgorithm]] = {"aimd": Aimd, "vegas": Vegas, "gradient2": Gradient2}


class LimitedRequest:
    """A request in flight under a `ConcurrencyLimiter`. `async with limiter.request() as request` provides this object."""

    def __init__(self) -> None:
        self.is_dropped = False
        """True once the request has been marked as dropped."""

    def drop(self) -> None:
        """Marks the request as dropped, which lowers the limit. Call it when the response indicates overload, such as HTTP 429 or 503."""
        self.is_dropped = True


class RequestBlock(BlockPolicy):
    """The context manager that `ConcurrencyLimiter.request` returns for one request.

    Entering it with `with` or `async with` returns a `LimitedRequest`. Using it as a decorator has the same effect as decorating with the
    limiter itself.
    """

    def __init__(self, limiter: ConcurrencyLimiter) -> None:
        self._limiter = limiter
        self._request: LimitedRequest | None = None

    def __enter__(self) -> LimitedRequest:
        if self._request is not None:
            raise BadRequest("this request is already in flight; call `request()` for each block")
        limiter = self._limiter
        if not limiter._has_streams:
            limiter._has_streams |= is_entered_by_generator()
        elif len(limiter._in_flight) >= limiter.limit:
            collect_abandoned_streams()
        self._began, self._request = limiter._now(), limiter._admit()
        return self._request

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        request, self._request = self._request, None
        if request is not None:
            self._limiter._finish(request, self._began, error)

    def __del__(self) -> None:
        self.__exit__(Stop, Stop(), None)  # A block that was entered manually and then discarded frees its slot.

    async def __aenter__(self) -> LimitedRequest:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.__exit__(kind, error, trace)

    def _layers(self) -> Sequence[BlockPolicy]:
        return (self._limiter,)


class ConcurrencyLimiter(BlockPolicy):
    """An adaptive concurrency limiter, which adjusts its limit to the observed latency and rejects requests above the limit.

    Use it as a decorator, or through `request`. A request lowers the limit if it raises `TimeoutError` or `Refused`, if an enclosing
    `Guard` times out, or if `LimitedRequest.drop` is called. Other errors and cancellations do not change the limit. Threads and event
    loops can share a limiter.

    Args:
        name: The name of the limiter, for errors.
        algorithm: The algorithm that adjusts the limit: "aimd", "vegas" or "gradient2".
        initial: The initial limit.
        minimum: The lower bound of the limit.
        maximum: The upper bound of the limit.
        clock: The clock to use, for tests.

    Raises:
        BadRequest: An argument is invalid.
        BulkheadFull: A protected request exceeds the current limit.

    Example:
        ```python
        limiter = ConcurrencyLimiter("search")
        async with limiter.request() as request:
            response = await http.get(url)
            if response.status_code == 503:
                request.drop()
        ```
    """

    def __init__(
        self,
        name: str,
        *,
        algorithm: Literal["aimd", "vegas", "gradient2"] = "gradient2",
        initial: int = 20,
        minimum: int = 1,
        maximum: int = 1_000,
        clock: Timing | None = None,
    ) -> None:
        check_name(name)
        check_choice(algorithm, "algorithm", ALGORITHMS)
        for argument, limit in ("initial", initial), ("minimum", minimum), ("maximum", maximum):
            check_integer(limit, argument)
        if not 1 <= minimum <= initial <= maximum:
            raise BadRequest(
                f"the limits must satisfy 1 <= minimum <= initial <= maximum, got minimum={minimum}, initial={initial}, maximum={maximum}"
            )
        self.name = name
        self._minimum, self._maximum = minimum, maximum
        self._now, self._second = (boot_ns, 1_000_000_000) if clock is None else (clock.now_ms, 1_000)
        self._has_streams = False
        """True once the limiter has been entered from inside a generator."""
        call_in_forked_child(self, only_at_once=True)
        self._algorithm, self._initial = algorithm, initial
        self._reset_state()
        reset_between_tests(self)

    def _reset_state(self) -> None:
        self._adaptation = ALGORITHMS[self._algorithm]()
        self._limit = float(self._initial)
        self._in_flight: set[LimitedRequest] = set()

    def __repr__(self) -> str:
        return f"<ConcurrencyLimiter {self.name} {len(self._in_flight)} of {self.limit} in flight, in this process>"

    @property
    def limit(self) -> int:
        """The current maximum number of concurrent requests."""
        return int(self._limit)

    def request(self) -> RequestBlock:
        """Returns a context manager that counts its `with` block as one request in flight.

        Raises:
            BulkheadFull: The limit has already been reached when the `with` block is entered.
        """
        return RequestBlock(self)

    def _block(self) -> RequestBlock:
        return self.request()

    def _sync_blocks(self, function: Function) -> Callable[[], RequestBlock]:
        return self.request

    def _admit(self) -> LimitedRequest:
        request = LimitedRequest()
        with STATE_LOCK:
            if (count := len(self._in_flight)) >= self.limit:
                raise BulkheadFull(f"{self.name} has reached its current concurrency limit (requests in flight: {count})")
            self._in_flight.add(request)
        return request

    def _finish(self, request: LimitedRequest, began: int, error: BaseException | None) -> None:
        if isinstance(error, TimeoutError | Refused) or is_timeout(error):
            request.drop()
        latency_s = max(1, self._now() - began) / self._second
        with STATE_LOCK:
            count = len(self._in_flight)
            self._in_flight.discard(request)
            if request.is_dropped:
                self._set(self._limit * BACKOFF_RATIO)
            elif error is None and count * 2 >= self._limit:
                self._set(self._adaptation.next(self._limit, latency_s))

    def _on_forked(self) -> None:
        """Forgets the requests in flight after a fork, because the parent's requests never finish in the child process."""
        self._in_flight = set()

    def _set(self, limit: float) -> None:
        self._limit = max(self._minimum, min(self._maximum, limit))
