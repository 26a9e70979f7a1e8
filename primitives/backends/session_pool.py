"""Pools the sessions between one process and one backend. A session is a lease on a Quorate cluster or a connection to ZooKeeper.

A session has one TTL, and all primitives with that TTL share the session. The number of sessions stays small even if a program uses many
different TTLs, because unused sessions are closed and additional TTLs are rounded down. A TTL is never rounded up, so a dead holder never
blocks other contenders for longer than the TTL that it requested.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sized
from copy import copy
from dataclasses import dataclass
from typing import Protocol

from quorate.clock import Timing, sleep
from quorate.errors import QuorateError, Unavailable
from quorate.primitives.backends.per_loop import is_running
from quorate.tasks import BackgroundTasks

EXACT_COUNT_MAX = 8
"""The number of sessions that get exactly the requested TTL before rounding begins. Programs with constant TTLs rarely need more."""
STEPS = (80, 60, 50, 40, 30, 25, 20, 15, 12, 10)
"""The allowed values for the two leading digits of a rounded TTL.

Rounding shortens a TTL by less than 25%, and leaves ten distinct TTLs per power of ten.
"""
SWEEP_MS = 3_000
"""The interval between checks for unused sessions. A session is closed when two consecutive checks find it unused."""


class Dependent(Protocol):
    """A holder, a waiter or any other object whose keys or nodes are deleted when its session ends."""

    def on_session_lost(self) -> None:
        """Handles the loss of the session."""


class PooledSession(Protocol):
    @property
    def dependents(self) -> Sized:
        """The holders and waiters that rely on the session. A session without dependents is idle."""

    @property
    def is_usable(self) -> bool:
        """False once the session must get no more dependents, for example because it has been lost or closed."""

    def retire(self) -> None:
        """Closes the session in the background, unless it is already closed."""


@dataclass(slots=True)
class _Slot[S: PooledSession]:
    """A pool entry, which holds either the session for one TTL or the pending attempt to open that session."""

    opening: asyncio.Task[None] | None = None
    session: S | None = None
    error: Exception | None = None
    was_used: bool = True
    """Whether the session has been requested or has had dependents since the last sweep."""

    @property
    def is_opening(self) -> bool:
        return is_running(self.opening)


class SessionPool[S: PooledSession](ABC):
    """Opens sessions on demand and closes idle sessions. The most recently requested session is always kept open."""

    def __init__(self, timing: Timing, background: BackgroundTasks) -> None:
        self._timing = timing
        self._background = background
        self._slots: dict[float, _Slot[S]] = {}
        self._latest: _Slot[S] | None = None
        self._sweeping: asyncio.Task[None] | None = None

    @abstractmethod
    async def _open(self, ttl: float) -> S:
        """Opens a session with the given TTL in seconds."""

    def _on_awaited(self, session: S) -> None:  # noqa: B027
        """Handles a new session just before a caller of `get` receives it. The session may have been lost while the caller waited."""

    @property
    def sessions(self) -> list[S]:
        return [slot.session for slot in self._slots.values() if slot.session is not None]

    async def get(self, ttl: float) -> S:
        """Returns a session whose TTL equals the requested TTL or is slightly shorter.

        Concurrent callers share one attempt to open the session. If the attempt fails, they all get its error.
        """
        if ttl not in self._slots and len(self._slots) >= EXACT_COUNT_MAX:
            ttl = round_down(ttl)
        slot = self._slots.get(ttl)
        if slot is not None and slot.session is not None and slot.session.is_usable:
            self._latest, slot.was_used = slot, True
            return slot.session
        if slot is None or not slot.is_opening:
            slot = self._replace(ttl)
        assert slot.opening is not None, slot
        self._latest = slot
        await asyncio.wait([slot.opening])
        if slot.session is not None:
            self._on_awaited(slot.session)
            return slot.session
        if slot.error is None:
            raise Unavailable("the connection was closed while a session was being opened")
        raise copy(slot.error) if isinstance(slot.error, QuorateError) else slot.error  # Each caller gets its own traceback.

    def drain(self) -> list[S]:
        """Empties the pool, and returns its sessions for the caller to close."""
        sessions, slots, self._slots, self._latest = self.sessions, self._slots, {}, None
        for task in (self._sweeping, *(slot.opening for slot in slots.values())):
            if task is not None:
                task.cancel()
        self._sweeping = None
        return sessions

    def _replace(self, ttl: float) -> _Slot[S]:
        self._remove(ttl)
        slot = self._slots[ttl] = _Slot()
        slot.opening = self._background.start(self._fill(slot, ttl))
        if len(self._slots) > 1 and not is_running(self._sweeping):
            self._sweeping = self._background.start(self._sweep())
        return slot

    def _remove(self, ttl: float) -> None:
        slot = self._slots.pop(ttl, None)
        if slot is not None and slot.session is not None:
            slot.session.retire()

    async def _fill(self, slot: _Slot[S], ttl: float) -> None:
        try:
            slot.session = await self._open(ttl)
        except Exception as error:
            slot.error = error

    async def _sweep(self) -> None:
        while len(self._slots) > 1:
            await sleep(self._timing, SWEEP_MS)
            for ttl, slot in list(self._slots.items()):
                is_in_use = slot.is_opening or (slot.session is not None and len(slot.session.dependents) > 0)
                if not is_in_use and not slot.was_used and slot is not self._latest:
                    self._remove(ttl)
                slot.was_used = is_in_use


def round_down(ttl: float) -> float:
    """Rounds a TTL in seconds down to the nearest value whose leading digits are in STEPS."""
    leading, unit_ms = round(ttl * 1000), 1
    while leading >= 100:
        leading, unit_ms = leading // 10, unit_ms * 10
    return next((step for step in STEPS if step <= leading), leading) * unit_ms / 1000
