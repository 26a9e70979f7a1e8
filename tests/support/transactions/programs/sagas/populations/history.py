"""What a population's processes have observed, and what an operator who watched every run would have seen."""

from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from quorate.transactions.model.sagas.records import RunState
from tests.support.transactions.programs.sagas import history
from tests.support.transactions.programs.sagas.history import RECOVERY_S, SLACK_S
from tests.support.transactions.programs.sagas.populations.syntax import Release

RESUMING_S = 0.1
"""The time in which a process that was paused handles the responses that have arrived meanwhile."""


class Change(NamedTuple):
    """A run has entered a state, or has been claimed by another worker."""

    time_s: float
    run: str
    state: RunState
    worker: str
    reason: str

    def __str__(self) -> str:
        return f"{self.time_s:9.4f} {self.run} is {self.state.name} {self.worker} {self.reason}".rstrip()


@dataclass
class Life:
    """The time during which a worker's process has taken runs."""

    release: Release
    slot_count: int
    from_s: float = inf
    until_s: float = inf


@dataclass
class History(history.History):
    """The `saga` of an event is the id of a run, and its `id` is the position of a step."""

    changes: list[Change] = field(default_factory=list)
    lives: dict[str, Life] = field(default_factory=dict)
    peak_bytes: int = 0
    """The most memory that the runs have used."""
    lock_count: int = 0
    """The number of times that a lock was tried while the quota was exceeded."""
    lock_failures: list[tuple[float, float, str]] = field(default_factory=list)

    def has_just_resumed(self, process: str, time_s: float) -> bool:
        return any(each.process == process and abs(time_s - each.until_s) <= RESUMING_S for each in self.disturbances)

    def is_calm(self, from_s: float, until_s: float) -> bool:
        return not any(each.from_s <= until_s + SLACK_S and from_s <= each.until_s + RECOVERY_S for each in self.disturbances)
