"""Rate limits within one process, for each key.

`allow` and `take` answer immediately. Waiters are admitted in order of arrival, and a cancelled waiter has used nothing. A key is forgotten
only after its usage has expired, never to make room for another. One lock guards all state, so threads and event loops can share a limiter.
"""

import asyncio
import logging
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from math import ceil
from threading import RLock
from types import TracebackType
from typing import Any, Literal, NamedTuple, ParamSpec, Protocol, Self, TypeVar

from quorate.clock import LoopTiming, Timing, boot_ns, sleep
from quorate.errors import BadRequest, Overloaded
from quorate.forks import call_in_forked_child
from quorate.primitives.decorators import Protection
from quorate.primitives.errors import RateLimited
from quorate.primitives.events import Events, call_in_loop
from quorate.primitives.ratelimit.algorithms import (
    Algorithm,
    FixedWindow,
    Gcra,
    LeakyBucket,
    SlidingCounter,
    SlidingLog,
    TokenBucket,
    WarmUp,
)
from quorate.primitives.ratelimit.rate import Rate, parse_rate

AlgorithmName = Literal["gcra", "leaky-bucket", "token-bucket", "fixed-window", "sliding-counter", "sliding-log", "warm-up"]
ALGORITHMS: dict[str, type[Algorithm[Any]]] = {
    "gcra": Gcra,
    "leaky-bucket": LeakyBucket,
    "token-bucket": TokenBucket,
    "fixed-window": FixedWindow,
    "sliding-counter": SlidingCounter,
    "sliding-log": SlidingLog,
    "warm-up": WarmUp,
}
"""Each meets only the states that it has made."""
WITH_BURST = ("gcra", "leaky-bucket", "token-bucket")

LOG = logging.getLogger("quorate")

P = ParamSpec("P")
R = TypeVar("R")

WAITERS_MAX = 100_000
"""Each is a task. Who comes later would wait for longer than anybody wants."""
KEYS_MAX = 1_000_000
"""The default for `max_keys`: about 130 MB with short keys."""
UNKNOWN_REFUSED_MAX = 100
"""Events are reported for at most this many keys that were never admitted, since `max_keys` does not count those."""
KEY_LENGTH_MAX = 200
"""A shared limiter remembers the hash of a longer key."""


class RateLimitDecision(NamedTuple):
    """The answer to one request, and what is left then."""

    allowed: bool
    remaining: int
    """So much more would be let through at once."""
    retry_after: float | None
    """Seconds until the same request is let through if nobody else comes; 0 if it was, None if it asks for more than there ever is."""
    reset: float
    """Seconds until all of the limit is free again."""


@dataclass(frozen=True, slots=True)
class LimitingStarted:
    """The first request that was refused after one that was not."""

    key: str
    retry_after: float | None


@dataclass(frozen=True, slots=True)
class LimitingEnded:
    """One was let through again without having to wait, or nobody has asked for long."""

    key: str
    refused_count: int
    """In the meantime."""


class Observer(Protocol):
    """See metrics.py."""

    def refused(self, name: str) -> None: ...

    def waited(self, name: str, seconds: float) -> None: ...


observer: Observer | None = None
"""Told of what the limiters of this process refuse, and of who waits."""


Turn = asyncio.Future[None]
"""A waiter's place in the queue of a key. It is resolved when the waiter becomes first, or when its timeout expires."""


class WaitingLimiter(Protection):
    """A limiter whose `async with` blocks and decorated coroutine functions wait for their turn. Leaving a block does nothing."""

    @abstractmethod
    async def wait(self) -> None: ...

    async def __aenter__(self) -> Self:
        await self.wait()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        pass

    def _block(self) -> Self:
        return self

    def _around_async(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        async def limited(*args: P.args, **kwargs: P.kwargs) -> R:
            await self.wait()
            return await function(*args, **kwargs)

        return limited


class RateLimiter(WaitingLimiter):
    """A rate limiter for one process, which allows `rate` for each key. Any number of threads and event loops can share it.

    `allow`, `take` and `require` answer immediately. `wait`, `async with limiter` and a decorated `async def` wait for their turn. A
    decorated plain function raises RateLimited instead. SharedLimiter enforces one limit across processes."""

    _charges_on_entry = True

    def __init__(
        self,
        name: str,
        *,
        rate: str | Rate,
        burst: int | None = None,
        exact: bool = False,
        algorithm: AlgorithmName | None = None,
        warm_up: float | None = None,
        max_keys: int = KEYS_MAX,
        clock: Timing | None = None,
    ) -> None:
        """`burst` is how many requests may pass at once after a pause, by default one period's. `exact` never exceeds the rate in any
        period, and stores a timestamp for each request. `warm_up` is the idle time in seconds after which the limiter starts slowly.
        `max_keys` bounds memory: while that many keys are remembered, new keys are refused. Raises BadRequest for invalid settings."""
        self.name = name
        self.rate = parse_rate(rate)
        if max_keys < 1:
            raise BadRequest(f"max_keys must be at least 1, got {max_keys}")
        if algorithm is None:
            algorithm = "sliding-log" if exact else "gcra" if warm_up is None else "warm-up"
        self.algorithm = algorithm
        if algorithm not in ALGORITHMS:
            raise BadRequest(f"an algorithm is one of {', '.join(ALGORITHMS)}, not {algorithm!r}")
        if exact and algorithm != "sliding-log":
            raise BadRequest(f"only a sliding log is exact, not {algorithm}: leave one of the two out")
        if burst is not None and (algorithm not in WITH_BURST or burst < 1):
            raise BadRequest(f"a burst is at least 1, and goes with {', '.join(WITH_BURST)}: not {burst} with {algorithm}")
        if (warm_up is None) == (algorithm == "warm-up") or (warm_up is not None and warm_up <= 0):
            raise BadRequest(f"warm_up, in seconds above 0, belongs to the algorithm warm-up: not {warm_up} with {algorithm}")
        # A clock of the caller's ticks in milliseconds: what is told in its ticks is exact by it.
        self._now, self._second = (boot_ns, 1_000_000_000) if clock is None else (clock.now_ms, 1_000)
        self._timing = clock or LoopTiming()
        period, burst = self.rate.period_s * self._second, burst or self.rate.count
        if warm_up is None:
            self._use(ALGORITHMS[algorithm](self.rate.count, period, burst))
        else:
            self._use(WarmUp(self.rate.count, period, burst, round(warm_up * self._second)))
        self._max_keys = max_keys
        self._lock = RLock()  # reentrant, because the garbage collector may finalize an abandoned waiter while the lock is held
        self._recent: dict[str, Any] = {}
        self._older: dict[str, Any] = {}
        """The keys that were last used before `_recent` was started. They are dropped together at `_drop_at`."""
        self._drop_at = 0
        self._warned_of_drop_at = -1
        self._lines: dict[str, OrderedDict[Turn, None]] = {}
        self._refused: dict[str, int] = {}
        self._events: Events[LimitingStarted | LimitingEnded] = Events()
        self._unlogged: list[tuple[int, object]] = []
        """Log levels and messages. They are logged after the lock is released, because a log handler may itself use a limiter."""
        call_in_forked_child(self)

    def __repr__(self) -> str:
        burst = f" burst={self._algorithm.burst}" if self.algorithm in WITH_BURST else ""
        worst = f"at most {self._algorithm.worst} in any {self.rate.period}"
        return f"<Limiter {self.name} {self.rate}{burst} {self.algorithm}: {worst}, in this process>"

    def __getstate__(self) -> dict[str, object]:
        """A copy, made by `pickle` or `copy.deepcopy`, has the usage of the original, but neither its lock nor its waiters."""
        return {name: value for name, value in vars(self).items() if name not in ("_lock", "_lines")}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state, _lock=RLock(), _lines={})
        call_in_forked_child(self)

    def allow(self, key: str = "", cost: int = 1) -> bool:
        """Uses `cost` units of the limit for `key` and returns True, or uses nothing and returns False. This is the fastest way to ask.

        Raises BadRequest if `cost` is negative."""
        if cost == 1 and self._gcra is not None:
            # Gcra.take and the two common outcomes of _decide, inlined, which saves most of the time that the lock takes.
            count, period, room = self._gcra
            if key not in self._refused:
                try:
                    self._lock.acquire()  # faster than `with`; inside `try`, so that a signal cannot leave it locked
                    now, state = self._now(), self._recent.get(key)
                    if state is not None and now < self._drop_at and not (self._lines and key in self._lines):
                        if count != 1:
                            now *= count
                        if state <= now:
                            self._recent[key] = now + period
                            return True
                        if state - now <= room:
                            self._recent[key] = state + period
                            return True
                finally:
                    self._lock.release()
            elif observer is None and self._recent.get(key, 0) - self._now() * count > room:
                # This refusal needs no lock: the state was read before the clock, and other threads can only have raised it.
                try:
                    self._refused[key] += 1
                    return False
                except KeyError:
                    pass
        if cost < 0:
            raise negative(cost)
        try:
            self._lock.acquire()
            now, state = self._now(), self._recent.get(key)
            # The common outcome of _decide for any algorithm and cost. A refusal changes no usage, so _decide can repeat it.
            is_routine = state is not None and now < self._drop_at and key not in self._lines and key not in self._refused
            if is_routine and (state := self._algorithm.take(state, now, cost)) is not None:
                self._recent[key] = state
                return True
            allowed = self._decide(key, cost, now)
        finally:
            self._lock.release()
        if self._unlogged:
            self._log()
        return allowed

    def take(self, key: str = "", *, cost: int = 1) -> RateLimitDecision:
        """Like `allow`, but returns a Decision, which also says what remains and when to retry. Waiters for the key have priority."""
        if cost < 0:
            raise negative(cost)
        with self._lock:
            algorithm, now = self._algorithm, self._now()
            allowed = self._decide(key, cost, now)
            state = self._state(key)
            retry_after = 0.0 if allowed else self._retry_after(key, cost, now)
            remaining = algorithm.remaining(state, now) if state is not None or self._has_room(key) else 0
            reset = algorithm.reset(state, now)
        if self._unlogged:
            self._log()
        return RateLimitDecision(allowed, remaining, retry_after, reset / self._second)

    def require(self, key: str = "", *, cost: int = 1) -> None:
        """RateLimited unless it may happen now."""
        if not self.allow(key, cost):
            raise self._refusal(key, cost)

    async def wait(self, key: str = "", *, cost: int = 1, timeout: float | None = None) -> None:
        """Until it may happen. RateLimited if that is not within `timeout` seconds, at once where that is clear."""
        if self.allow(key, cost):
            return
        if cost > self._algorithm.burst or timeout == 0:
            raise self._refusal(key, cost)
        await self._wait_in_line(key, cost, timeout)

    async def __aenter__(self) -> Self:
        if not self.allow():
            await self._wait_in_line("", 1, None)
        return self

    def events(self) -> AsyncIterator[LimitingStarted | LimitingEnded]:
        """When a key begins to be refused, and when that is over."""
        return self._events.read()

    def _around_sync(self, function: Callable[P, R]) -> Callable[P, R]:
        def limited(*args: P.args, **kwargs: P.kwargs) -> R:
            self.require()
            return function(*args, **kwargs)

        return limited

    @property
    def _key_count(self) -> int:
        return len(self._recent) + len(self._older)

    def _forget_expired(self) -> None:
        """Frees memory without a request, which otherwise does it."""
        with self._lock:
            self._drop_unused(self._now())

    def _on_forked(self) -> None:
        """The child has none of the threads that may hold the lock, and none of the event loops that run the waiters."""
        self._lock = RLock()
        self._lines = {}

    def _log(self) -> None:
        with self._lock:
            unlogged, self._unlogged = self._unlogged, []
        for level, message in unlogged:
            LOG.log(level, "limiter %s: %s", self.name, message)

    def _refusal(self, key: str, cost: int) -> RateLimited:
        with self._lock:
            return refusal(self.name, self.rate, key, cost, self._retry_after(key, cost, self._now()))

    async def _wait_in_line(self, key: str, cost: int, timeout: float | None) -> None:
        """Only the first waiter of a line asks the algorithm. Each waiter that leaves wakes the first."""
        turn: Turn = asyncio.get_running_loop().create_future()
        began, give_up_at, timer = self._now(), None, None
        with self._lock:
            line = self._lines.setdefault(key, OrderedDict())
            if len(line) >= WAITERS_MAX:
                raise Overloaded(f"{self.name}: {WAITERS_MAX:,} tasks wait for it already{f' for {key}' if key else ''}")
            if not line:
                wake(turn)
            line[turn] = None
        try:
            if timeout is not None:
                give_up_at = began + ceil(timeout * self._second)
                timer = self._timing.call_later(ceil(timeout * 1000), lambda: wake(turn))
            await turn
            while True:
                with self._lock:
                    now = self._now()
                    if next(iter(line)) is not turn:
                        raise self._refusal(key, cost)
                    self._drop_unused(now)
                    if self._admit(key, cost, now):
                        return
                    wait = self._wait(key, cost, now)
                    if give_up_at is not None and now + wait > give_up_at:
                        raise self._refusal(key, cost)
                await sleep(self._timing, ceil(wait * 1000 / self._second))
        finally:
            with self._lock:
                line.pop(turn, None)
                self._advance_line(key)
            if timer is not None:
                timer.cancel()
            if observer is not None:
                observer.waited(self.name, (self._now() - began) / self._second)
            if self._unlogged:
                self._log()

    # The methods below are called with the lock held.

    def _use(self, algorithm: Algorithm[Any]) -> None:
        self._algorithm = algorithm
        self._gcra = (algorithm.count, algorithm.period, algorithm.full - algorithm.period) if isinstance(algorithm, Gcra) else None

    def _decide(self, key: str, cost: int, now: int) -> bool:
        """Admits or refuses a request that does not wait, and reports the outcome."""
        if now >= self._drop_at:
            self._drop_unused(now)
        if key in self._lines:
            self._advance_line(key)
        if key not in self._lines and self._admit(key, cost, now):
            if key in self._refused:
                self._tell(LimitingEnded(key, self._refused.pop(key)))
            return True
        if key in self._refused:
            self._refused[key] += 1
        elif self._state(key) is not None or len(self._refused) < UNKNOWN_REFUSED_MAX:
            self._refused[key] = 1
            self._tell(LimitingStarted(key, self._retry_after(key, cost, now)))
        if observer is not None:
            observer.refused(self.name)
        return False

    def _admit(self, key: str, cost: int, now: int) -> bool:
        state = self._recent.get(key)
        if state is None:
            if not self._has_room(key):
                if self._warned_of_drop_at != self._drop_at:
                    self._warned_of_drop_at = self._drop_at
                    self._unlogged.append((logging.WARNING, f"refusing new keys, because max_keys={self._max_keys} are in use"))
                return False
            state = self._older.get(key)
        state = self._algorithm.take(state, now, cost)
        if state is None:
            return False
        self._recent[key] = state
        if key in self._older:
            del self._older[key]
        return True

    def _state(self, key: str) -> object | None:
        return self._recent.get(key) or self._older.get(key)

    def _has_room(self, key: str) -> bool:
        return key in self._recent or key in self._older or self._key_count < self._max_keys

    def _drop_unused(self, now: int) -> None:
        """Every key in `_older` has been unused for `memory` ticks at `_drop_at`, and every key in `_recent` that much later."""
        if now < self._drop_at:
            return
        memory = self._algorithm.memory
        older = self._recent if now < self._drop_at + memory else {}
        self._drop_at = now + memory  # first, so that a child forked in between cannot drop two generations
        self._older, self._recent = older, {}
        for key in [key for key in list(self._refused) if key not in older]:
            self._tell(LimitingEnded(key, self._refused.pop(key)))

    def _tell(self, event: LimitingStarted | LimitingEnded) -> None:
        self._unlogged.append((logging.INFO, event))
        self._events.tell(event)

    def _wait(self, key: str, cost: int, now: int) -> int:
        """Ticks until a refused request may be admitted. At least 1, because the room that exists may belong to a waiter."""
        state = self._state(key)
        return max(1, self._algorithm.wait(state, now, cost) if state is not None or self._has_room(key) else self._drop_at - now)

    def _retry_after(self, key: str, cost: int, now: int) -> float | None:
        return None if cost > self._algorithm.burst else self._wait(key, cost, now) / self._second

    def _advance_line(self, key: str) -> None:
        """Wakes the first waiter for the key. Waiters whose event loop was closed are removed, since they would block the line forever."""
        line = self._lines.get(key)
        while line:
            first = next(iter(line))
            loop = first.get_loop()
            if not loop.is_closed() and (first.done() or call_in_loop(loop, partial(wake, first))):
                return
            line.pop(first, None)
        self._lines.pop(key, None)


def wake(turn: Turn) -> None:
    if not turn.done():
        turn.set_result(None)


def short_key(key: str) -> str:
    """Returns the key, or its hash if it is long. A key may be whatever a caller has sent."""
    if isinstance(key, str) and len(key) > KEY_LENGTH_MAX:  # the mode local also accepts other keys, such as user ids
        return blake2b(key.encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()
    return key


def negative(cost: int) -> BadRequest:
    return BadRequest(f"a cost is 0 or more, not {cost}: what was let through is not taken back")


def refusal(name: str, rate: Rate, key: str, cost: int, retry_after: float | None) -> RateLimited:
    whose = f" for {key}" if key else ""
    if retry_after is None:
        return RateLimited(f"{name} allows {rate}{whose}, and never {cost} at once")
    what = "the next is" if cost == 1 else f"{cost} are"
    seconds = round(retry_after, 1 if retry_after >= 0.1 else 3)
    return RateLimited(f"{name} allows {rate}{whose}; {what} free in {seconds:g} s", retry_after=retry_after)
