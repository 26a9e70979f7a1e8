"""Pauses the background thread in uWSGI's master process.

By default, uWSGI forks without taking the GIL. If another thread holds the GIL or waits for it at that moment, the worker hangs before it
can run any Python code. The master forks whenever it replaces a worker, so its event loop runs only while the application needs it.

Invariant: an idle thread of the master never waits for a lock or a queue. Python links such a waiter into a global list from the thread's
stack, which a worker reuses for its own threads, and the worker would then crash.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from math import inf
from selectors import EVENT_READ, DefaultSelector, SelectorKey
from typing import Any

from quorate.clock import sleep_blocking
from quorate.logs import warn_once
from quorate.sync.bridge.loop import BridgeLoop

POLL_INTERVAL_S, POLL_COUNT_MAX = 0.001, 1000
"""A caller in the master waits about a second for the loop to block. Only a loop that other threads keep busy takes longer."""
NUMBER_BYTES, PIPE_BYTES = 8, 64 << 10
"""The size of a call's number in the pipe that resumes the loop, and the size of that pipe."""


class PausingLoop(BridgeLoop):
    """An event loop that pauses until its next call whenever `is_idle` returns True in the master process."""

    def __init__(self, is_idle: Callable[[], bool]) -> None:
        self._gate = _PausingSelector(is_idle)
        self._call_count = 0
        super().__init__(self._gate)

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        finally:
            self._call_count += 1
            self._gate.on_call(self._call_count)

    def wait_until_blocked(self) -> None:
        """Waits until the loop's thread has given up the GIL. It polls, because a thread still has the GIL after it signals an event."""
        for _ in range(POLL_COUNT_MAX):
            if self._gate.blocked_after >= self._call_count or not forks_unsafely():
                return
            sleep_blocking(POLL_INTERVAL_S)


class _PausingSelector(DefaultSelector):
    def __init__(self, is_idle: Callable[[], bool]) -> None:
        super().__init__()
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        self._calls = DefaultSelector()
        self._calls.register(self._reader, EVENT_READ)
        self.blocked_after: float = 0
        """The number of the last call if the loop is paused, infinity if it is waiting for I/O, and 0 if it is running."""
        self._is_idle = is_idle
        self._last_call = 0

    def on_call(self, number: int) -> None:
        with suppress(BlockingIOError):  # A full pipe resumes the loop too.
            os.write(self._writer, number.to_bytes(NUMBER_BYTES))

    def _next_call(self) -> int:
        """Waits for calls, and returns the number of the last one."""
        return int.from_bytes(os.read(self._reader, PIPE_BYTES)[-NUMBER_BYTES:])

    def select(self, timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        while self._calls.select(0):
            self._last_call, timeout = self._next_call(), 0
        if timeout != 0 and self._is_idle() and forks_unsafely():
            self.blocked_after = self._last_call
            self._last_call, timeout = self._next_call(), 0
        self.blocked_after = 0 if timeout == 0 else inf
        events = super().select(timeout)
        self.blocked_after = 0
        return events


def new_loop(is_idle: Callable[[], bool]) -> BridgeLoop:
    """Returns the event loop that this process needs, and warns about unsuitable options of uWSGI."""
    if not forks_unsafely():
        return BridgeLoop()
    warn_once("Quorate was called before uWSGI forked, so a worker can hang or crash; pass --py-call-uwsgi-fork-hooks or --lazy-apps")
    return PausingLoop(is_idle)


def forks_unsafely() -> bool:
    """Returns True in the master of a uWSGI that forks without Python's hooks."""
    uwsgi: Any = sys.modules.get("uwsgi")
    is_master = hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())
    return is_master and "py-call-uwsgi-fork-hooks" not in uwsgi.opt
