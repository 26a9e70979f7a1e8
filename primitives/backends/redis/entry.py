"""The waiters and holders of a lock in Redis.

A holder or waiter renews its queue entry three times per TTL. It treats the entry as lost one TTL after sending the last successful
renewal, so it always gives up before Redis removes the entry.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import SystemRandom
from typing import NamedTuple

from quorate.clock import Cancellable, sleep, to_ms, unix_ms
from quorate.errors import Forbidden, Overloaded, QuorateError, Unavailable, own_refusal, recreated
from quorate.primitives.backends.inactivity import INACTIVITY_S, inactivity_timeout
from quorate.primitives.backends.interface import LockHandle, LockRequest
from quorate.primitives.backends.redis.admission import START_WAIT_MS
from quorate.primitives.backends.redis.connector import RedisConnector
from quorate.primitives.backends.redis.pipeline import Priority, Request, text
from quorate.primitives.backends.redis.scripts import (
    CONTENDERS_MAX,
    JOIN_OR_RENEW,
    LEAVE,
)
from quorate.primitives.backends.waiter import Waiter, contender_of
from quorate.primitives.errors import LockLost

RENEWALS_PER_TTL = 3
"""The number of renewals per TTL. Two consecutive renewals can fail without losing the lock."""
RETRY_MS = 100
"""The backoff before a failed request is retried. Retries continue until the entry expires."""
LEAVE_S = 0.2
"""The maximum time to wait for a queue entry to be removed after its waiter has given up. After this time, the removal continues in the
background.
"""
POLL_MS = 25
"""The base polling interval when the server does not allow notifications. The interval is multiplied by the waiter's distance from the head
of the queue.
"""
WATCH_MS = START_WAIT_MS // 2
"""The time after which a holder first renews its entry and starts to watch for a restart. A lock that is released sooner costs neither."""
REMOVED = "is no longer held by this process: its entry in Redis expired or was removed"


class EntryStatus(NamedTuple):
    """The reply of the JOIN_OR_RENEW script, or the objection of `Admission`."""

    state: str
    """The state of the queue entry.

    - "in": the entry holds the lock.
    - "waits": the entry is waiting.
    - "busy": the lock is held, and the entry was not added.
    - "gone": the entry has been removed.
    - "full": the queue is full.
    - "starting": the server has just started, and the request was not sent.
    - "evicts": the server may evict any key, and the request was not sent.
    """
    number: int = 0
    """The fencing token if the entry holds the lock, and otherwise the number of contenders ahead of the entry."""
    next_ms: int = 0
    """The time in milliseconds until an earlier contender's entry could expire, or until the server takes contenders."""
    first: str | bytes = ""
    """The description of the oldest holder, or the eviction policy."""


class RedisEntry:
    """One contender's entry in a Redis wait queue. It exists for as long as it is renewed."""

    def __init__(self, backend: RedisConnector, wanted: LockRequest) -> None:
        self.backend = backend
        self.id = f"{backend.id}/{SystemRandom().getrandbits(64):016x}"
        self.ttl_ms = to_ms(wanted.ttl)
        self.on_session_lost: Callable[[], None] = lambda: None
        """The callback that is called when the entry may have expired."""
        self.failure = ""
        """The error of the latest request, or an empty string if that request succeeded."""
        self.write_count = 0
        """The number of job records that the holder has written or tried to write."""
        self._wanted = wanted
        self._keys = backend._keys_of(wanted.kind, wanted.name)
        self._priority = Priority.NEWCOMER
        self._joining: Request | None = None
        """The request to join the queue, while it may be in flight. After a retry, the first attempt can arrive even after the reply."""
        self._valid_until_ms = 0
        self._expiry: Cancellable | None = None

    @property
    def left_ms(self) -> int:
        """The remaining time in milliseconds for which the entry is certain to exist, according to this process's clock."""
        return max(0, self._valid_until_ms - self.backend.timing.now_ms())

    @property
    def may_exist(self) -> bool:
        return self._expiry is not None or (self._joining is not None and self._joining.sent_ms is not None)

    async def join_or_renew(self, mode: str, description: str) -> EntryStatus:
        """Runs the JOIN_OR_RENEW script."""
        arguments = self.id, self._wanted.permits, self.ttl_ms, mode, description
        request = Request.of_script(JOIN_OR_RENEW, self._keys, *arguments, priority=self._priority)
        if mode != "stay":
            request.joining_ttl_ms = self.ttl_ms
            self._joining = request
        try:
            found = await self.backend._call(request)
        except QuorateError as error:
            self.failure = str(error)
            raise
        status = EntryStatus(text(found[0]), *found[1:])
        self.failure = ""
        if request is self._joining and request.run_count == 1 and status.state not in ("starting", "evicts"):
            self._joining = None
        if status.state in ("in", "waits"):
            assert request.sent_ms is not None, request
            self._priority = Priority.HOLDER if status.state == "in" else Priority.WAITER
            self._valid_until_ms = max(self._valid_until_ms, request.sent_ms + self.ttl_ms)
            if self._expiry is None:
                self._expiry = self.backend.timing.call_later(self.left_ms, self._watch_expiry)
        return status

    async def wait(self, woken: asyncio.Event, delay_ms: int) -> None:
        """Waits until the event is set, or at most for the delay."""
        timer = self.backend.timing.call_later(delay_ms, woken.set)
        try:
            await woken.wait()
        finally:
            timer.cancel()

    def _watch_expiry(self) -> None:
        if self.left_ms > 0:
            self._expiry = self.backend.timing.call_later(self.left_ms, self._watch_expiry)
        else:
            self.on_session_lost()

    def stop(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()

    async def leave(self) -> bool:
        """Runs the LEAVE script. Returns True if another client had already removed the unexpired entry."""
        arguments = self.id, self._wanted.permits, self.ttl_ms, "sure" if self._joining is None else "unsure"
        request = Request.of_script(LEAVE, self._keys, *arguments, priority=min(self._priority, Priority.WAITER))
        was_there, cannot_publish = await self.backend._call(request)
        if cannot_publish:
            self.backend._shared.warn_about_channels("PUBLISH was refused")
        # A retried request also finds no entry if the first attempt has removed it.
        return not was_there and request.run_count == 1 and self.left_ms > 0

    async def leave_with_retries(self) -> None:
        """Retries `leave` until it succeeds or the entry has expired."""
        with suppress(TimeoutError, Forbidden):
            async with asyncio.timeout(self._wanted.ttl):
                while True:
                    try:
                        await self.leave()
                        return
                    except Forbidden:
                        raise
                    except QuorateError:
                        await sleep(self.backend.timing, RETRY_MS)


class RedisWaiter(Waiter):
    def __init__(self, backend: RedisConnector, wanted: LockRequest) -> None:
        super().__init__(wanted, backend.timing, backend._task_prefix or backend.id)
        self.backend = backend
        self.entry = RedisEntry(backend, wanted)
        self.entry.on_session_lost = self.on_session_lost
        self._leaving: asyncio.Task[None] | None = None
        self._status = EntryStatus("")

    async def acquire(self) -> LockHandle:
        try:
            return await super().acquire()
        finally:
            if self._leaving is not None:
                # The program may exit right after this call, which would cancel the background removal. Other waiters would then have to
                # wait for the entry to expire.
                await asyncio.wait([self._leaving], timeout=LEAVE_S)

    def failure_error(self) -> QuorateError:
        if self._status.state == "starting":
            return Unavailable(
                f"{self.wanted}: {self.backend!r} has just started and may have lost locks that are still held, so it grants none for up "
                f"to {self._status.next_ms / 1000:.1f} s; retry then, or set `appendonly yes` to shorten this wait"
            )
        error = super().failure_error()
        return recreated(error, f"{error}; {self.entry.failure}") if self.entry.failure else error

    async def _join_and_wait(self) -> LockHandle:
        status = await (self._try() if self.wanted.timeout == 0 else self._join())
        return RedisHandle(self, status.number)

    async def _try(self) -> EntryStatus:
        try:
            async with inactivity_timeout(self._timing, self.backend._response_count):
                status = await self._join_or_renew("try")
        except TimeoutError:
            raise Unavailable(f"{self.wanted}: {self.backend!r} did not respond within {INACTIVITY_S:g} s") from None
        if status.state != "in":
            raise self.failure_error()
        return status

    async def _join(self) -> EntryStatus:
        notifications = self.backend._notifications
        woken = notifications.register(self.entry.id, self.wanted)
        try:
            status = await self._join_or_renew("join")
            while status.state != "in":
                notifications.listen()
                delay_ms = min(self.entry.ttl_ms // RENEWALS_PER_TTL, status.next_ms + 1)
                if notifications.is_refused:
                    delay_ms = min(delay_ms, POLL_MS * (status.number // self.wanted.permits))
                status = await self._renew_after(delay_ms, woken)
                self.entered_ms = unix_ms() if status.state == "in" else 0
            return status
        finally:
            notifications.forget(self.entry.id)

    async def _renew_after(self, delay_ms: int, woken: asyncio.Event) -> EntryStatus:
        await self.entry.wait(woken, delay_ms)
        while True:
            woken.clear()
            try:
                return await self._join_or_renew("stay")
            except Forbidden, LockLost:
                raise
            except QuorateError:  # The retries end when the entry expires.
                await sleep(self.backend.timing, RETRY_MS)

    async def _join_or_renew(self, mode: str) -> EntryStatus:
        while True:
            status = self._status = await self.entry.join_or_renew(mode, self.description())
            if status.state != "starting" or (mode == "try" and status.next_ms > START_WAIT_MS):
                break
            await sleep(self.backend.timing, status.next_ms)
        match status.state:
            case "evicts":
                raise own_refusal(
                    f"{self.wanted}: {self.backend!r} has maxmemory-policy {text(status.first)}, so it can evict a lock that is held; "
                    "set maxmemory-policy to volatile-lru or noeviction, or keep the locks on another server"
                )
            case "full":
                raise Overloaded(f"{self.wanted}: the wait queue has reached its limit of {CONTENDERS_MAX} contenders")
            case "gone":
                raise LockLost(
                    f"{self.wanted}: this process lost its position in the wait queue because its entry in Redis expired or was removed"
                )
            case "waits" | "busy":
                self.record_queue(contender_of(status.first, 0), status.number)
        return status

    def _leave(self) -> None:
        self.entry.stop()
        if self.entry.may_exist:
            self._leaving = self.backend.background.start(self.entry.leave_with_retries())


class RedisHandle(LockHandle):
    """The handle of a lock that is held in Redis. It owns the task that renews the entry."""

    def __init__(self, waiter: RedisWaiter, token: int) -> None:
        super().__init__(token)
        self._waiter = waiter
        self._entry = waiter.entry
        self._entry.on_session_lost = self._on_expired
        self._is_released = False
        self._renewing = waiter.backend.background.start(self._renew())

    @property
    def is_valid(self) -> bool:
        return self._left_ms > 0

    @property
    def _left_ms(self) -> int:
        return 0 if self.lost.is_set() else self._entry.left_ms

    def _on_expired(self) -> None:
        self._renewing.cancel()
        reason = f" ({self._entry.failure})" if self._entry.failure else ""
        self.lose(f"was not renewed for {self._waiter.wanted.ttl:g} s{reason}")

    async def _renew(self) -> None:
        backend, entry = self._waiter.backend, self._entry
        interval_ms = entry.ttl_ms // RENEWALS_PER_TTL
        await sleep(backend.timing, min(WATCH_MS, interval_ms))
        while True:
            notifications = backend._notifications
            woken = notifications.register(entry.id, None)
            try:
                notifications.listen()
                if (await entry.join_or_renew("stay", self._waiter.description())).state != "in":
                    entry.stop()
                    self.lose(REMOVED)
                    return
                await entry.wait(woken, interval_ms)
            except QuorateError:
                await sleep(backend.timing, RETRY_MS)
            finally:
                notifications.forget(entry.id)

    async def release(self) -> None:
        if self._is_released:
            return
        self._is_released = True
        self._renewing.cancel()
        self._entry.stop()
        if self.lost.is_set():
            return  # The entry is gone or about to expire.
        backend = self._waiter.backend
        try:
            async with inactivity_timeout(backend.timing, backend._response_count):
                if await self._entry.leave():
                    self.lose(REMOVED)
        except GeneratorExit:
            raise  # The event loop has been closed.
        except BaseException as error:
            backend.background.start(self._entry.leave_with_retries())
            if not isinstance(error, QuorateError | TimeoutError):
                raise

    async def proclaim(self, note: str) -> None:
        self._waiter.note = note
        try:
            await self._entry.join_or_renew("stay", self._waiter.description())
        except Unavailable as error:
            raise Unavailable(f"{error}; the note will be sent with the next renewal") from error
