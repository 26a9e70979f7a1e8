"""Applies the rules of a transaction's block to a function that is committed on its own: a TCC phase or a handler.

Invariant: the function's work is committed only if each of its calls has been awaited, and while each lock that it has released is held.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from random import Random
from typing import Any, Self

from quorate.enclosing import LocalWork, current_local_work, current_transaction
from quorate.retained_locks import LockKeeper, RetainedLocks, stale_snapshot_error
from quorate.tasks import run_to_completion
from quorate.transactions.application.core.locks import locks_of
from quorate.transactions.application.core.unawaited import UnawaitedCalls
from quorate.transactions.model.resources import BranchId

PATIENCE_S = (10.0, 20.0)
"""The range of the time for which a phase endures a possible deadlock. A handler has no deadline that would end it."""


class Phase(LocalWork, LockKeeper):
    """One phase of a branch. Enter it around the local transaction, if there is one, and pass the function's call to `checked`."""

    def __init__(self, branch: BranchId, *, has_local_transaction: bool = True) -> None:
        self._branch = branch
        self._has_local_transaction = has_local_transaction
        self._calls = UnawaitedCalls()
        self._retained = RetainedLocks()

    async def __aenter__(self) -> Self:
        self.transaction = current_transaction.get()
        self.is_running = True
        self._outer = current_local_work.get()
        current_local_work.set(self)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.is_running = False
        if kind is GeneratorExit:  # The event loop was closed without cancelling this task, so nothing can be awaited.
            return
        current_local_work.set(self._outer)
        if self._retained:
            await run_to_completion(self._retained.release())

    async def checked[T](self, call: Awaitable[T]) -> T:
        """Awaits the call of the function, and raises an error if its work must not be committed."""
        result = await call
        await self._calls.check_all_started()
        self._retained.check_held()
        return result

    def expect_await[T](self, operation: str, call: Callable[[], Awaitable[T]]) -> Coroutine[Any, Any, T]:
        return self._calls.expect(operation, call)

    @property
    def lock_keeper(self) -> LockKeeper:
        return self

    def available(self) -> Sequence[RetainedLocks]:
        return (self._retained, *locks_of(self._branch.gid))

    def check_new_lock(self, lock: str, *, is_exclusive: bool) -> None:
        if is_exclusive and self.has_snapshot:
            raise stale_snapshot_error(lock)

    def retaining(self) -> RetainedLocks | None:
        return self._retained if self.is_running and self._has_local_transaction else None

    def patience_s(self) -> float | None:
        return Random(str(self._branch)).uniform(*PATIENCE_S) if self._retained else None
