"""Holds a lock beyond the end of its block, until the work that was done under it has been committed or undone.

Otherwise, the next holder would read the old rows, and one of the two updates would be lost. This is strict two-phase locking.

Invariant: a lock is released when neither a grant nor a `RetainedLocks` needs it. Work that retains a lock can acquire it again.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from contextvars import ContextVar

from quorate.errors import BadRequest
from quorate.forks import after_fork
from quorate.tasks import gather_all


class HeldLock(ABC):
    """An acquired lock, which one grant at a time uses."""

    key: Hashable
    """What identifies the lock in this process."""

    def __init__(self) -> None:
        self.is_in_use = True
        self.retained_by: list[RetainedLocks] = []

    @property
    @abstractmethod
    def is_valid(self) -> bool: ...

    @abstractmethod
    def check_held(self) -> None:
        """Raises LockLost if another process may have acquired the lock."""

    @abstractmethod
    async def release_if_unused(self) -> None: ...

    @abstractmethod
    async def has_waiters(self) -> bool: ...

    async def give_up(self) -> None:
        """Releases an unused lock although it is retained."""
        for locks in list(self.retained_by):
            locks.remove(self)
        await self.release_if_unused()


class RetainedLocks:
    """The locks that one piece of work holds until it ends."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, list[HeldLock]] = {}
        self._is_released = False
        self.waits: dict[Hashable, dict[asyncio.Timeout, None]] = {}
        """The work's own waits at a backend. They would never end if the work itself came to retain the lock."""

    def __bool__(self) -> bool:
        return any(self._locks.values())

    def all(self) -> list[HeldLock]:
        return [lock for locks in list(self._locks.values()) for lock in locks]

    def add(self, lock: HeldLock) -> None:
        if not self._is_released and self not in lock.retained_by:
            lock.retained_by.append(self)
            self._locks.setdefault(lock.key, []).append(lock)

    def remove(self, lock: HeldLock) -> None:
        lock.retained_by.remove(self)
        self._locks[lock.key].remove(lock)

    def unused(self, key: Hashable) -> HeldLock | None:
        return next((lock for lock in self._locks.get(key, ()) if not lock.is_in_use and lock.is_valid), None)

    def wake_next(self, key: Hashable) -> None:
        """Interrupts one wait if it can take over a lock instead."""
        if self.unused(key) is not None and (wait := next((each for each in self.waits.get(key, ()) if not each.expired()), None)):
            wait.reschedule(0)

    def check_held(self) -> None:
        """Raises LockLost if another process may have acquired one of the locks."""
        for lock in self.all():
            lock.check_held()

    async def release(self) -> None:
        self._is_released = True
        locks = self.all()
        for lock in locks:
            self.remove(lock)
        await gather_all([lock.release_if_unused() for lock in locks])


class LockKeeper:
    """Work that can need a lock for longer than the lock's block lasts. By default, it needs none."""

    def available(self) -> Sequence[RetainedLocks]:
        """Returns the locks that the work takes over instead of waiting for them."""
        return ()

    def check_new_lock(self, lock: str, *, is_exclusive: bool) -> None:
        """Raises BadRequest if a lock that is acquired now could not protect the work."""

    def retaining(self) -> RetainedLocks | None:
        """Returns where a lock that the calling code releases now is retained, or None if the work does not need it."""
        return None

    def patience_s(self) -> float | None:
        """Returns how long the work waits for a lock while others wait for one that it retains. None means no limit."""
        return None


def stale_snapshot_error(lock: str) -> BadRequest:
    return BadRequest(
        f"{lock} cannot protect a database transaction that has begun under REPEATABLE READ, because that transaction might not "
        "see the changes of the previous holder; acquire the lock before the transaction, or set the isolation level to READ COMMITTED"
    )


class LockUse:
    """One grant's use of a lock. The uses that enclose a piece of code form a chain, from the innermost to the outermost."""

    is_block = False
    """False for a grant from `acquire`, which a program may abandon after its loss."""

    def __init__(self, lock: HeldLock) -> None:
        self.lock: HeldLock | None = lock
        self.outer = _first_open(innermost_use.get())

    def end(self) -> None:
        self.lock = None
        self.outer = _first_open(self.outer)  # Overlapping grants would otherwise keep all earlier uses alive.


innermost_use: ContextVar[LockUse | None] = ContextVar("quorate_lock_use", default=None)
after_fork(lambda: innermost_use.set(None))


def _first_open(use: LockUse | None) -> LockUse | None:
    while use is not None and use.lock is None:
        use = use.outer
    return use


def enclosing_locks() -> list[HeldLock]:
    """Returns the locks that the calling code holds, or under which its task was created and that are still held."""
    locks, use = [], innermost_use.get()
    while use is not None:
        if use.lock is not None and (use.is_block or use.lock.is_valid):
            locks.append(use.lock)
        use = use.outer
    return locks
