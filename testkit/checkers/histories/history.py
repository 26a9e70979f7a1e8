"""The data model of a history: the requests of concurrent clients and the responses that they received.

If a client did not learn the outcome of an operation, the operation is indeterminate. It may take effect at any later time, or never.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from quorate.errors import QuorateError

NUMBER_BITS_MAX = 1_000
"""The maximum size, in bits, of an integer in a history. The limit keeps integers within the range of a float, and keeps their sums
below Python's limit on integer-to-string conversion.
"""
DEPTH_MAX = 100
"""The maximum nesting depth of tuples. It is limited because printing and comparing tuples is recursive."""


class BadHistory(QuorateError):
    """The history is corrupt, inconsistent, or in an unsupported format."""

    def __init__(self, source: str, line: int, problem: str) -> None:
        super().__init__(f"{source or 'history'}:{line}: {problem}")


class Outcome(Enum):
    """The outcome of an operation as seen by its client. The values are the event types used in history files."""

    OK = "ok"
    FAILED = "fail"
    """The operation definitely did not take effect and never will."""
    UNKNOWN = "info"
    """The operation may have taken effect, may take effect later, or may never take effect."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One call by one client.

    Values are immutable: str, int, bool, None, bytes and tuples of these. In a file, integers are limited to NUMBER_BITS_MAX bits and
    tuples to DEPTH_MAX levels of nesting.
    """

    process: int
    function: str
    """The name of the invoked function, such as `read`, `write`, `cas`, `put`, `range`, `txn` or `acquire`. Each model lists the functions
    that it supports.
    """
    key: str | bytes | int | None
    """The key that the operation accessed, or None if the model has only one object or the keys are in `argument`."""
    argument: object
    result: object
    """The result that the client received, or None if there was no response."""
    outcome: Outcome
    called: int
    """The position of the invocation among all events of the history. Positions are unique and in chronological order."""
    returned: int | None
    """The position of the return, or None if the outcome is unknown."""
    called_ns: int = 0
    returned_ns: int | None = None
    """The time at which the operation returned. Times are used only for display. The order of events is determined by `called` and
    `returned`.
    """
    line: int = 0
    """The line number of the invocation, or 0 if the history was not read from a file."""
    returned_line: int | None = None

    def __repr__(self) -> str:
        key = "" if self.key is None else f" {self.key!r}"
        result = "" if self.outcome is not Outcome.OK else f" -> {self.result!r}"
        return f"<{self.process}: {self.function}{key} {self.argument!r}{result} {self.outcome.value}>"


@dataclass(frozen=True, slots=True)
class History:
    """The history of one run, which holds all operations in invocation order."""

    operations: tuple[Operation, ...]
    facts: Mapping[str, object] = field(default_factory=dict)
    """The metadata of the run, such as the model, the seed and the initial values."""
    source: str = ""
    """The name of the file from which the history was read."""

    def flag(self, name: str) -> bool:
        """Returns the boolean metadata entry `facts[name]`, or False if the entry is absent.

        Raises BadHistory if the value is not a boolean, because guessing its meaning could weaken the check.
        """
        value = self.facts.get(name, False)
        if not isinstance(value, bool):
            raise BadHistory(self.source, 1, f"facts.{name} in the history's header must be true or false, got {value!r:.100}")
        return value
