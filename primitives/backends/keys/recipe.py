"""The lock algorithm, which follows ZooKeeper's lock recipe.

A contender writes a key that is attached to a lease, waits for the keys ahead of it, holds the lock, and finally deletes its key.

The revision that created a key is both the key's position in the queue and its fencing token. The contender with the oldest key holds the
lock. For a semaphore, the oldest `permits` contenders are the holders. One deletion therefore both releases the lock and admits the next
waiter. The keys of a dead process are deleted when its lease expires.

A waiter avoids reads and watches where it can:

- A contender with `timeout=0` reads first, and writes no key if the lock is held.
- The reply to a contender's write contains the first few keys of the queue, which may show that the lock is free.
- The leader notifies a waiter when the waiter acquires the lock. If the leader refuses to do so, the waiter watches the queue.
- If the holder of an exclusive lock had to wait, it announces its release to the leader. The next waiter then acquires the lock before the
  release is committed. This is safe because that waiter's key is committed and the previous holder never resumes. At worst, the released
  key delays other waiters until it is deleted.
"""

from contextlib import suppress

from quorate.clock import to_ms, unix_ms
from quorate.cluster.kv_api.results import KeyValue, RangeResult
from quorate.errors import QuorateError
from quorate.primitives.backends.interface import DELETED, LockHandle, QueueState
from quorate.primitives.backends.keys.entry import QueueEntry
from quorate.primitives.backends.keys.handle import KeyHandle
from quorate.primitives.backends.keys.wait_queue import blocking_keys, describe, first_of, in_order, read_since, split_at, wait_for_one_of
from quorate.primitives.backends.waiter import LONG_WAIT_MS, Waiter, check_permits, contender_of


class KeyWaiter(Waiter):
    def __init__(self, entry: QueueEntry, process: str, settled_ms: int) -> None:
        super().__init__(entry.wanted, entry.store.timing, process)
        self.entry, self._warning_timing = entry, entry.timers
        self._settled_ms = settled_ms
        self._has_waited = False
        self._older: list[KeyValue] = []
        """The contenders that were ahead of this waiter when it last read the whole queue. It is empty if that is unknown or outdated."""

    async def _join_and_wait(self) -> LockHandle:
        try:
            token = await self._acquire()
        finally:
            if self.entry.has_session:
                self.entry.session.turns.forget(self.entry.key)
        if self._has_waited:
            self.entered_ms = unix_ms()
        return KeyHandle(self, self.entry, token, self._settled_ms)

    async def _acquire(self) -> int:
        """Joins the wait queue, waits until the lock is acquired, and returns the fencing token."""
        if self.wanted.timeout == 0:
            state = await self._describe()
            if state.exclusive_count if self.wanted.is_shared else state.contender_count >= self.wanted.permits:
                raise self.failure_error()
        before = await self.entry.put_on_lease(self)
        if self.wanted.kind == "semaphore" and before.items and before.items[0].value:
            check_permits(self.wanted, contender_of(before.items[0].value, 0))
        is_free = before.total < self.wanted.permits and not self.entry.is_repeated
        return before.revision if is_free else await self._wait_for_turn(before)

    async def _wait_for_turn(self, before: RangeResult) -> int:
        if before.more or self.entry.is_repeated:
            self.record_queue(None, before.total)
        else:
            self._older = in_order(before)
            if not blocking_keys(self._older, self.wanted):
                return before.revision
        if self.wanted.timeout == 0:
            if token := (await self._describe()).token:
                return token
            raise self.failure_error()
        self._has_waited = True
        result = await self._notification(before.revision)
        if result == DELETED:
            raise self.entry.removed()
        if result is not None and self.entry.session.lease.left_ms > 0:
            return result
        return await self._watch_queue(before)

    async def _watch_queue(self, before: RangeResult) -> int:
        """Waits until no older key blocks this contender, and returns the fencing token.

        Safeguard: a contender never overtakes an older key, even if that key's owner seems to be dead.
        """
        store, prefix = self.entry.store, self.entry.prefix
        found = await read_since(store, prefix, before.revision)
        while (split := split_at(found, self.entry.key)) is not None:
            self._older, own = split
            if not (blocking := blocking_keys(self._older, self.wanted)):
                return own.create_revision
            found = await wait_for_one_of(store, prefix, blocking, found.revision)
        raise self.entry.removed()

    def _leave(self) -> None:
        """Deletes the key of a contender that has stopped waiting. Safeguard: an abandoned key must not block other contenders."""
        self.entry.withdraw()

    async def _notification(self, revision: int) -> int | None:
        """Waits for the leader's notification. When half of the timeout has elapsed, looks up the current holder so that a timeout error
        can name it.
        """
        store = self.entry.store

        async def find_holder() -> None:
            with suppress(QuorateError):
                state = await describe(store, self.entry.prefix)
                self.record_queue(first_of(state), min(len(self._older) or self._ahead_count, state.contender_count - 1))
                self._older = []

        timeout_ms = min(LONG_WAIT_MS, to_ms(self.wanted.timeout)) if self.wanted.timeout else LONG_WAIT_MS
        # Holders that are directly ahead cannot change during the wait, and an idle worker reports neither a timeout nor a long wait.
        is_needless = 0 < len(self._older) <= self.wanted.permits or self.wanted.is_idle
        timer = None if is_needless else store.timing.call_later(timeout_ms // 2, lambda: store.background.start(find_holder()))
        try:
            return await self.entry.session.turns.wait_for_turn(self.entry.key, revision)
        finally:
            if timer is not None:
                timer.cancel()

    async def _describe(self) -> QueueState:
        state = await describe(self.entry.store, self.entry.prefix, self.entry.key)
        self.record_queue(first_of(state), state.contender_count - (self.entry.writing is not None))
        return state

    def _obstacle(self, silence: str) -> str:
        if self._older:
            self.record_queue(contender_of(self._older[0].value, self._older[0].create_revision), len(self._older))
        return super()._obstacle(silence)
