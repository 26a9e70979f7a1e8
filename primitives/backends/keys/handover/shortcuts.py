"""Optimizations that let a contender acquire a lock without the reads and watches of the basic algorithm in recipe.py.

- A contender with `timeout=0` reads first, and writes no key if the lock is held.
- The reply to a contender's write contains the first few keys of the queue, which may show that the lock is free.
- The leader notifies a waiter when the waiter acquires the lock. Nodes that run older versions send no notifications, and the waiter then
  falls back to the basic algorithm.
- If the holder of an exclusive lock had to wait, it announces its release to the leader. The next waiter then acquires the lock before the
  release is committed. This is safe because that waiter's key is committed and the previous holder never resumes. At worst, the released
  key delays other waiters until it is deleted.
"""

from collections.abc import Coroutine
from contextlib import suppress

from quorate.clock import to_ms, unix_ms
from quorate.cluster.kv_api.results import RangeResult
from quorate.errors import QuorateError
from quorate.primitives.backends.interface import DELETED, QueueState
from quorate.primitives.backends.keys.entry import QueueEntry
from quorate.primitives.backends.keys.force_release import WatchedHandle
from quorate.primitives.backends.keys.recipe import KeyHandle, KeyWaiter
from quorate.primitives.backends.keys.wait_queue import blocking_keys, describe, first_of, in_order
from quorate.primitives.backends.waiter import LONG_WAIT_MS, contender_of


class NotifiedWaiter(KeyWaiter):
    """A waiter that avoids reads and watches where it can, mainly by waiting for a notification from the leader."""

    _has_waited = False

    def __init__(self, entry: QueueEntry, process: str, settled_ms: int) -> None:
        super().__init__(entry, process)
        self._settled_ms = settled_ms

    async def _acquire(self) -> int:
        wanted, entry = self.wanted, self.entry
        if wanted.timeout == 0:
            state = await self._describe()
            if state.exclusive_count if wanted.is_shared else state.contender_count >= wanted.permits:
                raise self.failure_error()
        try:
            return await super()._acquire()
        finally:
            if entry.has_session:
                entry.session.turns.forget(entry.key)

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
        return await super()._wait_for_turn(before)

    def _hold(self, token: int) -> KeyHandle:
        if self._has_waited:
            self.entered_ms = unix_ms()
            # A release of leadership is not announced, because the election's observers must see the current leader.
            if self.wanted.kind == "lock" and not self.wanted.is_shared and not self.wanted.delay:
                return ContendedHandle(self, token, self._settled_ms)
        return WatchedHandle(self, token, self._settled_ms)

    async def _notification(self, revision: int) -> int | None:
        """Waits for the leader's notification. When half of the timeout has elapsed, looks up the current holder so that a timeout error
        can name it.
        """
        store = self.entry.store

        async def find_holder() -> None:
            with suppress(QuorateError):
                state = await describe(store, self.entry.prefix)
                self.record_queue(first_of(state), min(self._ahead_count, state.contender_count - 1))

        timeout_ms = min(LONG_WAIT_MS, to_ms(self.wanted.timeout)) if self.wanted.timeout else LONG_WAIT_MS
        is_needless = self._older or self.wanted.is_idle  # An idle worker reports neither a timeout nor a long wait.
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

    def failure_error(self) -> QuorateError:
        if self._older:
            self.record_queue(contender_of(self._older[0].value, self._older[0].create_revision), len(self._older))
        return super().failure_error()


class ContendedHandle(WatchedHandle):
    """The handle of an exclusive lock that was acquired after a wait.

    The handle announces its release to the leader. It also deletes the key of any previous holder whose announced release was never
    committed.
    """

    def _delete(self) -> Coroutine[object, object, bool]:
        self.entry.session.turns.announce(self.entry.key)
        return super()._delete()

    async def _wait_for_deletion(self, revision: int) -> None:
        # A key whose release was announced but never committed would be shown as the holder until its lease expires.
        with suppress(QuorateError):
            while 0 < (state := await describe(self.entry.store, self.entry.prefix)).first_token < self.token:
                await self.entry.store.delete(state.first_key)
        await super()._wait_for_deletion(revision)
