"""Acquires and releases a lock on behalf of code whose transaction may retain it. See quorate/retained_locks.py."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial

from quorate.enclosing import current_local_work, current_transaction, enclosing_work
from quorate.errors import QuorateError
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest
from quorate.primitives.errors import Busy, LockLost
from quorate.retained_locks import HeldLock, LockKeeper, RetainedLocks

type _Key = tuple[asyncio.AbstractEventLoop, Backend, str, str]


def enclosing_keepers() -> list[LockKeeper]:
    if current_transaction.get() is None and current_local_work.get() is None:
        return []
    return [keeper for work in enclosing_work() if (keeper := work.lock_keeper) is not None]


class BackendLock(HeldLock):
    """A lock that has been acquired from a backend."""

    def __init__(self, backend: Backend, wanted: LockRequest, hold: LockHandle) -> None:
        super().__init__()
        self.backend = backend
        self.wanted = wanted
        self.hold = hold
        self.loop = asyncio.get_running_loop()
        self.key = self.loop, backend, wanted.kind, wanted.name

    def __str__(self) -> str:
        return str(self.wanted)

    @property
    def is_valid(self) -> bool:
        return self.hold.is_valid

    def check_held(self) -> None:
        if not self.hold.is_valid:
            raise LockLost(f"{self.wanted} was lost before the commit, so the work that was done under it cannot be committed")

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

    async def has_waiters(self) -> bool:
        found = await self._on_own_loop(partial(self.backend.contenders, self.wanted.kind, self.wanted.name)) or ()
        return len(found) > self.wanted.permits and not all(each.is_shared for each in found)

    async def _on_own_loop[T](self, call: Callable[[], Coroutine[object, object, T]]) -> T | None:
        """Makes a call on the lock's event loop, unless that has stopped. A thread of an asyncio transaction uses another loop."""

        if self.loop is asyncio.get_running_loop():
            return await call()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), self.loop)) if self.loop.is_running() else None


async def acquire_for(keepers: Sequence[LockKeeper], backend: Backend, wanted: LockRequest) -> BackendLock:
    """Acquires a lock for code that belongs to the keepers, or takes over the one that they retain."""
    if not keepers:
        return BackendLock(backend, wanted, await backend.acquire(wanted))
    key = (asyncio.get_running_loop(), backend, wanted.kind, wanted.name)
    retained = list(dict.fromkeys(locks for keeper in keepers for locks in keeper.available()))
    try:
        while True:
            lock = next(filter(None, (locks.unused(key) for locks in retained)), None)
            if not isinstance(lock, BackendLock):
                for keeper in keepers:
                    keeper.check_new_lock(str(wanted), is_exclusive=wanted.permits == 1)
                if (hold := await _wait_at_backend(keepers, retained, key, wanted)) is not None:
                    return BackendLock(backend, wanted, hold)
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
                f"gave up waiting for {wanted}, because others are waiting for {blocking}, which this transaction holds until its outcome. "
                "This is probably a deadlock; acquire the locks together with Lock.all, and always through the same client"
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
