"""Repeating what has failed, within a budget.

The rules:
- A cancellation is never repeated, nor what says that it may have happened (`definite` is False), unless the call is idempotent.
- The exception is raised as it was, with a note that says which attempt it was.
- Retries are at most a fifth of the calls, so that they do not keep down a service that is overloaded.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial
from random import Random
from typing import ParamSpec, TypeVar, cast, overload

from quorate.backoff import Backoff
from quorate.clock import LoopTiming, ManualClock, Timing, sleep, sleep_blocking
from quorate.errors import BadRequest, Refused
from quorate.primitives.decorators import Kind, Protection, kind_of
from quorate.primitives.threads import STATE_LOCK

P = ParamSpec("P")
R = TypeVar("R")
RetryOn = type[Exception] | tuple[type[Exception], ...] | Callable[[Exception], bool]
"""Selects the exceptions to retry: a class, a tuple of classes, or a predicate."""

PAUSE_S_MAX = 5.0
"""Who waits for longer should not do so in a call."""


class RetryBudget:
    """One retry for every `1 / share` calls, and `free` ones that can be saved up: over any time, no more than both together."""

    def __init__(self, *, share: float = 0.2, free: int = 10) -> None:
        self._share = share
        self._most = max(1, free)
        self._left = float(free)

    def __repr__(self) -> str:
        return f"<RetryBudget {int(self._left)} retries left>"

    def count_call(self) -> None:
        """Adds the share of one call to the budget."""
        if self._left < self._most:
            with STATE_LOCK:
                self._left = min(self._most, self._left + self._share)

    def spend(self) -> bool:
        """Takes one retry from the budget, and returns whether there was one."""
        with STATE_LOCK:
            if self._left < 1:
                return False
            self._left -= 1
            return True


def is_definite(error: Exception) -> bool:
    """Errors of other libraries do not say: they are taken for such."""
    return bool(getattr(error, "definite", True))


def predicate_of(on: RetryOn) -> Callable[[Exception], bool]:
    if not isinstance(on, type | tuple) and callable(on) and kind_of(on) is Kind.PLAIN:
        return on
    classes = on if isinstance(on, tuple) else (on,)
    if not classes or not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
        raise BadRequest(f"on must be a subclass of Exception, a tuple of them, or a plain function that returns a bool, got {on!r}")
    return partial(_is_one_of, cast("tuple[type, ...]", classes))  # unlike a lambda, this can be pickled


def _is_one_of(classes: tuple[type, ...], error: Exception) -> bool:
    return isinstance(error, classes)


class Retry(Protection):
    """The decorator that `retry` returns. Threads and event loops may share it."""

    def __init__(
        self,
        *,
        on: RetryOn = Exception,
        attempts: int = 3,
        pause: float = 0.05,
        pause_max: float = PAUSE_S_MAX,
        idempotent: bool = False,
        budget: RetryBudget | None = None,
        is_definite: Callable[[Exception], bool] = is_definite,
        clock: Timing | None = None,
        rng: Random | None = None,
    ) -> None:
        """Takes the arguments of `retry`, and two more. `pause_max`: the longest backoff in seconds. `is_definite`: returns whether an
        exception means that the call had no effect."""
        if attempts < 1 or pause < 0:
            raise BadRequest(f"there is at least one attempt, and no pause below 0 seconds, not {attempts} and {pause}")
        self._is_selected = predicate_of(on)
        self._attempts = attempts
        self._backoff = Backoff(pause, pause_max, jitter=1)
        self._is_idempotent = idempotent
        self._budget = budget or RetryBudget()
        self._is_definite = is_definite
        self._timing: Timing = clock or LoopTiming()
        self._rng = rng or Random()

    def __repr__(self) -> str:
        return f"<Retry {self._attempts} attempts>"

    def _block(self) -> AbstractAsyncContextManager[object]:
        raise BadRequest("a block cannot be repeated: put it into a function")

    def _around_async(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        async def repeated(*args: P.args, **kwargs: P.kwargs) -> R:
            self._budget.count_call()
            attempt = 1
            while True:
                try:
                    return await function(*args, **kwargs)
                except Exception as error:
                    pause_ms = self._pause_ms(error, attempt)
                    if pause_ms is None:
                        raise
                await sleep(self._timing, pause_ms)
                attempt += 1

        return repeated

    def _around_sync(self, function: Callable[P, R]) -> Callable[P, R]:
        def repeated(*args: P.args, **kwargs: P.kwargs) -> R:
            self._budget.count_call()
            attempt = 1
            while True:
                try:
                    return function(*args, **kwargs)
                except Exception as error:
                    pause_ms = self._pause_ms(error, attempt)
                    if pause_ms is None:
                        raise
                if isinstance(self._timing, ManualClock):
                    self._timing.advance(pause_ms / 1000)
                else:
                    sleep_blocking(pause_ms / 1000)
                attempt += 1

        return repeated

    def _pause_ms(self, error: Exception, attempt: int) -> int | None:
        """The backoff before the next attempt, or None if there is none. A selected error then gets a note that says why."""
        if not self._is_selected(error):
            return None
        pause_s = self._backoff.jittered(self._backoff.delay(attempt - 1), self._rng)
        if isinstance(error, Refused):
            pause_s = max(pause_s, error.retry_after or 0)
        why = ""
        if attempt < self._attempts:
            if not self._is_idempotent and not self._is_definite(error):
                why = ": it may have happened"
            elif pause_s > self._backoff.longest:
                why = ": it would have to wait for too long"
            elif self._budget.spend():
                return round(pause_s * 1000)
            else:
                why = ": too many calls are repeated already"
        error.add_note(f"attempt {attempt} of {self._attempts}{why}")
        return None


@overload
def retry(function: Callable[P, R], /) -> Callable[P, R]: ...


@overload
def retry(
    *,
    on: RetryOn = Exception,
    attempts: int = 3,
    pause: float = 0.05,
    idempotent: bool = False,
    budget: RetryBudget | None = None,
    clock: Timing | None = None,
    rng: Random | None = None,
) -> Retry: ...


def retry(
    function: Callable[P, R] | None = None,
    /,
    *,
    on: RetryOn = Exception,
    attempts: int = 3,
    pause: float = 0.05,
    idempotent: bool = False,
    budget: RetryBudget | None = None,
    clock: Timing | None = None,
    rng: Random | None = None,
) -> Callable[P, R] | Retry:
    """`@retry` or `@retry(attempts=5)` calls the function again when it raises an exception, and finally raises the last exception.

    `on`: the exceptions to retry, as a class, a tuple of classes, or a function that takes the exception and returns a bool.
    `attempts`: the most calls, including the first. `pause`: the longest backoff in seconds before the second attempt; it doubles for
    each further attempt. `budget`: a RetryBudget that several functions share.
    `idempotent`: also retry an error whose `definite` is False. Errors of other libraries do not say whether the call took effect, so
    retry only functions that may do their work twice.

    A generator is retried until it yields its first item, and a context manager until it is entered. Raises BadRequest for an invalid
    argument."""
    made = Retry(on=on, attempts=attempts, pause=pause, idempotent=idempotent, budget=budget, clock=clock, rng=rng)
    return made if function is None else made(function)
