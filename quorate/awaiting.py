"""Makes a missing `await` in a condition an error.

A coroutine object is always true, so `if limiter.take(key):` would admit every request.
"""

import inspect
from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from typing import Any

from quorate.enclosing import must_be_awaited


class PendingDecision[R](Coroutine[Any, Any, R]):
    """A coroutine that has no truth value."""

    def __init__(self, coroutine: Coroutine[Any, Any, R], name: str) -> None:
        self._coroutine = coroutine
        self._name = name

    def __bool__(self) -> bool:
        self.close()
        raise TypeError(f"the result of {self._name}() must be awaited before it is tested; add `await`, or use `quorate.sync`")

    def __await__(self) -> Generator[Any, None, R]:
        return self._coroutine.__await__()

    def send(self, value: object) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


def decision[**P, R](function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    """Decorates a coroutine function whose result tells the caller whether it may proceed."""

    tracked = must_be_awaited(function)

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> PendingDecision[R]:
        return PendingDecision(tracked(*args, **kwargs), function.__name__)

    inspect.markcoroutinefunction(call)
    return call
