"""Bounds the memory that the clients of a node hold, on all of its ports together.

Work that can wait does so while a budget has no room. Meanwhile, clients that hold memory and make no progress are disconnected. The last
quarter of a budget is left for what cannot wait: small responses, and the results of writes.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from operator import attrgetter
from typing import Final

from quorate.cluster.scheduler import Job, Scheduler
from quorate.logs import logger
from quorate.steps import Steps

MIB: Final = 1 << 20
MEMORY_BYTES_MIN, MEMORY_BYTES_MAX = 256 * MIB, 4_096 * MIB
"""The range of a node's memory within which the budgets grow with it. The smallest budgets still hold the largest request."""
SMALL_BYTES: Final = 32 << 10
"""The size up to which a response does not wait for room."""
PROGRESS_S, PROGRESS_BYTES = 1.0, 128 << 10
"""While others wait for memory, a client that holds some must transfer this many bytes in each such interval."""
DROPPED: Final = "the response was dropped because too many responses are unread; the request may have taken effect"


class Budget:
    """A bound on the bytes of one kind that all connections hold."""

    def __init__(self, what: str, bytes_max: int, scheduler: Scheduler) -> None:
        self.what = what
        self.bytes_max = bytes_max
        self.room_bytes = bytes_max * 3 // 4
        self.used_bytes = 0
        self.scheduler = scheduler
        self.holders: dict[Account, None] = {}
        self.waiters: dict[Account, None] = {}
        self._is_waking = self._is_watching = False
        self._wakes_newest = False

    def wake_soon(self) -> None:
        if not self._is_waking and self.used_bytes < self.room_bytes:
            self._is_waking = True
            self.scheduler.add(partial(self._wake, deque()), self)

    def _wake(self, waiters: deque[Account]) -> None:
        """Wakes one waiter. The oldest and the newest alternate, so that nobody starves and nobody waits for all of a stalled crowd."""
        is_whole = not waiters
        if is_whole:
            waiters.extend(self.waiters)
        while waiters and self.used_bytes < self.room_bytes:
            account = waiters.pop() if self._wakes_newest else waiters.popleft()
            if (callback := account.next_waiter()) is not None:
                self._wakes_newest = not self._wakes_newest
                try:
                    callback()
                finally:  # When memory is scarce, the next waiter follows the job in which this one uses its room.
                    self.scheduler.add(partial(self._wake, waiters), account.owner if 2 * self.used_bytes > self.room_bytes else self)
                return
        self._is_waking = False
        if not is_whole:
            self.wake_soon()

    def demand_progress(self) -> None:
        if not self._is_watching:
            self._is_watching = True
            self.scheduler.add(partial(self.scheduler.start, self._mark_holders()))

    def _mark_holders(self) -> Steps[None]:
        for account in list(self.holders):
            account.owed_bytes = min(account.used_bytes, PROGRESS_BYTES) if account.awaits_client() else 0
            yield
        asyncio.get_running_loop().call_later(PROGRESS_S, self.scheduler.start, self._evict_stalled())

    def _evict_stalled(self) -> Steps[None]:
        for account in list(self.holders):
            if account.owed_bytes > 0 and (self.waiters or self.used_bytes >= self.room_bytes) and account.awaits_client():
                account.evict()
            yield
        self._is_watching = False
        if self.waiters:
            self.demand_progress()


class Account:
    """One connection's part of a budget. `awaits_client` returns True if it is up to the client, and not the node, to free the memory."""

    __slots__ = ("_bytes_max", "_disconnect", "_is_next", "_waiting", "awaits_client", "budget", "owed_bytes", "owner", "used_bytes")

    def __init__(
        self,
        budget: Budget,
        owner: Hashable,
        disconnect: Callable[[str], object],
        awaits_client: Callable[[], bool] = bool,
        bytes_max: int = MEMORY_BYTES_MAX,
    ) -> None:
        self.budget = budget
        self.owner = owner
        self.awaits_client = awaits_client
        self.used_bytes = 0
        self.owed_bytes = 0
        """What the client has yet to transfer in the current interval of PROGRESS_S."""
        self._disconnect = disconnect
        self._bytes_max = bytes_max
        self._waiting: dict[Job, int] = {}
        self._is_next = False

    def has_room(self, size_bytes: int = 0) -> bool:
        """Returns True if work that can wait may take memory now. Scarce memory goes to those who have waited for it."""
        budget = self.budget
        wanted_bytes = budget.used_bytes + size_bytes
        return wanted_bytes < budget.room_bytes and (not budget.waiters or self._is_next or 2 * wanted_bytes <= budget.room_bytes)

    def when_room(self, callback: Job, size_bytes: int = 0) -> None:
        """Runs a short callback once, when `has_room` has become True or the account is closed."""
        if self._bytes_max < 0:
            self.budget.scheduler.add(callback)
        elif callback not in self._waiting:
            self._waiting[callback], self._is_next = size_bytes, False
            self.budget.waiters[self] = None
            self.budget.wake_soon()
            self.budget.demand_progress()

    def next_waiter(self) -> Job | None:
        """Removes and returns the first callback for which there is room."""
        budget = self.budget
        for callback, size_bytes in self._waiting.items():
            if budget.used_bytes + size_bytes < budget.room_bytes:
                del self._waiting[callback], budget.waiters[self]
                if self._waiting:
                    budget.waiters[self] = None
                self._is_next = True
                return callback
        return None

    def take(self, size_bytes: int) -> bool:
        """Reserves bytes, or returns False if they do not fit.

        If the budget is exhausted, a connection that uses more than this one is closed, so that no client can lock the others out.
        """
        budget, wanted_bytes = self.budget, self.used_bytes + size_bytes
        if wanted_bytes > self._bytes_max:
            return False
        if budget.used_bytes + size_bytes > budget.bytes_max:
            budget.demand_progress()
            largest = max(reversed(budget.holders), key=attrgetter("used_bytes"), default=self)
            if largest.used_bytes <= wanted_bytes:
                return False
            largest.evict()
        if wanted_bytes and not self.used_bytes:
            budget.holders[self] = None
        self.used_bytes, self._is_next = wanted_bytes, False
        budget.used_bytes += size_bytes
        return True

    def take_spare(self, size_bytes: int) -> bool:
        """Does the same as `take` for a large response, which can be dropped. It closes no connection, and leaves space for small ones."""
        if self.budget.used_bytes + size_bytes <= self.budget.bytes_max * 15 // 16:
            return self.take(size_bytes)
        self.budget.demand_progress()
        return False

    def release(self, size_bytes: int) -> None:
        if self.used_bytes:
            budget = self.budget
            self.used_bytes -= size_bytes
            self.owed_bytes -= size_bytes
            budget.used_bytes -= size_bytes
            if not self.used_bytes:
                del budget.holders[self]
            if budget.waiters:
                budget.wake_soon()

    def resize(self, size_bytes: int) -> bool:
        """Takes or releases the difference from `size_bytes`, and returns False if it does not fit."""
        if size_bytes < self.used_bytes:
            self.release(self.used_bytes - size_bytes)
        return size_bytes == self.used_bytes or self.take(size_bytes - self.used_bytes)

    def evict(self) -> None:
        """Closes the account and its connection."""
        if self._bytes_max >= 0:
            disconnect, reason = self._disconnect, f"the connection holds too many {self.budget.what}"
            logger().warning("closed a client connection", reason=reason, held_bytes=self.used_bytes, budget_bytes=self.budget.bytes_max)
            self.close()
            disconnect(reason)

    def close(self) -> None:
        """Releases everything, including the references to the connection. From then on, nothing fits and `release` has no effect."""
        self.budget.waiters.pop(self, None)
        self.release(self.used_bytes)
        while self._waiting:
            self.budget.scheduler.add(self._waiting.popitem()[0], self.owner)
        self._bytes_max, self.owner, self._disconnect, self.awaits_client = -1, None, bool, bool


class Budgets:
    """The time and the memory that the client connections of a node share. `memory_bytes` is the memory of the node."""

    def __init__(self, scheduler: Scheduler, memory_bytes: int = MEMORY_BYTES_MAX) -> None:
        part_bytes = max(MEMORY_BYTES_MIN, min(memory_bytes, MEMORY_BYTES_MAX)) // 16
        self.scheduler = scheduler
        self.unsent = Budget("bytes of unread responses", 3 * part_bytes, scheduler)
        self.received = Budget("bytes of requests", part_bytes, scheduler)
        self.uploads = Budget("bytes of unfinished requests", part_bytes * 4 // 3, scheduler)
        """Memory that is reserved for large requests as a whole, so that some can finish even if the beginnings of others fill `received`.
        Only its room is used.
        """
        self.response_bytes_max = 2 * part_bytes
        """The size of the largest response, which leaves some room for others."""
