"""The base class of the sequential models that the linearizability checker uses.

A state is an immutable, hashable value, and `step` is a pure function. An operation with an unknown outcome has no result to compare. Such
an operation is legal in any state that allows its arguments, and it changes the state as if it had been executed.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome

Key = str | bytes | int | None
Step = tuple[bool, Hashable]
"""The result of `Model.step`. It is a pair: whether the operation's result is legal in the given state, and the state after the
operation.
"""


NEVER = sentinel("NEVER")
"""A sentinel state that `Model.step` returns if an operation is illegal now and can never become legal. It makes the search backtrack
immediately.

This is only an optimization. Returning any other state is also correct.
"""


class Undecided(Exception):
    """The effect of an operation with an unknown outcome depends on information that is not in the history.

    `args[0]` describes the missing information. The search skips the operation. If the search then finds no valid order, it reports
    UNKNOWN.
    """


Hint = tuple[str, tuple[Operation, ...]]
"""An explanation of a violation, as a pair: a sentence that describes the violation, and the operations that prove it."""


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
        """Splits operations into partitions that can be checked independently, and returns (name, operations) pairs. By default there is
        one partition per key.
        """
        parts: dict[Key, list[Operation]] = {}
        for operation in operations:
            parts.setdefault(operation.key, []).append(operation)
        return parts.items()

    def contradiction(self, operations: Sequence[Operation]) -> Hint | None:
        """Returns two operations from different partitions that together violate a global invariant of the model, or None."""
        return None

    @abstractmethod
    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        """Returns the initial state of a partition. Raises ValueError if the history's metadata in `facts` is invalid for the model."""

    def defers_unknown(self, initial: Hashable) -> bool:
        """Returns True if, starting from this state, an operation with an unknown outcome is always legal and never makes another one
        illegal, because the state only records that it may take effect. The search then applies it at its invocation.
        """
        return False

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
        """Returns a simple explanation of why an operation (`stuck`) is illegal in every order, or None if there is no such explanation.

        The proof consists of individual operations from the same partition, and can include failed operations.
        """
        return None


def initial_value(operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
    """Returns the initial value of a partition's key. The value comes from `facts["initial_by_key"]` if the key is listed there, and
    otherwise from `facts["initial"]`.
    """
    pairs = facts.get("initial_by_key")
    if isinstance(pairs, tuple) and operations:
        for pair in pairs:
            if isinstance(pair, tuple) and len(pair) == 2 and pair[0] == operations[0].key:
                value: Hashable = pair[1]
                return value
    return facts.get("initial")


def with_outcome(operation: Operation, words: str) -> str:
    """Appends a remark to an operation's description (`words`) if the operation failed or received no response."""
    match operation.outcome:
        case Outcome.OK:
            return words
        case Outcome.FAILED:
            return f"{words} (failed)"
        case _:
            return f"{words} without a response"
