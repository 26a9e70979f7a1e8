"""Lets every operation of Quorate find the transaction that it is called in, without importing the transactions package.

Invariant: inside a transaction, an operation takes part in it, is independent of it by its nature, or is refused before it has an effect.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from functools import partial, wraps
from inspect import markcoroutinefunction
from typing import Any, cast

from quorate.retained_locks import LockKeeper


class EnclosingWork(ABC):
    """Code whose changes are committed together, after it has ended."""

    @abstractmethod
    def expect_await[T](self, operation: str, call: Callable[[], Awaitable[T]]) -> Coroutine[Any, Any, T]:
        """Returns a coroutine that makes the call. The work cannot be committed unless that coroutine has started."""

    @property
    @abstractmethod
    def lock_keeper(self) -> LockKeeper | None:
        """The keeper of the locks that the work's code releases, or None if the work has ended."""


class EnclosingTransaction(EnclosingWork):
    """A global transaction, or the run of a durable saga."""

    @abstractmethod
    async def admit_write(self, operation: str, remedy: str) -> None:
        """Raises an error unless the calling code may make a change that a rollback would not undo."""


class LocalWork(EnclosingWork):
    """One call of an action's function or handler, which is committed on its own. It ends before its transaction does."""

    transaction: EnclosingTransaction | None
    """The transaction in which the call is made. Code that detaches from it or begins another one is not part of the call."""
    is_running: bool
    has_snapshot = False
    """True once the call's database transaction no longer sees the commits of others."""


current_transaction: ContextVar[EnclosingTransaction | None] = ContextVar("quorate_transaction", default=None)
"""The transaction or durable run in whose block the calling code runs or its task was created, even if that block has ended."""
current_local_work: ContextVar[LocalWork | None] = ContextVar("quorate_local_work", default=None)


def enclosing_work() -> tuple[EnclosingWork, ...]:
    """Returns the work that the calling code belongs to, innermost first."""
    transaction = current_transaction.get()
    local = current_local_work.get()
    outer = () if transaction is None else (transaction,)
    return (local, *outer) if local is not None and local.is_running and local.transaction is transaction else outer


async def admit_write(operation: str, remedy: str = "") -> None:
    """Refuses a write that takes effect at once if it would survive a rollback. `remedy` names a replacement that takes part instead."""
    if (transaction := current_transaction.get()) is not None:
        await transaction.admit_write(operation, remedy)


def expect_await[T](operation: str, call: Callable[[], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
    """Returns a coroutine that makes the call. If it is never awaited, the enclosing work fails."""
    return work[0].expect_await(operation, call) if (work := enclosing_work()) else call()


def must_be_awaited[F: Callable[..., Coroutine[Any, Any, Any]]](method: F) -> F:
    """Decorates an `async def` method, so that a call without `await` fails the enclosing work instead of being skipped."""

    @markcoroutinefunction
    @wraps(method)
    def call(*args: object, **kwargs: object) -> Coroutine[Any, Any, Any]:
        if current_transaction.get() is None and current_local_work.get() is None:  # Every write of a client passes here.
            return method(*args, **kwargs)
        return expect_await(method.__qualname__, partial(method, *args, **kwargs))

    return cast(F, call)
