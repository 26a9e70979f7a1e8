"""Shared timers fire at most 1% early, each in its own context, and can be cancelled individually."""

import asyncio
from contextvars import ContextVar

from quorate.clock import ManualClock
from quorate.primitives.backends.keys.timers import SharedTimers


async def test_timers_that_start_at_nearly_the_same_time_fire_together():
    clock, fired, started_ms = ManualClock(), {}, ContextVar("started_ms")
    timers = SharedTimers(clock)
    for _ in range(3):
        started_ms.set(clock.now_ms())
        timers.call_later(1_000, lambda: fired.update(cancelled=True)).cancel()
        timers.call_later(1_000, lambda: fired.update({started_ms.get(): clock.now_ms()}))
        clock.advance(0.009)
    clock.advance(2)

    assert {0: 1_000, 9: 1_000, 18: 1_018} == fired


def test_a_timer_does_not_rely_on_the_timer_of_an_earlier_event_loop(monkeypatch):
    clock, fired = ManualClock(), []
    timers = SharedTimers(clock)
    monkeypatch.setattr(asyncio, "get_running_loop", object)
    for _ in range(2):
        timers.call_later(1_000, lambda: fired.append(clock.now_ms()))
        clock.advance(0.001)
    clock.advance(2)

    assert [1_000, 1_001] == fired
