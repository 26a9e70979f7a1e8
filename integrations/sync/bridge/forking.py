"""Pauses the background loop between two callbacks while another thread forks.

Invariant: a child inherits no lock from a callback of the loop, which it could never acquire. A callback holds such a lock whenever it
imports a module. Both sides wait for a limited time, because the forking thread may hold something that the callback needs.
"""

import asyncio
import threading
from collections.abc import Callable
from contextvars import Context

from quorate.forks import after_fork
from quorate.logs import warn_once
from quorate.sync.bridge.threads import SystemThreads

IDLE_WAIT_S = 1.0
"""How long a fork waits for the `busy_checks`. Background work takes milliseconds, but a transaction can stay open."""
POLL_INTERVAL_S = 0.001
CALLBACK_WAIT_S = 4.0
"""How much longer a fork waits for the current callback. An import can take seconds on a busy machine."""
PAUSE_S_MAX = 2.0
"""The longest time for which the loop waits for the fork. It renews no lease meanwhile."""

busy_checks: list[Callable[[], bool]] = []
"""Functions that return True while the loop holds a lock from one callback to the next. They are called on the loop."""
_forking: dict[int, threading.Lock] = {}
"""The threads that are forking, each with the lock whose release resumes the loop."""


def pause_loop(loop: asyncio.AbstractEventLoop, threads: SystemThreads) -> None:
    """Returns once the loop has paused. The calling thread must call `resume_loop` after the fork.

    The wait blocks all greenlets, because they would otherwise prolong the pause, and Python ignores a timeout that is raised in a hook.
    """
    resume_loop()  # A signal handler can fork during another fork.
    paused, resumed, idle_deadline_s = threads.system_lock(), threads.system_lock(), loop.time() + IDLE_WAIT_S
    paused.acquire()
    resumed.acquire()
    _forking[threading.get_ident()] = resumed

    def pause() -> None:
        if loop.time() < idle_deadline_s and any(is_busy() for is_busy in busy_checks):
            loop.call_later(POLL_INTERVAL_S, pause)
        else:
            paused.release()
            resumed.acquire(timeout=PAUSE_S_MAX)

    loop.call_soon_threadsafe(pause, context=Context())
    if not paused.acquire(timeout=IDLE_WAIT_S + CALLBACK_WAIT_S):
        warn_once("the process forks while Quorate's background thread is blocked, so the child may hang; fork before the first call")


def resume_loop() -> None:
    """Ends or cancels the pause that the calling thread has asked for, if any."""
    if (resumed := _forking.pop(threading.get_ident(), None)) is not None:
        resumed.release()


after_fork(_forking.clear)
