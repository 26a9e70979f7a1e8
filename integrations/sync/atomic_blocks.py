"""Holds a lock until the end of the Django transaction that has written under it, as with `ATOMIC_REQUESTS`.

If the lock were released at the end of its `with` block, the next holder would read the old rows. This module does not import Django, and
works with any client or backend.

Invariant: an atomic block that has written under a lock commits while the lock is held, or rolls back with LockLost.

Relies on internals of Django: see integrations/django/guard.py.
"""

import asyncio
import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial
from random import SystemRandom
from typing import Any

from quorate.errors import QuorateError
from quorate.logs import warn_once
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest
from quorate.primitives.coordination.locks import Grant, acquiring
from quorate.primitives.decorators import AsyncBlockFactory
from quorate.primitives.errors import LockLost
from quorate.sync.bridge.calls import run_release
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.django_internals import is_under_test_case

READ = re.compile(r'SELECT [^;]* FROM ["`][^;]*|(RELEASE |ROLLBACK TO )?SAVEPOINT \S+')
"""The statements that are known not to write. The ORM quotes its tables, whereas handwritten SQL might call a function that writes."""
DEADLOCK_S = 10.0
"""How long a transaction may run no new statement while others wait for a lock that it has retained. A deadlock can involve row locks
or threads, which the backend cannot see, so only a timeout can detect it.
"""
DEADLOCKED = "was given up, because its transaction was blocked while others waited for it, which is probably a deadlock"


def atomic_transactions() -> list["_Transaction"]:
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


async def acquire_for[T](transactions: list["_Transaction"], acquisition: Awaitable[T]) -> T:
    """Awaits an acquisition, and ties its locks to the transactions."""
    if not transactions:
        return await acquisition
    token = acquiring.set(partial(_acquire, transactions))
    try:
        return await acquisition
    finally:
        acquiring.reset(token)


def tied_to_atomic_blocks[T](lock: AbstractAsyncContextManager[T]) -> AbstractAsyncContextManager[T]:
    """Returns a context manager that ties a lock to the calling thread's atomic blocks."""

    async def hold(entered: AsyncExitStack) -> T:
        return await acquire_for(transactions, entered.enter_async_context(lock))

    transactions = atomic_transactions()
    return AsyncBlockFactory("lock", hold) if transactions else lock


async def _acquire(transactions: list["_Transaction"], backend: Backend, wanted: LockRequest) -> Grant:
    """Acquires a lock, or takes over the one that the thread has retained, for which it would otherwise wait forever."""
    key = (backend, wanted.kind, wanted.name)
    for earlier in (lock for each in transactions for lock in each.locks.get(key, ())):
        if not earlier.is_in_use and earlier.hold.is_valid and earlier.transactions:
            if wanted.is_shared or not earlier.wanted.is_shared:
                return _Grant(wanted, earlier, transactions)
            earlier.transactions.clear()  # A read lock cannot be upgraded.
            await earlier.release_if_unused()
    return _Grant(wanted, _Lock(backend, wanted, await backend.acquire(wanted)), transactions)


class _Lock:
    """An acquired lock, which is released when neither a grant nor a transaction needs it."""

    def __init__(self, backend: Backend, wanted: LockRequest, hold: LockHandle) -> None:
        self.backend, self.wanted, self.hold = backend, wanted, hold
        self.runtime = current_runtime()
        self.is_in_use = True
        self.transactions: set[_Transaction] = set()
        self._watching: asyncio.Task[None] | None = None

    async def release_if_unused(self) -> None:
        if self.is_in_use:
            return
        if self.transactions:
            self._watching = self._watching or self.runtime.spawn(self._break_deadlock())
            return
        if self._watching is not None:
            self._watching.cancel()
        await self.hold.release()

    async def _break_deadlock(self) -> None:
        while self.hold.is_valid:
            before = self._progress()
            await asyncio.sleep(DEADLOCK_S * SystemRandom().uniform(1, 1.5))  # The jitter lets one party of a deadlock survive.
            with suppress(QuorateError):
                if before == self._progress() and await self._has_waiters() and before == self._progress():
                    for transaction in self.transactions:
                        transaction.failure = f"{self.wanted} {DEADLOCKED}"
                    # `_commit` sets its flag and then reads the failure, so at least one of the two threads sees the other's write.
                    if any(each.is_committing for each in self.transactions):
                        continue
                    self.transactions.clear()
                    await self.hold.release()
                    return

    def _progress(self) -> object:
        if self.is_in_use or any(each.is_committing for each in self.transactions):
            return object()
        return {each: (each.write_mark, each.read_count) for each in self.transactions}

    async def _has_waiters(self) -> bool:
        found = await self.backend.contenders(self.wanted.kind, self.wanted.name)
        return len(found) > self.wanted.permits and not all(each.is_shared for each in found)


class _Grant(Grant):
    def __init__(self, wanted: LockRequest, lock: _Lock, transactions: list["_Transaction"]) -> None:
        super().__init__(wanted, lock.hold)
        lock.is_in_use = True
        self._lock = lock
        self._marks = {each: each.write_mark for each in transactions}

    async def _release_hold(self) -> None:
        lock = self._lock
        while self._marks:  # Only the first release has an effect, because another grant may have taken over the lock since then.
            lock.is_in_use = False
            transaction, mark = self._marks.popitem()
            if transaction.connection.in_atomic_block and transaction.write_mark != mark:
                lock.transactions.add(transaction)
                transaction.locks.setdefault((lock.backend, lock.wanted.kind, lock.wanted.name), set()).add(lock)
        await lock.release_if_unused()


class _Transaction:
    """The current transaction of a Django connection. Django has no hook before a commit or after a rollback, so this class wraps the
    connection's public methods.
    """

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.locks: dict[object, set[_Lock]] = {}
        self.failure = ""
        self.is_committing = False
        self._cursor_count = self.read_count = self._write_count = 0
        connection._quorate_transaction = self
        connection.execute_wrappers.insert(0, self._execute)  # The end of an enclosing `execute_wrapper` block removes the last wrapper.
        for name, wrapper in ("cursor", self._cursor), ("commit", self._commit), ("rollback", self._end), ("close", self._end):
            setattr(connection, name, partial(wrapper, getattr(connection, name)))
        if connection.vendor == "mysql" and connection.isolation_level in (None, "repeatable read"):
            warn_once(
                f"a lock was acquired inside an atomic block of database {connection.alias!r}, which under REPEATABLE READ can still "
                'read rows from before the lock; acquire the lock outside the block, or set "isolation_level" to "read committed"'
            )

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
        lost = (lock for locks in self.locks.values() for lock in locks if self in lock.transactions and not lock.hold.is_valid)
        failure = self.failure or next((f"{each.wanted} was lost before the commit" for each in lost), "")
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
            if self.locks and (not self.connection.in_atomic_block or self.connection.closed_in_transaction):
                locks, self.locks, self.failure = set().union(*self.locks.values()), {}, ""
                run_release(next(iter(locks)).runtime, partial(self._release, locks))

    async def _release(self, locks: set[_Lock]) -> None:
        self.failure, self.is_committing = "", False
        for lock in locks:
            lock.transactions.discard(self)
        await asyncio.gather(*(lock.release_if_unused() for lock in locks))
