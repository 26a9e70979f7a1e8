"""The handle of a lock in the key-value store. It detects a force-release, and keeps the holder's description up to date."""

import asyncio
from contextlib import suppress
from functools import cached_property

from quorate.clock import sleep
from quorate.cluster.client.transaction import create_revision
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import TxnResult
from quorate.errors import BadRequest, Forbidden, QuorateError
from quorate.primitives.backends.interface import LockHandle
from quorate.primitives.backends.keys.entry import QueueEntry
from quorate.primitives.backends.keys.wait_queue import describe
from quorate.primitives.backends.waiter import CLOSED, FORCE_RELEASED, SETTLED_MS, Waiter


class KeyHandle(LockHandle):
    """A lock handle that watches its key to detect a force-release. The watch starts once the lock has been held for `settled_ms`.

    If the lock is held for less time than that, a force-release is detected only when the holder releases the lock.
    """

    def __init__(self, waiter: Waiter, entry: QueueEntry, token: int, settled_ms: int) -> None:
        super().__init__(token)
        self.entry, wanted = entry, entry.wanted
        entry.attach(self)
        self._announces = bool(waiter.entered_ms) and wanted.kind == "lock" and not wanted.is_shared and not wanted.delay
        """True if the release is announced (see recipe.py). That of a leader is not, because observers must see the current leader."""
        self._waiter = waiter
        # A holder that deletes its predecessor's key must not settle early, or the predecessor would report a force-release.
        timing = entry.store.timing if self._announces else entry.timers
        self._settling = None if wanted.is_idle else timing.call_later(settled_ms, self._settle)
        self._watching: asyncio.Task[None] | None = None

    @property
    def left_ms(self) -> int:
        return 0 if self.lost.is_set() else self.entry.session.lease.left_ms

    @property
    def _left_ms(self) -> int:
        return self.left_ms

    @property
    def is_valid(self) -> bool:
        """True while the lease is valid according to this process's clock.

        Safeguard: a holder that cannot renew its lease stops before the cluster admits the next holder.
        """
        return self.left_ms > 0

    def on_session_lost(self) -> None:
        self.lose(CLOSED if self.entry.session.is_closed else f"was not renewed for {self.entry.wanted.ttl:g} s")

    def end(self) -> None:
        """Stops holding the lock locally. The caller is responsible for deleting the key."""
        self.entry.detach()
        if self._settling is not None:
            self._settling.cancel()
        if self._watching is not None:
            self._watching.cancel()

    async def release(self) -> None:
        if self.entry.owner is self:
            self.end()
            if not self.lost.is_set():  # Otherwise the key is gone or will expire with the lease, and the cluster may be unreachable.
                await self._delete()

    async def _delete(self) -> None:
        if self._announces:
            self.entry.session.turns.announce(self.entry.key)
        timing = self.entry.store.timing
        began_ms = timing.now_ms()
        was_gone = await self.entry.delete()
        # During a slow release, a missing key does not prove a force-release. The key may have expired with its lease, or the next holder
        # may have deleted it after the announcement.
        if was_gone and self.left_ms and timing.now_ms() - began_ms < SETTLED_MS:
            self.lose(FORCE_RELEASED)

    async def proclaim(self, note: str) -> None:
        self._waiter.note = note
        if not (await self._write_description()).succeeded:
            self.lose(FORCE_RELEASED)

    @cached_property
    def _writing(self) -> asyncio.Lock:
        """A local lock that serializes writes of the holder's description, because each write overwrites the previous one."""
        return asyncio.Lock()

    async def _write_description(self, *, is_unchanged: bool = False) -> TxnResult:
        """Writes the holder's description. If `is_unchanged` is true, only checks that the holder's key exists. The transaction fails if
        the key is gone.
        """
        async with self._writing:
            key = self.entry.key
            writes = [] if is_unchanged else [commands.put(key, self._waiter.description(), keep_lease=True)]
            return await self.entry.store.transaction([create_revision(key).equals(self.token)], writes)

    def _settle(self) -> None:
        self._watching = self.entry.store.background.start(self._watch())

    async def _watch(self) -> None:
        is_unchanged = not self._waiter.entered_ms
        while self.is_valid:
            try:
                result = await self._write_description(is_unchanged=is_unchanged)
                if result.succeeded:
                    await self._wait_for_deletion(result.revision)
                self.lose(FORCE_RELEASED)
            except BadRequest, Forbidden:
                return  # The client is closed, or may not read the key.
            except QuorateError:  # The lease can outlast an outage or a compaction, so the watch must too.
                is_unchanged = True
                await sleep(self.entry.store.timing, SETTLED_MS)

    async def _wait_for_deletion(self, revision: int) -> None:
        # A key whose release was announced but never committed would be shown as the holder until its lease expires.
        with suppress(QuorateError):
            while self._announces and 0 < (state := await describe(self.entry.store, self.entry.prefix)).first_token < self.token:
                await self.entry.store.delete(state.first_key)
        key = self.entry.key
        async with self.entry.store.watch(start=key, end=key + b"\0", from_revision=revision + 1) as changes:
            async for event in changes:
                if event.current is None:
                    break
