"""What concurrent clients requested and what they were answered, as checkers read it.

An outcome that the client did not learn stays unknown. Such an operation may take effect at any later time, or never.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from quorate.errors import QuorateError

NUMBER_BITS_MAX = 1_000
"""The largest integer of a history. Larger ones have no float, and Python refuses to print their sums."""
DEPTH_MAX = 100
"""Tuples within tuples: printing and comparing them is recursive."""


class BadHistory(QuorateError):
    """The history is damaged, of another format, or contradicts itself."""

    def __init__(self, source: str, line: int, problem: str) -> None:
        super().__init__(f"{source or 'history'}:{line}: {problem}")


class Outcome(Enum):
    """How an operation ended for its client. The values are the words of history files."""

    OK = "ok"
    FAILED = "fail"
    """Definite: it did not happen and never will."""
    UNKNOWN = "info"
    """It may have happened, may yet happen, or may never happen."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One call of one client. Values are immutable: str, int, bool, None, bytes and tuples of these.

    A file has no integer of more than NUMBER_BITS_MAX, and no tuple deeper than DEPTH_MAX."""

    process: int
    function: str
    """What was asked for: read, write, cas, put, range, txn, acquire, ... Each model lists those that it knows."""
    key: str | bytes | int | None
    """What it was asked of; None where the model has one object only or the keys stand in `argument`."""
    argument: object
    result: object
    """What the client was answered; None without an answer."""
    outcome: Outcome
    called: int
    """Position of the invocation among all events of the history: unique, and in the order of time."""
    returned: int | None
    """Position of the return; None where the outcome is unknown."""
    called_ns: int = 0
    returned_ns: int | None = None
    """Times for people and for drawings; the order comes from the positions alone."""
    line: int = 0
    """Line of the invocation in its file, 0 where there is none."""
    returned_line: int | None = None

    def __repr__(self) -> str:
        key = "" if self.key is None else f" {self.key!r}"
        result = "" if self.outcome is not Outcome.OK else f" -> {self.result!r}"
        return f"<{self.process}: {self.function}{key} {self.argument!r}{result} {self.outcome.value}>"


@dataclass(frozen=True, slots=True)
class History:
    """All operations of one run, in the order of their invocations."""

    operations: tuple[Operation, ...]
    facts: Mapping[str, object] = field(default_factory=dict)
    """What the recorder knew of the run: model, seed, initial values, ..."""
    source: str = ""
    """The file it was read from."""

    def flag(self, name: str) -> bool:
        """A fact that is true or false, and false where it is left out. BadHistory for anything else: a guess might weaken the check."""
        value = self.facts.get(name, False)
        if not isinstance(value, bool):
            raise BadHistory(self.source, 1, f"the fact `{name}` is true or false, not {value!r:.100}")
        return value
