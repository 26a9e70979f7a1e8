"""A clock with timers, real or a test's own, and how a task waits by it. It imports nothing of the runtime's libraries."""

import asyncio
from collections.abc import Callable
from typing import Protocol

from quorate.clock import BootClock
from quorate.errors import BadRequest
from quorate.protocols.core import Clock

TIMEOUT_S_MAX = 24 * 3600.0
"""Longer is a mistake: more likely milliseconds were meant."""


class Cancellable(Protocol):
    def cancel(self) -> None: ...


class Timing(Protocol):
    """What a client, or a primitive without one, needs of time."""

    def now_ms(self) -> int: ...

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> Cancellable: ...


class LoopTiming:
    """Real time: the boot clock, which counts sleep, unless another is given, and the running event loop's timers."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.now_ms: Callable[[], int] = (clock or BootClock()).now_ms

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> Cancellable:
        return asyncio.get_running_loop().call_later(delay_ms / 1000, callback)


async def sleep(timing: Timing, delay_ms: int) -> None:
    """Pause the caller; leaves no timer behind when cancelled."""
    woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    timer = timing.call_later(delay_ms, lambda: None if woken.done() else woken.set_result(None))
    try:
        await woken
    finally:
        timer.cancel()


def to_ms(seconds: float, *, seconds_max: float = TIMEOUT_S_MAX) -> int:
    """Converts a caller's time to whole milliseconds. Raises BadRequest unless it is a number above 0 and at most `seconds_max`."""
    try:
        if seconds is not True and 0 < seconds <= seconds_max:
            return max(1, round(seconds * 1000))
    except TypeError:
        pass
    raise BadRequest(f"a time is in seconds, above 0 and up to {seconds_max:.0f}, not {seconds!r:.40}")
