"""Runs disk operations outside the event loop, because a hung disk blocks every system call on its files, including stat(2) and reads.

The operations do not use the event loop's default executor, whose few threads must stay available for metrics and name resolution.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from threading import get_ident

CANCEL_WAIT_S = 1.0
"""How long a cancelled caller waits for its operation, so that a node with a working disk does not touch its files after it has stopped."""


class DiskQueue:
    """Runs operations one at a time, in order. `in_background` normally starts a thread, but a simulation uses the event loop's thread."""

    def __init__(self, in_background: Callable[[Callable[[], None]], None]) -> None:
        self._in_background = in_background
        self._jobs: deque[Callable[[], None]] = deque()

    def submit[T](self, work: Callable[[], T], done: Callable[[T], object], failed: Callable[[Exception], object]) -> None:
        """Runs `work`, and then calls `done` with its result or `failed` with its exception, in the event loop."""
        loop, loop_thread, context = asyncio.get_running_loop(), get_ident(), copy_context()

        def job() -> None:
            try:
                report = partial(done, work())
            except Exception as error:
                report = partial(failed, error)
            if get_ident() == loop_thread:
                self._finish(report)
            else:
                with suppress(RuntimeError):  # The event loop is closed.
                    loop.call_soon_threadsafe(self._finish, report, context=context)

        self._jobs.append(job)
        if len(self._jobs) == 1:
            self._in_background(job)

    def _finish(self, report: Callable[[], object]) -> None:
        try:
            report()
        finally:
            self._jobs.popleft()
            if self._jobs:
                self._in_background(self._jobs[0])

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs `work`, and returns its result or raises its exception."""
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.submit(work, outcome.set_result, outcome.set_exception)
        try:
            return await asyncio.shield(outcome)
        except asyncio.CancelledError:
            outcome.add_done_callback(asyncio.Future.exception)
            await asyncio.wait([outcome], timeout=CANCEL_WAIT_S)
            raise
