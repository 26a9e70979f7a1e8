"""Holds a lock beyond the end of its block, until the work that was done under it has been committed or undone.

Otherwise, the next holder would read the old rows, and one of the two updates would be lost. This is strict two-phase locking.

Invariant: a lock is released when neither a grant nor a `RetainedLocks` needs it. Work that retains a lock can acquire it again.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial

from quorate.enclosing import enclosing_work
from quorate.errors import BadRequest, QuorateError
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest
from quorate.primitives.errors import Busy, LockLost
from quorate.tasks import gather_all

type _Key = tuple[asyncio.AbstractEventLoop, Backend, str, str]


class LockKeeper:
    """Work that can need a lock for longer than the lock's block lasts. By default, it needs none."""

    def available(self) -> Sequence[RetainedLocks]:
        """Returns the locks that the work takes over instead of waiting for them."""
        return ()

    def check_new_lock(self, wanted: LockRequest) -> None:
        """Raises BadRequest if a lock that is acquired now could not protect the work."""

    def retaining(self) -> RetainedLocks | None:
        """Returns where a lock that the calling code releases now is retained, or None if the work does not need it."""
        return None

    def patience_s(self) -> float | None:
        """Returns how long the work waits for a lock while others wait for one that it retains. None means no limit."""
        return None


def enclosing_keepers() -> list[LockKeeper]:
    return [keeper for work in enclosing_work() if isinstance(keeper := work.lock_keeper, LockKeeper)]


def stale_snapshot_error(wanted: LockRequest) -> BadRequest:
    return BadRequest(
        f"{wanted} cannot protect a database transaction that has begun under REPEATABLE READ, because that transaction might not "
        "see the changes of the previous holder; acquire the lock before the transaction, or set the isolation level to READ COMMITTED"
    )


class HeldLock:
    """An acquired lock, which one grant at a time uses."""

    def __init__(self, backend: Backend, wanted: LockRequest, hold: LockHandle) -> None:
        self.backend = backend
        self.wanted = wanted
        self.hold = hold
        self.loop = asyncio.get_running_loop()
        self.is_in_use = True
        self.retained_by: list[RetainedLocks] = []

    @property
    def key(self) -> _Key:
        return self.loop, self.backend, self.wanted.kind, self.wanted.name

    def put_down(self, keepers: Sequence[LockKeeper]) -> None:
        """Ends the grant's use of the lock, and lets the keepers retain it. Call `release_if_unused` afterwards."""
        for keeper in keepers:
            if (locks := keeper.retaining()) is not None:
                locks.add(self)
        self.is_in_use = False
        for locks in self.retained_by:
            locks.wake_next(self.key)

    async def release_if_unused(self) -> None:
        if not self.is_in_use and not self.retained_by:
            await self._on_own_loop(self.hold.release)

    async def give_up(self) -> None:
        """Releases an unused lock although it is retained."""
        for locks in list(self.retained_by):
            locks.remove(self)
        await self.release_if_unused()

    async def has_waiters(self) -> bool:
        found = await self._on_own_loop(partial(self.backend.contenders, self.wanted.kind, self.wanted.name)) or ()
        return len(found) > self.wanted.permits and not all(each.is_shared for each in found)

    async def _on_own_loop[T](self, call: Callable[[], Coroutine[object, object, T]]) -> T | None:
        """Makes a call on the lock's event loop, unless that has stopped. A thread of an asyncio transaction uses another loop."""

        if self.loop is asyncio.get_running_loop():
            return await call()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), self.loop)) if self.loop.is_running() else None


class RetainedLocks:
    """The locks that one piece of work holds until it ends."""

    def __init__(self) -> None:
        self._locks: dict[_Key, list[HeldLock]] = {}
        self._is_released = False
        self.waits: dict[_Key, dict[asyncio.Timeout, None]] = {}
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

    def unused(self, key: _Key) -> HeldLock | None:
        return next((lock for lock in self._locks.get(key, ()) if not lock.is_in_use and lock.hold.is_valid), None)

    def wake_next(self, key: _Key) -> None:
        """Interrupts one wait if it can take over a lock instead."""
        if self.unused(key) is not None and (wait := next((each for each in self.waits.get(key, ()) if not each.expired()), None)):
            wait.reschedule(0)

    def check_held(self) -> None:
        """Raises LockLost if another process may have acquired one of the locks."""
        for lock in self.all():
            if not lock.hold.is_valid:
                raise LockLost(f"{lock.wanted} was lost before the commit, so the work that was done under it cannot be committed")

    async def release(self) -> None:
        self._is_released = True
        locks = self.all()
        for lock in locks:
            self.remove(lock)
        await gather_all([lock.release_if_unused() for lock in locks])


async def acquire_for(keepers: Sequence[LockKeeper], backend: Backend, wanted: LockRequest) -> HeldLock:
    """Acquires a lock for code that belongs to the keepers, or takes over the one that they retain."""
    if not keepers:
        return HeldLock(backend, wanted, await backend.acquire(wanted))
    key = (asyncio.get_running_loop(), backend, wanted.kind, wanted.name)
    retained = list(dict.fromkeys(locks for keeper in keepers for locks in keeper.available()))
    try:
        while True:
            if (lock := next(filter(None, (locks.unused(key) for locks in retained)), None)) is None:
                for keeper in keepers:
                    keeper.check_new_lock(wanted)
                if (hold := await _wait_at_backend(keepers, retained, key, wanted)) is not None:
                    return HeldLock(backend, wanted, hold)
            elif wanted.is_shared or not lock.wanted.is_shared:
                lock.is_in_use = True
                return lock
            else:  # A read lock cannot be upgraded.
                await lock.give_up()
    finally:
        for locks in retained:
            locks.wake_next(key)  # This wait may have been interrupted for a lock that it has not taken.


async def _wait_at_backend(
    keepers: Sequence[LockKeeper], retained: Sequence[RetainedLocks], key: _Key, wanted: LockRequest
) -> LockHandle | None:
    """Acquires the lock from its backend. Returns None if the wait was interrupted because a keeper now retains the lock."""
    wait = asyncio.timeout(None)
    limit_s = min(filter(None, (keeper.patience_s() for keeper in keepers)), default=None) if any(retained) else None
    watch = None if limit_s is None else asyncio.create_task(_detect_deadlock(retained, limit_s, wait))
    try:
        async with wait:
            for locks in retained:
                locks.waits.setdefault(key, {})[wait] = None
            return await key[1].acquire(wanted)
    except TimeoutError:
        if not wait.expired():
            raise
        if watch is not None and watch.done() and (blocking := watch.result()) is not None:
            raise Busy(
                f"gave up waiting for {wanted}, because others are waiting for {blocking.wanted}, which this transaction holds until its "
                "outcome. This is probably a deadlock; acquire the locks together with Lock.all, or always in the same order"
            ) from None
        return None
    finally:
        for locks in retained:
            del locks.waits[key][wait]
        if watch is not None:
            watch.cancel()


async def _detect_deadlock(retained: Sequence[RetainedLocks], limit_s: float, wait: asyncio.Timeout) -> HeldLock | None:
    """Interrupts a long wait if others wait for a retained lock, and returns that lock. A backend cannot see who waits for whom."""
    await asyncio.sleep(limit_s)
    with suppress(QuorateError):
        for lock in [lock for locks in retained for lock in locks.all()]:
            if await lock.has_waiters() and not wait.expired():
                wait.reschedule(0)
                return lock
    return None
