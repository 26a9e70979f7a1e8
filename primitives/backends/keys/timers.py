"""Timers that are cheap to start and cancel. Every acquisition of a lock starts two, which almost never fire."""

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial

from quorate.clock import Cancellable, Timing

EARLY_FRACTION_MAX = 0.01
"""The part of its delay by which a timer may fire early. Each delay thus has at most a hundred timers pending in the event loop."""


@dataclass(slots=True)
class _Group:
    """The timers that fire together. New timers of the same loop join until `closes_ms`."""

    loop: asyncio.AbstractEventLoop
    closes_ms: float
    timers: dict[_Timer, Callable[[], object]]
    underlying: Cancellable | None = None


@dataclass(slots=True, eq=False)
class _Timer:
    group: _Group
    context: Context

    def cancel(self) -> None:
        self.group.timers.pop(self, None)

    def fire(self) -> None:
        if callback := self.group.timers.pop(self, None):
            self.context.run(callback)


class SharedTimers:
    """A `Timing` for a few constant delays. Timers with the same delay that start at nearly the same time share one underlying timer."""

    def __init__(self, timing: Timing) -> None:
        self._timing, self.now_ms = timing, timing.now_ms
        self._latest: dict[int, _Group] = {}

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> Cancellable:
        group, now_ms, loop = self._latest.get(delay_ms), self.now_ms(), asyncio.get_running_loop()
        if group is None or now_ms >= group.closes_ms or group.loop is not loop:
            if group is not None and group.underlying is not None and not group.timers and group.loop is loop:
                group.underlying.cancel()
                group.underlying = None
            group = self._latest[delay_ms] = _Group(loop, now_ms + delay_ms * EARLY_FRACTION_MAX, {})
            # The underlying timer outlives its first caller, whose context it must not keep alive.
            group.underlying = Context().run(self._timing.call_later, delay_ms, partial(_fire, group))
        timer = _Timer(group, copy_context())
        group.timers[timer] = callback
        return timer


def _fire(group: _Group) -> None:
    group.closes_ms, group.underlying = float("-inf"), None
    for timer in list(group.timers):
        timer.fire()
