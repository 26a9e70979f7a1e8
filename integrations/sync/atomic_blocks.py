"""Holds a lock until the end of the Django transaction that has written under it, as with `ATOMIC_REQUESTS`.

If the lock were released at the end of its `with` block, the next holder would read the old rows. This module does not import Django, and
works with any client or backend.

Invariant: an atomic block that has written under a lock commits while the lock is held, or rolls back with LockLost.

Relies on internals of Django: see integrations/django/guard.py.
"""

import asyncio
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial
from random import SystemRandom
from typing import Any

from quorate.errors import QuorateError
from quorate.primitives.coordination.locks import Grant, other_keepers
from quorate.primitives.decorators import AsyncBlockFactory
from quorate.primitives.errors import LockLost
from quorate.retained_locks import HeldLock, LockKeeper, RetainedLocks, stale_snapshot_error
from quorate.sync.bridge.calls import run_release
from quorate.sync.bridge.runtime import Runtime, current_runtime
from quorate.sync.django_internals import is_under_test_case

READ = re.compile(r'SELECT [^;]* FROM ["`][^;]*|(RELEASE |ROLLBACK TO )?SAVEPOINT \S+')
"""The statements that are known not to write. The ORM quotes its tables, whereas handwritten SQL might call a function that writes."""
DEADLOCK_S = 10.0
"""How long a transaction may run no new statement while others wait for a lock that it has retained. A deadlock can involve row locks
or threads, which the backend cannot see, so only a timeout can detect it.
"""
DEADLOCKED = "was given up, because its transaction was blocked while others waited for it, which is probably a deadlock"


def atomic_transactions() -> list[_Transaction]:
    """Returns the transactions of the calling thread's atomic blocks."""
    django: Any = sys.modules.get("django")
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not django.conf.settings.configured:
        return []
    return [
        vars(each).get("_quorate_transaction") or _Transaction(each)
        for each in connections.all(initialized_only=True)
        if each.in_atomic_block and not is_under_test_case(each)
    ]


def note_write(connection: Any) -> None:
    """Records a possible write that bypasses the connection's execute wrappers."""
    if transaction := vars(connection).get("_quorate_transaction"):
        transaction._write_count += 1


async def tie_to[T](ties: Sequence[LockKeeper], operation: Awaitable[T]) -> T:
    """Awaits the acquisition or the release of a lock, which the transactions of the ties can then retain."""
    token = other_keepers.set(ties)
    try:
        return await operation
    finally:
        other_keepers.reset(token)


def ties_for_acquisition() -> list[LockKeeper]:
    return [_Tie(each, each.write_mark) for each in atomic_transactions()]


def ties_for_release(grant: Grant) -> list[LockKeeper]:
    """Returns ties to the atomic blocks that have begun under a lock. What they have written is unknown, so they all retain it."""
    tied = [each.transaction for each in grant._keepers if isinstance(each, _Tie)]
    return [_Tie(each, None) for each in atomic_transactions() if each not in tied]


def tied_to_atomic_blocks[T](lock: AbstractAsyncContextManager[T]) -> AbstractAsyncContextManager[T]:
    """Returns a context manager that ties a lock to the calling thread's atomic blocks."""

    async def hold(entered: AsyncExitStack) -> T:
        return await tie_to(ties, entered.enter_async_context(lock))

    ties = ties_for_acquisition()
    return AsyncBlockFactory("lock", hold) if ties else lock


class _Tie(LockKeeper):
    """Lets a transaction retain a lock if it has written since `write_mark`."""

    def __init__(self, transaction: _Transaction, write_mark: object) -> None:
        self.transaction = transaction
        self._write_mark = write_mark

    def available(self) -> Sequence[RetainedLocks]:
        return (self.transaction.locks,)

    def check_new_lock(self, lock: str, *, is_exclusive: bool) -> None:
        if is_exclusive and self.transaction.is_repeatable_read:
            raise stale_snapshot_error(lock)

    def retaining(self) -> RetainedLocks | None:
        has_written = self.transaction.connection.in_atomic_block and self.transaction.write_mark != self._write_mark
        return self.transaction.locks if has_written else None


class _WatchedLocks(RetainedLocks):
    """The locks that one transaction retains. It gives a lock up if the transaction is blocked while others wait for that lock."""

    def __init__(self, transaction: _Transaction) -> None:
        super().__init__()
        self.transaction = transaction
        self.runtime: Runtime
        self._watches: dict[HeldLock, asyncio.Task[None]] = {}

    def add(self, lock: HeldLock) -> None:
        if lock not in self._watches:
            self.runtime = current_runtime()
            self._watches[lock] = self.runtime.spawn(_break_deadlock(lock))
        super().add(lock)

    def remove(self, lock: HeldLock) -> None:
        super().remove(lock)
        if (watch := self._watches.pop(lock)) is not asyncio.current_task():
            watch.cancel()


async def _break_deadlock(lock: HeldLock) -> None:
    def transactions() -> list[_Transaction]:
        return [each.transaction for each in lock.retained_by if isinstance(each, _WatchedLocks)]

    def progress() -> object:
        if lock.is_in_use or any(each.is_committing for each in transactions()):
            return object()
        return {each: (each.write_mark, each.read_count) for each in transactions()}

    while lock.is_valid:
        before = progress()
        await asyncio.sleep(DEADLOCK_S * SystemRandom().uniform(1, 1.5))  # The jitter lets one party of a deadlock survive.
        with suppress(QuorateError):
            if before == progress() and await lock.has_waiters() and before == progress():
                for transaction in transactions():
                    transaction.failure = f"{lock} {DEADLOCKED}"
                # `_commit` sets its flag and then reads the failure, so at least one of the two threads sees the other's write.
                if not any(each.is_committing for each in transactions()):
                    await lock.give_up()
                    return


class _Transaction:
    """The current transaction of a Django connection. Django has no hook before a commit or after a rollback, so this class wraps the
    connection's public methods.
    """

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.locks = _WatchedLocks(self)
        self.failure = ""
        self.is_committing = False
        self._cursor_count = self.read_count = self._write_count = 0
        connection._quorate_transaction = self
        connection.execute_wrappers.insert(0, self._execute)  # The end of an enclosing `execute_wrapper` block removes the last wrapper.
        for name, wrapper in ("cursor", self._cursor), ("commit", self._commit), ("rollback", self._end), ("close", self._end):
            setattr(connection, name, partial(wrapper, getattr(connection, name)))

    @property
    def is_repeatable_read(self) -> bool:
        """True if the transaction may have a snapshot that lacks later commits. None stands for the default of MariaDB and MySQL."""
        level = getattr(self.connection, "isolation_level", "")
        if self.connection.vendor == "mysql":
            return level in (None, "repeatable read")
        return getattr(level, "name", "") == "REPEATABLE_READ"

    @property
    def write_mark(self) -> object:
        """A value that changes with each possible write. A cursor without a read counts, because COPY bypasses the execute wrappers."""
        return self._write_count, self._cursor_count - self.read_count

    def _cursor(self, make: Callable[[], object]) -> object:
        self._cursor_count += 1
        return make()

    def _execute(self, execute: Callable[..., object], sql: object, *arguments: object) -> object:
        if isinstance(sql, str) and READ.fullmatch(sql):
            self.read_count += 1
        else:
            self._write_count += 1
        return execute(sql, *arguments)

    def _commit(self, commit: Callable[[], object]) -> None:
        if self.locks and not self.connection.in_atomic_block:
            if self.connection.vendor == "postgresql":
                self._check_constraints()
            self.is_committing = True
        lost = (lock for lock in self.locks.all() if not lock.is_valid)
        failure = self.failure or next((f"{each} was lost before the commit" for each in lost), "")
        if failure and not self.connection.in_atomic_block:
            self.connection.rollback()
            raise LockLost(
                f"{failure}; the atomic block that wrote under this lock was rolled back. Keep the client open until that block ends, "
                "and take several locks together with Lock.all, or outside the block"
            )
        self._end(commit)

    def _check_constraints(self) -> None:
        """Checks the deferred foreign keys, which can wait for row locks. A deadlock inside COMMIT could no longer be rolled back."""
        try:
            with self.connection.wrap_database_errors, self.connection.connection.cursor() as cursor:
                cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")
        except BaseException:
            self.connection.rollback()
            raise

    def _end(self, end: Callable[[], object]) -> None:
        try:
            end()
        finally:
            if (self.locks or self.failure) and (not self.connection.in_atomic_block or self.connection.closed_in_transaction):
                locks, self.locks = self.locks, _WatchedLocks(self)
                run_release(locks.runtime, partial(self._release, locks))

    async def _release(self, locks: RetainedLocks) -> None:
        self.failure, self.is_committing = "", False
        await locks.release()
