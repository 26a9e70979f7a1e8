"""How much may be under way at once, found out while it runs: more as long as answers stay quick, less when they slow down or fail.

The rules: what the other side has dropped lowers the limit, whatever the algorithm; nothing raises it while less than half of it is used.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import log10
from types import TracebackType
from typing import Literal

from quorate.clock import Timing, boot_ns
from quorate.errors import BadRequest, Refused
from quorate.forks import call_in_forked_child
from quorate.primitives.blocks import is_entered_by_generator
from quorate.primitives.decorators import BlockProtection, Function
from quorate.primitives.errors import BulkheadFull
from quorate.primitives.resilience.bulkhead import collect_abandoned_streams
from quorate.primitives.resilience.timeouts import is_timeout
from quorate.primitives.threads import STATE_LOCK

AFTER_DROP = 0.9
"""Of the limit is left after a request that was dropped."""


class Adaptation(ABC):
    """From the limit and one request to the next limit."""

    @abstractmethod
    def next(self, limit: float, took: float) -> float:
        """After a request that was answered in `took` seconds while at least half of the limit was used."""


class Aimd(Adaptation):
    """Additive increase, multiplicative decrease, as TCP Reno: only drops lower it."""

    def next(self, limit: float, took: float) -> float:
        return limit + 1 / limit  # one more for each round of requests


class Vegas(Adaptation):
    """As TCP Vegas: what takes longer than the quickest waits in a queue, and that shall be short."""

    PROBE_ROUNDS = 30
    """Of requests, after which the quickest is looked for anew: the way may have changed."""

    def __init__(self) -> None:
        self._quickest = 0.0
        self._count = 0

    def next(self, limit: float, took: float) -> float:
        self._count += 1
        if self._count > self.PROBE_ROUNDS * limit:
            self._count, self._quickest = 0, 0.0
        if not self._quickest or took < self._quickest:
            self._quickest = took
            return limit
        queued = limit * (1 - self._quickest / took)
        step = max(1.0, log10(limit))
        if queued <= step:
            return limit + 6 * step / limit
        if queued < 3 * step:
            return limit + step / limit
        return limit - step / limit if queued > 6 * step else limit


class Gradient2(Adaptation):
    """As Netflix's: the time of one request beside the average of many, with a little room for a queue."""

    REMEMBERED = 600
    TOLERANCE = 1.5
    """An answer may take so many times as long as the average before the limit falls."""
    QUEUE = 4
    SMOOTHING = 0.2

    def __init__(self) -> None:
        self._average = 0.0
        self._count = 0

    def next(self, limit: float, took: float) -> float:
        self._count = min(self._count + 1, self.REMEMBERED)
        self._average += (took - self._average) / self._count
        if self._average > 2 * took:
            self._average *= 0.95  # it was slow for long, and is not any more
        gradient = max(0.5, min(1.0, self.TOLERANCE * self._average / took))
        return limit + self.SMOOTHING * (limit * gradient + self.QUEUE - limit)


ADAPTATIONS: dict[str, type[Adaptation]] = {"aimd": Aimd, "vegas": Vegas, "gradient2": Gradient2}


class LimitedRequest:
    """One that is under way."""

    def __init__(self) -> None:
        self.is_dropped = False

    def drop(self) -> None:
        """The answer says that the other side is too busy: 429 or 503, for example."""
        self.is_dropped = True


class RequestBlock(BlockProtection):
    """The block of one request, for `with` or `async with`. As a decorator, it stands for its limiter."""

    def __init__(self, limiter: "ConcurrencyLimiter") -> None:
        self._limiter = limiter
        self._counted = limiter._counted()

    def __enter__(self) -> LimitedRequest:
        limiter = self._limiter
        if not limiter._has_streams:
            limiter._has_streams |= is_entered_by_generator()
        elif len(limiter._under_way) >= limiter.limit:
            collect_abandoned_streams()
        return self._counted.__enter__()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._counted.__exit__(kind, error, trace)

    async def __aenter__(self) -> LimitedRequest:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.__exit__(kind, error, trace)

    def _layers(self) -> Sequence[BlockProtection]:
        return (self._limiter,)


class ConcurrencyLimiter(BlockProtection):
    """`with limiter.request():` refuses what is more at once than can be answered quickly, and finds out by itself how much that is.

    It is also a decorator. A TimeoutError or a Refused in the block, the timeout of an enclosing Guard, or `request.drop()` lowers the
    limit. Other errors and cancellations do not change it. Any number of threads and event loops can share one limiter."""

    def __init__(
        self,
        name: str,
        *,
        algorithm: Literal["aimd", "vegas", "gradient2"] = "gradient2",
        initial: int = 20,
        least: int = 1,
        most: int = 1_000,
        clock: Timing | None = None,
    ) -> None:
        if algorithm not in ADAPTATIONS:
            raise BadRequest(f"an algorithm is one of {', '.join(ADAPTATIONS)}, not {algorithm!r}")
        if not 1 <= least <= initial <= most:
            raise BadRequest(f"the limit is at least 1, and begins between its bounds: not {initial} in {least} to {most}")
        self.name = name
        self._adaptation = ADAPTATIONS[algorithm]()
        self._limit = float(initial)
        self._least, self._most = least, most
        self._now, self._second = (boot_ns, 1_000_000_000) if clock is None else (clock.now_ms, 1_000)
        self._under_way: set[LimitedRequest] = set()
        self._has_streams = False
        """True once a generator has entered."""
        call_in_forked_child(self)

    def __repr__(self) -> str:
        return f"<ConcurrencyLimiter {self.name} {len(self._under_way)} of {self.limit} under way, in this process>"

    @property
    def limit(self) -> int:
        """So many at once, at the time."""
        return int(self._limit)

    def request(self) -> RequestBlock:
        """Counts the block as one request in progress. Raises BulkheadFull if the limit is reached."""
        return RequestBlock(self)

    def _block(self) -> RequestBlock:
        return self.request()

    def _sync_blocks(self, function: Function) -> Callable[[], RequestBlock]:
        return self.request

    @contextmanager
    def _counted(self) -> Iterator[LimitedRequest]:
        request, began = LimitedRequest(), self._now()
        with STATE_LOCK:
            if (count := len(self._under_way)) >= self.limit:
                raise BulkheadFull(f"{self.name} has as many requests under way as it answers quickly at the time: {count}")
            self._under_way.add(request)
        is_answered = False
        try:
            yield request
            is_answered = True
        except BaseException as error:
            if isinstance(error, TimeoutError | Refused) or is_timeout(error):
                request.drop()
            raise
        finally:
            took = max(1, self._now() - began) / self._second
            with STATE_LOCK:
                count = len(self._under_way)
                self._under_way.discard(request)
                if request.is_dropped:
                    self._set(self._limit * AFTER_DROP)
                elif is_answered and count * 2 >= self._limit:
                    self._set(self._adaptation.next(self._limit, took))

    def _on_forked(self) -> None:
        """The parent's requests never end in the child."""
        self._under_way = set()

    def _set(self, limit: float) -> None:
        self._limit = max(self._least, min(self._most, limit))
