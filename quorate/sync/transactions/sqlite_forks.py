"""Keeps the background loop out of SQLite while the process forks.

SQLite tracks a process's file locks in memory. If the process forked while a relay or a cleanup held a lock, the child would consider the
database locked forever. Source: "How To Corrupt An SQLite Database File", section "Carrying an open database connection across a fork()".
"""

import asyncio
import threading
from contextlib import suppress
from queue import Empty
from weakref import WeakSet

from sqlalchemy import Engine, QueuePool

from quorate.forks import after_fork, register_at_fork
from quorate.loops import running_loop
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.bridge.threads import Mailbox
from quorate.tasks import timeout_after

IDLE_WAIT_S = 1.0
"""How long a fork waits for the connections to become idle. Background work takes milliseconds, but a transaction can stay open."""
POLL_INTERVAL_S = 0.001
PAUSE_S_MAX = 2.0
"""The longest time for which the loop waits for the fork, and the fork for the loop."""

_engines: WeakSet[Engine] = WeakSet()
_forking: dict[int, Mailbox | None] = {}
"""The threads that are forking. A message to the mailbox resumes the loop."""


def pause_during_forks(engine: Engine) -> None:
    """Makes every fork wait for a moment at which none of the engine's connections is in use. Only the loop may use the engine."""
    _engines.add(engine)


def _before_fork() -> None:
    runtime, pools = current_runtime(), [engine.pool for engine in _engines if isinstance(engine.pool, QueuePool)]
    if running_loop() is not None or not any(pool.checkedin() or pool.checkedout() for pool in pools):
        return
    paused, thread = runtime.threads.mailbox(), threading.get_ident()
    _forking[thread] = None

    async def pause() -> None:
        with suppress(TimeoutError):
            async with timeout_after(IDLE_WAIT_S):
                while any(pool.checkedout() for pool in pools):  # noqa: ASYNC110  # A pool has no event for this.
                    await asyncio.sleep(POLL_INTERVAL_S)
        resumed = runtime.threads.mailbox()
        paused.put(resumed)
        with suppress(Empty):
            resumed.get(timeout=PAUSE_S_MAX if thread in _forking else POLL_INTERVAL_S)

    runtime.loop.call_soon_threadsafe(runtime.spawn, pause())
    with suppress(Empty):
        _forking[thread] = paused.get(timeout=PAUSE_S_MAX)


def _after_fork_in_parent() -> None:
    if (resumed := _forking.pop(threading.get_ident(), None)) is not None:
        resumed.put(None)


def _after_fork_in_child() -> None:
    _engines.clear()
    _forking.clear()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
after_fork(_after_fork_in_child)
