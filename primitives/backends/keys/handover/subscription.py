"""The client side of leader.py. All contenders on a lease share one subscription, which stays open while any of them is waiting.

Every waiter gets a result. None is always a safe result, because the waiter then reads and watches the queue itself.
"""

import asyncio
from contextlib import suppress

from quorate.clock import Cancellable
from quorate.errors import LeaseNotFound, NotLeader, QuorateError, Unavailable
from quorate.primitives.backends.interface import ANNOUNCE, DELETED, SUBSCRIBE, UNSUBSCRIBE
from quorate.primitives.backends.keys.store import KeyStore

IDLE_MS = 1_000
"""The subscription ends after this long without a waiter. While it stays open, new waiters reuse it instead of subscribing again."""


class TurnSubscription:
    """Receives the leader's notifications about the contenders on one lease."""

    def __init__(self, store: KeyStore, lease: int) -> None:
        self._store = store
        self._lease = lease
        self._loop = asyncio.get_running_loop()
        self._expected: dict[bytes, asyncio.Future[int | None] | None] = {}
        """The future of each registered key. It is created on demand, because most contenders never wait."""
        self._waiting: dict[bytes, int] = {}
        """The revision at which each waiter's key was written. Only keys whose write is committed are included."""
        self._revision = 0
        """The revision at which the latest subscription began."""
        self._present: set[bytes] = set()
        """The keys of the contenders that were attached to the lease when the latest subscription began."""
        self._has_waited = False
        """Whether a task has waited since the last check for idleness."""
        self._reading: asyncio.Task[None] | None = None
        self._timer: Cancellable | None = None

    def expect(self, key: bytes) -> None:
        """Registers a key before it is written, because the key's notification may arrive together with the reply to the write.

        The caller must call `forget` when it has finished waiting.
        """
        self._expected.setdefault(key)

    def _result(self, key: bytes) -> asyncio.Future[int | None]:
        result = self._expected[key] = self._expected[key] or self._loop.create_future()
        return result

    def forget(self, key: bytes) -> None:
        self._expected.pop(key, None)
        self._waiting.pop(key, None)

    async def wait_for_turn(self, key: bytes, revision: int) -> int | None:
        """Waits until the contender whose key was written at `revision` acquires the lock, and returns its fencing token.

        Returns DELETED if the key has left the queue. Returns None if the node refused the subscription, for example because it is full.
        """
        self._has_waited = True
        self._waiting[key] = revision
        self._check_presence(key)
        if self._reading is None:
            self._reading = self._store.background.start(self._read())
            self._timer = self._store.timing.call_later(IDLE_MS, self._end_if_idle)
        return await self._result(key)

    def announce(self, key: bytes) -> None:
        """Announces to the leader that the key's holder has released the lock.

        The announcement is sent after any writes that the holder has already started.
        """
        self._loop.call_soon(self._store.notify, ANNOUNCE, self._store.group_name, key)

    def _check_presence(self, key: bytes) -> None:
        """Detects a key that was written and deleted before the subscription began. The leader reports nothing about such a key."""
        if self._waiting[key] <= self._revision and key not in self._present:
            self._resolve(key, DELETED)

    def _end_if_idle(self) -> None:
        assert self._reading is not None, "the timer is cancelled when the task ends"
        if self._has_waited or self._waiting:
            self._has_waited = False
            self._timer = self._store.timing.call_later(IDLE_MS, self._end_if_idle)
        else:
            self._reading.cancel()
            self._reading = None  # A waiter that arrives before the task has ended starts a new subscription.

    async def _read(self) -> None:
        task, result = asyncio.current_task(), None
        try:
            while True:
                with suppress(Unavailable, NotLeader):  # Retry during an outage. The lease expires if the outage lasts too long.
                    await self._read_from_leader()
        except QuorateError as error:
            result = DELETED if isinstance(error, LeaseNotFound) else None
        finally:
            if self._reading is task:
                assert self._timer is not None, "the timer is started together with the task"
                self._timer.cancel()
                self._reading = None
                for key in self._waiting:
                    self._resolve(key, result)

    async def _read_from_leader(self) -> None:
        """Subscribes, and processes notifications until the leader ends the subscription."""
        async with self._store.subscribe(SUBSCRIBE, self._store.group_name, self._lease, end=UNSUBSCRIBE) as notifications:
            match notifications.reply:
                case [int(revision), list(keys)]:
                    self._revision, self._present = revision, set(keys)
            for key in self._waiting:
                self._check_presence(key)
            async for notification in notifications:
                match notification:
                    case [bytes(key), int(token)]:
                        self._resolve(key, token)
                    case _:
                        return

    def _resolve(self, key: bytes, token: int | None) -> None:
        if key in self._expected and not (result := self._result(key)).done():
            result.set_result(token)
