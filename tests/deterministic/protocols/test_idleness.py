"""A core that is not ticked until something is due behaves like one that receives every tick."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from quorate.protocols.core import Effects
from quorate.protocols.raft.engine import Raft
from quorate.testkit.engine_simulator.case import Case, SystemUnderTest
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.world.sleep import SimulatedSleep

STEPS = 3_000


class EarlyEffect(AssertionError):
    """A tick had an effect before the announced idle time ended."""


class IdleCheckingRaft(Raft):
    """A core that receives every tick and checks the effects against its announced idle time."""

    left = 0
    """Ticks that should do nothing."""
    late = 0
    """The ticks that the negative control adds to the announced idle time."""
    idle_count = 0
    """The number of turns, over all cores, that were correctly announced as idle."""
    _is_due = True
    _after = ""

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        super().tick(elapsed, turns)
        self.left -= elapsed
        self._is_due = self._is_due or self.left <= 0

    def take(self) -> Effects | None:
        was_due, self._is_due = self._is_due, False
        before, effects = self._after, super().take()
        self._after = repr(self.state)
        if not was_due:
            if effects is not None or before != self._after:
                raise EarlyEffect(f"{before}: {effects}")
            IdleCheckingRaft.idle_count += 1
        self.left = self.due_ticks + self.late
        return effects


def _reported(name: str) -> Callable[..., object]:
    plain = getattr(Raft, name)

    def event(self: IdleCheckingRaft, *arguments: Any, **options: Any) -> object:
        self._is_due = True
        return plain(self, *arguments, **options)

    return event


for _name in ("receive", "unreachable", "synced", "propose", "read", "reconfigure", "transfer", "compact", "received", "transferred"):
    setattr(IdleCheckingRaft, _name, _reported(_name))


@pytest.fixture(autouse=True)
def falling_asleep_and_waking_are_events(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_asleep(self: SimulatedSleep, is_asleep: bool) -> None:
        self.is_asleep, self.sleeper._core._is_due = is_asleep, True

    monkeypatch.setattr(SimulatedSleep, "set_asleep", set_asleep)


class OverstatesIdleTime(IdleCheckingRaft):
    """A core that announces an idle time one tick too long."""

    late = 1


def violations(kind: type[IdleCheckingRaft], seeds: range) -> list[str]:
    subject = SystemUnderTest(replace(load("raft"), factory=kind))
    results = [subject.run(Case(seed, STEPS)) for seed in seeds]
    return [str(result.violation) for result in results if result.violation is not None]


@pytest.mark.full
def test_no_tick_has_an_effect_before_the_announced_idle_time_ends() -> None:
    before = IdleCheckingRaft.idle_count

    assert [] == violations(IdleCheckingRaft, range(12))
    assert IdleCheckingRaft.idle_count > before + 1_000


def test_an_idle_time_that_is_one_tick_too_long_is_detected() -> None:
    found = violations(OverstatesIdleTime, range(2))

    assert 2 == len(found)
    assert all("EarlyEffect" in violation for violation in found), found
