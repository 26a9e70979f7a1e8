"""The base class of the sequential models that the linearizability checker uses.

A state is an immutable, hashable value, and `step` is a pure function. An operation with an unknown outcome has no result to compare. It is
legal wherever its arguments are, and it changes the state as if it had been executed.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome

Key = str | bytes | int | None
Step = tuple[bool, Hashable]
"""Whether the operation's result is legal in this state, and the state after the operation."""


NEVER: Hashable = object()
"""The state returned for a step that is illegal now and after any further operations, so that the search backtracks immediately.

This is only an optimization. Returning any other state is also correct.
"""


class Undecided(Exception):
    """The effect of an indeterminate operation depends on information that is not in the history.

    `args[0]` describes that information. The search skips the operation, and reports UNKNOWN if it finds no order without it.
    """


Hint = tuple[str, tuple[Operation, ...]]
"""An explanation and the operations that prove it."""


class Model(ABC):
    """The sequential specification of one kind of object. In most models, keys are independent and can be checked separately."""

    name: str
    summary: str
    """A one-line description for the list of models."""
    functions: Mapping[str, str]
    """Maps each function to a description of its arguments and results."""

    @abstractmethod
    def check(self, operation: Operation) -> None:
        """Raises ValueError, stating what was expected, if the argument or result is invalid for the function."""

    @abstractmethod
    def is_read(self, operation: Operation) -> bool:
        """Returns True if the operation changes nothing in any state in which its result is legal."""

    def partition(self, operations: Sequence[Operation]) -> Iterable[tuple[Key, Sequence[Operation]]]:
        """Returns the independent partitions, each with a key as its name and its operations in order. The default is one per key."""
        parts: dict[Key, list[Operation]] = {}
        for operation in operations:
            parts.setdefault(operation.key, []).append(operation)
        return parts.items()

    def contradiction(self, operations: Sequence[Operation]) -> Hint | None:
        """Returns two operations from different partitions that together violate a global invariant of the model, or None."""
        return None

    @abstractmethod
    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        """Returns the initial state of a partition. Raises ValueError if the facts are invalid for the model."""

    @abstractmethod
    def step(self, state: Hashable, operation: Operation) -> Step:
        """Applies an operation to a state."""

    @abstractmethod
    def describe_state(self, state: Hashable) -> str:
        """Describes a state as a phrase that follows the key, such as "is 3"."""

    @abstractmethod
    def describe_operation(self, operation: Operation) -> str:
        """Describes an operation and its result as a phrase that follows the process name, such as "read 3"."""

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains why no order allows `stuck`, if individual operations of its partition (including failed ones) prove it."""
        return None


def initial_value(operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
    """Returns the partition's initial value from the ((key, value), ...) pairs in `initial_by_key`, or else from the fact `initial`."""
    pairs = facts.get("initial_by_key")
    if isinstance(pairs, tuple) and operations:
        for pair in pairs:
            if isinstance(pair, tuple) and len(pair) == 2 and pair[0] == operations[0].key:
                value: Hashable = pair[1]
                return value
    return facts.get("initial")


def with_outcome(operation: Operation, words: str) -> str:
    """Appends a remark to `words` if the operation failed or received no response."""
    match operation.outcome:
        case Outcome.OK:
            return words
        case Outcome.FAILED:
            return f"{words} (failed)"
        case _:
            return f"{words} without a response"
