"""The event loop that the application's threads hand their calls to.

Invariant: an exception from a signal handler reaches the thread that wakes the loop. asyncio's own `call_soon_threadsafe` ignores every
OSError during that system call, including the TimeoutError that a time limit typically raises.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from math import inf
from selectors import BaseSelector, DefaultSelector, SelectorKey
from typing import Any

from quorate.clock import monotonic

WAKEUP_BYTES_MAX = 4096
"""The number of wake-ups that one read consumes. Any further ones wake the loop again."""
POLL_INTERVAL_S = 0.0005
"""For how long after polling its sockets a busy loop does not poll them again. It is about the time for the steps of one call."""


class SparingSelector(DefaultSelector):
    """A selector that skips the polls between the steps of a call. Each would cost a system call, and often two thread switches."""

    def __init__(self, now_s: Callable[[], float] = monotonic) -> None:
        super().__init__()
        self._now_s, self._polled_s = now_s, -inf

    def select(self, timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        if timeout == 0 and self._now_s() - self._polled_s < POLL_INTERVAL_S:
            return []
        events = super().select(timeout)
        self._polled_s = self._now_s()
        return events


class BridgeLoop(asyncio.SelectorEventLoop):
    """An event loop with its own queue and wake-up socket for the callbacks of other threads. It lives as long as its process."""

    def __init__(self, selector: BaseSelector | None = None) -> None:
        super().__init__(selector or SparingSelector())
        self._handed_over: deque[tuple[asyncio.Handle, Callable[[], object]]] = deque()
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_reader.setblocking(False)
        self._wakeup_writer.setblocking(False)
        Context().run(self.add_reader, self._wakeup_reader, self._on_wakeup)  # The reader must not keep the first caller's variables.

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        context = copy_context() if context is None else context
        handle = asyncio.Handle(callback, args, self, context)
        self._handed_over.append((handle, partial(self.call_soon, callback, *args, context=context)))
        with suppress(BlockingIOError):  # A full socket wakes the loop too.
            self._wakeup_writer.send(b"\0")
        return handle

    def _on_wakeup(self) -> None:
        with suppress(BlockingIOError):
            self._wakeup_reader.recv(WAKEUP_BYTES_MAX)
        while self._handed_over:
            handle, schedule = self._handed_over.popleft()
            if not handle.cancelled():
                schedule()
