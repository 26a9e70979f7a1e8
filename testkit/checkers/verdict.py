"""Defines the verdict of a checker, its findings, and its time and memory budget.

UNKNOWN is a distinct verdict. A checker that runs out of time or memory reports UNKNOWN, never VALID.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum

from quorate.clock import BootClock
from quorate.testkit.checkers.histories.history import Operation

FINDINGS_MAX = 10
"""The maximum number of findings reported for each kind of anomaly. Ten are enough to show whether an anomaly is rare or common."""


class Validity(Enum):
    """The result of a check. `exit_code` is the corresponding exit status of the command line."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"

    @property
    def exit_code(self) -> int:
        return {Validity.VALID: 0, Validity.INVALID: 1, Validity.UNKNOWN: 2}[self]


@dataclass(frozen=True, slots=True)
class Budget:
    """The time and memory limits of a check. A check that exceeds them stops and reports UNKNOWN."""

    seconds: float = 60.0
    states_max: int = 3_000_000
    """The maximum number of search states held in memory at once, across all parts of the history. A small state takes about 170
    bytes.
    """


class OutOfBudget(Exception):
    """A check exceeded its budget. The message names the limit and the activity that exceeded it."""


class BudgetMeter:
    """Enforces a budget. Call `check` periodically, for example every few thousand steps."""

    def __init__(self, budget: Budget, now_ms: Callable[[], int] | None = None) -> None:
        self._budget = budget
        self._now_ms = now_ms or BootClock().now_ms
        self._start_ms = self._now_ms()

    @property
    def seconds(self) -> float:
        return (self._now_ms() - self._start_ms) / 1000

    def check(self, activity: str, states: int = 0) -> None:
        """Raises OutOfBudget if the time limit has passed or if the number of states in memory exceeds the limit."""
        if self.seconds > self._budget.seconds:
            raise OutOfBudget(f"timed out after {self._budget.seconds:g} s while {activity}")
        if states > self._budget.states_max:
            raise OutOfBudget(f"{activity} needs to hold {states:,} states in memory, but the limit is {self._budget.states_max:,}")


@dataclass(frozen=True, slots=True)
class Edge:
    """One edge of a dependency cycle: `source` must precede `target`."""

    source: Operation
    kind: str
    """The kind of dependency: ww, wr, rw, process or realtime."""
    target: Operation
    reason: str
    """A sentence that names the key and values that prove the dependency."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One anomaly, with the operations that demonstrate it."""

    name: str
    """The name of the anomaly in the literature, such as "not linearizable", G0, G1a, G1b, G1c, G-single, G2 or "lost update"."""
    why: str
    """A human-readable explanation of at most two lines."""
    key: str | bytes | int | None = None
    operations: tuple[Operation, ...] = ()
    """The operations to draw on a timeline: either all operations on the key or those near the failure."""
    order: tuple[int, ...] = ()
    """The longest valid order that was found, as indices into `operations`. Steps whose operations are not in `operations` are left out."""
    states: tuple[str, ...] = ()
    """A description of the model's state after each operation of `order`."""
    stuck: tuple[int, ...] = ()
    """The operations that could follow the longest valid order without violating real-time order, but that the model rejects at that point.
    They are given as indices into `operations`.
    """
    cycle: tuple[Edge, ...] = ()
    omitted: int = 0
    """The number of related operations, or of further findings of this kind, that were left out. Reports display this number."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking a whole history."""

    model: str
    answer: Validity
    reason: str
    """A sentence that states what was checked, what was found, or which budget ran out."""
    findings: tuple[Finding, ...] = ()
    facts: dict[str, int | float | str] = field(default_factory=dict)
    """Statistics for display, such as the number of operations, unknown outcomes, independent parts, steps and seconds."""

    def __bool__(self) -> bool:
        """Returns True only for a valid history, so that `assert check(...)` can fail."""
        return self.answer is Validity.VALID


def limit_findings(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Returns the first `FINDINGS_MAX` findings for each kind of anomaly. The last finding of each kind records how many more
    were omitted.
    """
    by_name: dict[str, list[Finding]] = {}
    for finding in findings:
        by_name.setdefault(finding.name, []).append(finding)
    kept: list[Finding] = []
    for same in by_name.values():
        kept += same[:FINDINGS_MAX]
        beyond = len(same) - FINDINGS_MAX
        if beyond > 0:
            kept[-1] = replace(kept[-1], omitted=kept[-1].omitted + beyond)
    return tuple(kept)
