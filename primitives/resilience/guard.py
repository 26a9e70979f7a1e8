"""All protections of a call, always nested in the same order: fallback > timeout > retry > rate > breaker > bulkhead > attempt timeout.

The callee counts every attempt, so the rate limit is inside the retries. A refusal by this process says nothing about the callee, so the
circuit breaker ignores it. Both timeouts are failures for the circuit breaker: see timeouts.py.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from random import Random
from types import TracebackType
from typing import ParamSpec, TypeVar, cast

from quorate.clock import LoopTiming, Timing
from quorate.errors import BadRequest
from quorate.primitives.blocks import Blocks
from quorate.primitives.decorators import BlockProtection, Function, Kind, Protection, kind_of, name_of
from quorate.primitives.ratelimit.limiter import RateLimiter
from quorate.primitives.ratelimit.rate import Rate
from quorate.primitives.resilience.breaker import CircuitBreaker
from quorate.primitives.resilience.bulkhead import Bulkhead
from quorate.primitives.resilience.retrying import PAUSE_S_MAX, Retry, RetryOn
from quorate.primitives.resilience.timeouts import TimeLimit

P = ParamSpec("P")
R = TypeVar("R")


class InTurn(Protection):
    """Waits for its turn under a limit. RateLimited at once if that cannot come within `timeout`, or if nothing can wait."""

    _charges_on_entry = True

    def __init__(self, limiter: RateLimiter, timeout: float | None) -> None:
        self._limiter = limiter
        self._timeout = timeout

    def __repr__(self) -> str:
        return repr(self._limiter)

    @asynccontextmanager
    async def _block(self) -> AsyncIterator[None]:
        await self._limiter.wait(timeout=self._timeout)
        yield

    def _around_async(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        async def limited(*args: P.args, **kwargs: P.kwargs) -> R:
            await self._limiter.wait(timeout=self._timeout)
            return await function(*args, **kwargs)

        return limited

    def _around_sync(self, function: Callable[P, R]) -> Callable[P, R]:
        def limited(*args: P.args, **kwargs: P.kwargs) -> R:
            self._limiter.require()
            return function(*args, **kwargs)

        return limited


class Fallback(Protection):
    """Calls another function, with the same arguments, when the first one raises an exception."""

    _needs_result = True

    def __init__(self, other: Callable[..., object]) -> None:
        self._other = other

    def __repr__(self) -> str:
        return f"<Fallback {name_of(self._other)}>"

    def _block(self) -> AbstractAsyncContextManager[object]:
        raise BadRequest("a block has no result that a fallback could replace: put it into a function")

    def _around_async(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        async def replaced(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                return await function(*args, **kwargs)
            except Exception:
                found = self._other(*args, **kwargs)
                return cast(R, await found if isinstance(found, Awaitable) else found)

        return replaced

    def _around_sync(self, function: Callable[P, R]) -> Callable[P, R]:
        if kind_of(self._other) is Kind.COROUTINE:
            raise BadRequest(f"{name_of(function)} is no `async def`, so its fallback can be none either")

        def replaced(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                return function(*args, **kwargs)
            except Exception:
                return cast(R, self._other(*args, **kwargs))

        return replaced

    def _around_generator(self, function: Function) -> Function:
        raise BadRequest(f"{name_of(function)} yields, so it has no result that a fallback could replace: guard the function that uses it")

    _around_async_generator = _around_generator


class Guard(BlockProtection):
    """Combines protections in a fixed order, as a decorator or with `async with guard`. Only those that are given apply.

    `timeout`: seconds for all attempts together. `attempt_timeout`: seconds for each attempt. Both raise TimeoutError, and count as a
    failure for `breaker`. `attempts`: the most calls, or a Retry. `retry_on`: the exceptions to retry, like `on` of `retry`.
    `rate`: "50/s" or a Limiter; calls wait for their turn. `concurrency`: the most calls at once, or a Bulkhead.
    `fallback`: a function that is called with the same arguments when everything else has failed.

    Raises BadRequest for an invalid argument, or if none is given. Threads and event loops may share it."""

    def __init__(
        self,
        name: str,
        *,
        timeout: float | None = None,
        attempts: int | Retry | None = None,
        retry_on: RetryOn | None = None,
        rate: str | Rate | RateLimiter | None = None,
        breaker: CircuitBreaker | None = None,
        concurrency: int | Bulkhead | None = None,
        attempt_timeout: float | None = None,
        fallback: Callable[..., object] | None = None,
        clock: Timing | None = None,
        rng: Random | None = None,
    ) -> None:
        self.name = name
        timing = clock or LoopTiming()
        if isinstance(attempts, int):
            on, pause_max = Exception if retry_on is None else retry_on, min(PAUSE_S_MAX, timeout or PAUSE_S_MAX)
            attempts = Retry(on=on, attempts=attempts, pause_max=pause_max, clock=clock, rng=rng)
        elif retry_on is not None:
            raise BadRequest(f"retry_on needs a number of attempts, got attempts={attempts!r}; a Retry takes on= itself")
        if isinstance(rate, str | Rate | int | float):
            rate = RateLimiter(name, rate=rate, clock=clock)
        if isinstance(concurrency, int):
            concurrency = Bulkhead(name, concurrency=concurrency)
        for named in (breaker, concurrency):
            if named is not None:
                named.name = named.name or name
        parts = (
            Fallback(fallback) if fallback is not None else None,
            TimeLimit(name, timeout, timing) if timeout is not None else None,
            attempts,
            InTurn(rate, timeout) if rate is not None else None,
            breaker,
            concurrency,
            TimeLimit(f"an attempt of {name}", attempt_timeout, timing) if attempt_timeout is not None else None,
        )
        self._parts = [part for part in parts if part is not None]
        """From the outermost to the innermost."""
        self._blocks: Blocks[AsyncExitStack] = Blocks()
        if not self._parts:
            raise BadRequest(f"{name}: nothing is guarded yet; give a timeout, attempts, a rate, a breaker, a concurrency or a fallback")

    def __repr__(self) -> str:
        return f"<Guard {self.name}: {' > '.join(map(repr, self._parts))}>"

    async def __aenter__(self) -> "Guard":
        async with AsyncExitStack() as entered:
            for part in self._parts:
                await entered.enter_async_context(part._block())
            self._blocks.begin(entered.pop_all())
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._blocks.end().__aexit__(kind, error, trace)

    def _layers(self) -> Sequence[Protection]:
        return self._parts
