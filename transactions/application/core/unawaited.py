"""Notices calls that lack their `await`. Python only warns about them, so the remaining work would commit without them.

Invariant: work is committed only if each of its calls has started, or belongs to a scope that has failed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from itertools import takewhile
from typing import Any, NamedTuple
from weakref import ref

from quorate.errors import BadRequest
from quorate.transactions.application.core.scopes import Scope, enclosing_scopes

type _Key = ref[Coroutine[Any, Any, Any]]


class _Unstarted(NamedTuple):
    operation: str
    scopes: tuple[Scope, ...]


class UnawaitedCalls:
    """The calls of one transaction, or of one action's function or handler, whose coroutines have not started."""

    def __init__(self) -> None:
        self._unstarted: dict[_Key, _Unstarted] = {}
        self._dropped: list[_Key] = []
        """The coroutines that nothing refers to any more, so that they can never start."""
        self._overtaken: list[_Key] = []
        """The calls that were made before the one that has started last, and had not started then."""
        self.unused_children: set[object] = set()
        """The `SagaCall`s that have not been passed to `saga.call` or `saga.gather`."""

    def expect[T](self, operation: str, call: Callable[[], Awaitable[T]]) -> Coroutine[Any, Any, T]:
        async def start() -> T:
            self._overtaken = list(takewhile(key.__ne__, self._unstarted))
            del self._unstarted[key]
            return await call()

        start.__qualname__ = operation  # Python's own warning gives this name and the line of the call.
        coroutine = start()
        key = ref(coroutine, self._dropped.append)
        self._unstarted[key] = _Unstarted(operation, enclosing_scopes.get())
        return coroutine

    def check_none_dropped(self) -> None:
        """Raises BadRequest if a call can never start. The other calls might still be awaited later."""
        if self._dropped:
            self._check(self._dropped)
            self._dropped.clear()

    def check_in_order(self) -> None:
        """Raises BadRequest if a call can never start, or if a later call has started before it."""
        self._check((*self._dropped, *self._overtaken))

    async def check_all_started(self) -> None:
        """Raises BadRequest if a call has not started."""
        if self._unstarted:
            earlier = list(self._unstarted)
            await asyncio.sleep(0)  # A task that has just been created for a call starts now.
            self._check(earlier)
        if self.unused_children:
            raise BadRequest(f"{min(map(repr, self.unused_children))} was made but never ran; pass it to `saga.call` or `saga.gather`")

    def _check(self, keys: Iterable[_Key]) -> None:
        for call in map(self._unstarted.get, keys):
            if call is not None and not any(scope.has_failed for scope in call.scopes):
                raise BadRequest(f"{call.operation} was called but never ran, so the work is incomplete; add the missing `await`")
