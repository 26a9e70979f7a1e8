"""What a checker concludes from a history, why, and how much time and memory it may use.

UNKNOWN is a verdict of its own: a checker that runs out of time or memory says so, and never "valid".
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum

from quorate.clock import BootClock
from quorate.testkit.checkers.histories.history import Operation

FINDINGS_MAX = 10
"""Of each name. Ten show whether an anomaly is an exception or the rule."""


class Answer(Enum):
    """`exit_code` is what the command line returns for it."""

    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"

    @property
    def exit_code(self) -> int:
        return {Answer.VALID: 0, Answer.INVALID: 1, Answer.UNKNOWN: 2}[self]


@dataclass(frozen=True, slots=True)
class Budget:
    """How much a check may cost before it gives up as UNKNOWN."""

    seconds: float = 60.0
    states_max: int = 3_000_000
    """States kept at once by all partitions together: what bounds the memory. A small one costs some 170 bytes."""


class OutOfBudget(Exception):
    """The message is a sentence: which budget, how large, and what was being done."""


class Meter:
    """Ask it now and then, say every few thousand steps."""

    def __init__(self, budget: Budget, now_ms: Callable[[], int] | None = None) -> None:
        self._budget = budget
        self._now_ms = now_ms or BootClock().now_ms
        self._start_ms = self._now_ms()

    @property
    def seconds(self) -> float:
        return (self._now_ms() - self._start_ms) / 1000

    def check(self, activity: str, states: int = 0) -> None:
        """OutOfBudget if the time is over, or `states` things at once are more than may be kept."""
        if self.seconds > self._budget.seconds:
            raise OutOfBudget(f"the {self._budget.seconds:g} s were over while {activity}")
        if states > self._budget.states_max:
            raise OutOfBudget(f"{activity} takes {states:,} states at once, more than the {self._budget.states_max:,} allowed")


@dataclass(frozen=True, slots=True)
class Edge:
    """One step of a cycle: `source` must come before `target`, because of `reason`."""

    source: Operation
    kind: str
    """ww, wr, rw, process or realtime."""
    target: Operation
    reason: str
    """A whole sentence: which key and values show it."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One anomaly, with the operations that show it."""

    name: str
    """The anomaly's name in the literature: not linearizable, G0, G1a, G1b, G1c, G-single, G2, lost update, ..."""
    why: str
    """Two lines at most, for a person."""
    key: str | bytes | int | None = None
    operations: tuple[Operation, ...] = ()
    """Those that take part, to be drawn on a time line: the whole key's, or those around the place where it fails."""
    order: tuple[int, ...] = ()
    """The longest partial linearization that was found, as positions in `operations`; its end, where those are only its end."""
    states: tuple[str, ...] = ()
    """The model's state, in words, after each operation of `order`."""
    stuck: tuple[int, ...] = ()
    """Positions in `operations` of those that could come next, and none of which fits the state."""
    cycle: tuple[Edge, ...] = ()
    omitted: int = 0
    """How many operations or findings of this kind are not listed here: a report says so."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The answer for a whole history."""

    model: str
    answer: Answer
    reason: str
    """One sentence: what was checked, what was found, or which budget ran out."""
    findings: tuple[Finding, ...] = ()
    facts: dict[str, int | float | str] = field(default_factory=dict)
    """Counts for people: operations, unknown outcomes, partitions, steps, seconds."""


def first_of_each(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """The first FINDINGS_MAX of each name; the last of them says how many more there are."""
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
