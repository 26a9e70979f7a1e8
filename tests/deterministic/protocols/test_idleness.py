"""A core that is left alone until something is due does what one does that is ticked all along."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from quorate.protocols.core import Effects
from quorate.protocols.raft.engine import Raft
from quorate.testkit.engine_simulator.case import Case, SystemUnderTest
from quorate.testkit.engine_simulator.engines import load

STEPS = 3_000


class EarlyEffect(AssertionError):
    """A tick did something before the one that was said to be the first."""


class IdleCheckingRaft(Raft):
    """Ticked all along, and compared with what it said it would do if it were not."""

    left = 0
    """Ticks that should do nothing."""
    late = 0
    """What it adds to its word, in the control."""
    idle_count = 0
    """Turns of all cores that were rightly said to be without effect."""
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


def _told(name: str) -> Callable[..., object]:
    plain = getattr(Raft, name)

    def event(self: IdleCheckingRaft, *arguments: Any, **options: Any) -> object:
        self._is_due = True
        return plain(self, *arguments, **options)

    return event


for _name in ("receive", "unreachable", "synced", "propose", "read", "reconfigure", "transfer", "compact", "received", "transferred"):
    setattr(IdleCheckingRaft, _name, _told(_name))


class OverstatesIdleTime(IdleCheckingRaft):
    """Believes that it may be left alone for one tick more than it may."""

    late = 1


def violations(kind: type[IdleCheckingRaft], seeds: range) -> list[str]:
    subject = SystemUnderTest(replace(load("raft"), factory=kind))
    results = [subject.run(Case(seed, STEPS)) for seed in seeds]
    return [str(result.violation) for result in results if result.violation is not None]


def test_no_tick_has_an_effect_before_the_announced_idle_time_ends() -> None:
    before = IdleCheckingRaft.idle_count

    assert [] == violations(IdleCheckingRaft, range(12))
    assert IdleCheckingRaft.idle_count > before + 1_000


def test_an_idle_time_that_is_one_tick_too_long_is_detected() -> None:
    found = violations(OverstatesIdleTime, range(2))

    assert 2 == len(found)
    assert all("EarlyEffect" in violation for violation in found), found
