"""The base class of sequential models, which the linearizability checker searches with.

A state is an immutable, hashable value, and `step` depends on its arguments alone. An operation whose outcome is
unknown has no result to be compared with: it fits wherever its arguments do, and changes the state as if it were carried out.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome

Key = str | bytes | int | None
Step = tuple[bool, Hashable]
"""Whether the operation could have this result in this state, and the state after it."""


NEVER: Hashable = object()
"""Takes the place of the state after a step that does not fit and never will, whatever happens before it: the search goes back at once.
This is an optimisation; any other state is right too."""


class Undecided(Exception):
    """The effect of an operation of unknown outcome depends on something that is not in the history; `args[0]` says on what. The search
    skips it, and answers UNKNOWN if it finds no order without it."""


Hint = tuple[str, tuple[Operation, ...]]
"""A sentence, and the operations that prove it."""


class Model(ABC):
    """One kind of object. Most models have keys that can be checked apart, and nothing that holds across them."""

    name: str
    summary: str
    """One line, for a list of models."""
    functions: Mapping[str, str]
    """Every function, with its arguments and results in words."""

    @abstractmethod
    def check(self, operation: Operation) -> None:
        """ValueError, saying what was expected, if the argument or the result does not fit the function."""

    @abstractmethod
    def is_read(self, operation: Operation) -> bool:
        """Whether it changes nothing, in whatever state it has the result that it has."""

    def partition(self, operations: Sequence[Operation]) -> Iterable[tuple[Key, Sequence[Operation]]]:
        """Parts that can be checked apart, each with the key to name it by; all in the order given. By default one for each key."""
        parts: dict[Key, list[Operation]] = {}
        for operation in operations:
            parts.setdefault(operation.key, []).append(operation)
        return parts.items()

    def contradiction(self, operations: Sequence[Operation]) -> Hint | None:
        """Two operations of different parts that exclude each other, where the model knows of something that holds for all parts."""
        return None

    @abstractmethod
    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        """The state before the first operation of a part. ValueError for facts that do not fit the model."""

    @abstractmethod
    def step(self, state: Hashable, operation: Operation) -> Step:
        """Carry out the operation."""

    @abstractmethod
    def describe_state(self, state: Hashable) -> str:
        """The state as words that follow the key: "is 3"."""

    @abstractmethod
    def describe_operation(self, operation: Operation) -> str:
        """What the client did and what it was answered, as words that follow its name: "read 3"."""

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Why no order at all explains this operation, where single operations of its part, failed ones too, prove it."""
        return None


def initial_value(operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
    """The fact `initial`: one value for every key, or pairs ((key, value), ...) where `initial_by_key` has them."""
    pairs = facts.get("initial_by_key")
    if isinstance(pairs, tuple) and operations:
        for pair in pairs:
            if isinstance(pair, tuple) and len(pair) == 2 and pair[0] == operations[0].key:
                value: Hashable = pair[1]
                return value
    return facts.get("initial")


def with_outcome(operation: Operation, words: str) -> str:
    """`words`, with a remark if the operation failed or has no answer."""
    match operation.outcome:
        case Outcome.OK:
            return words
        case Outcome.FAILED:
            return f"{words}, which failed,"
        case _:
            return f"{words}, without an answer,"
