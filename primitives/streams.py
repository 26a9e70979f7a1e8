"""Frees the locks, jobs and concurrency slots that abandoned generators hold.

When a client disconnects, Starlette leaves the generator of the streaming response suspended in a reference cycle. Only a full garbage
collection closes it, and that may not happen for hours. Only a collection can tell it from a generator with a slow consumer, too.
"""

import asyncio
import gc
from collections.abc import Callable
from contextvars import Context
from operator import call

from quorate.backoff import Backoff
from quorate.clock import boot_ns

COLLECTION_SHARE_MAX = 0.02
"""The maximum fraction of time that a process spends on forced garbage collections."""
CHECK_BACKOFF_S = Backoff(5.0, 60.0)
"""The intervals between the collections for one generator. Most streams end before the first one."""

_collect_at_ns = 0
_collection_count = 0


def collect_abandoned_streams() -> bool:
    """Runs the garbage collector and returns True, unless it is disabled or the last collection was too recent."""
    global _collect_at_ns, _collection_count
    began_ns = boot_ns()
    if began_ns < _collect_at_ns or not gc.isenabled():
        return False
    _collection_count += 1
    gc.collect()
    _collect_at_ns = began_ns + round((boot_ns() - began_ns) / COLLECTION_SHARE_MAX)
    return True


class StreamWatch:
    """Causes occasional collections while a generator holds something for which other processes may be waiting.

    A collection runs the cleanup code of synchronous generators, so `run` can move it out of the event loop.
    """

    def __init__(self, *, is_stream: bool, run: Callable[[Callable[[], bool]], object] = call) -> None:
        self._run = run
        self._timer: asyncio.TimerHandle | None = None
        if is_stream:
            self._schedule(CHECK_BACKOFF_S.first)

    def _schedule(self, delay_s: float) -> None:
        # The caller's context variables might refer to the generator, and would keep it alive.
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check, delay_s, _collection_count, context=Context())

    def _check(self, delay_s: float, earlier_count: int) -> None:
        self._schedule(CHECK_BACKOFF_S.after(delay_s))
        if _collection_count <= earlier_count + 1:  # Otherwise, other streams have caused enough collections.
            self._run(collect_abandoned_streams)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
