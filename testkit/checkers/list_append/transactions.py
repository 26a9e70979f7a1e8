"""Parses the list-append transactions of a history. See Kingsbury & Alvaro, "Elle", VLDB 2020.

The function of each operation is "txn", and its argument is a tuple of steps ("append", key, value) and ("r", key, None). The result
repeats the steps, with each read filled in as a tuple, or None for an empty list. If a transaction did not return OK, only its appends are
known. A history in another form, or one that appends the same value to a key twice, is rejected with BadHistory.

The n-th operation of a history, counting from 1, is named T<n>.
"""

from dataclasses import dataclass, field

from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome

type Key = str | bytes | int | None
type List = tuple[object, ...]


@dataclass(slots=True)
class Read:
    """One read by a committed transaction."""

    transaction: int
    key: Key
    value: List
    external: int
    """The number of elements in `value` that precede the transaction's own appends, or -1 if `value` does not end with those appends."""


@dataclass(slots=True)
class Transaction:
    number: int
    """The zero-based index of the transaction in the history."""
    operation: Operation
    appends: dict[Key, list[object]]
    committed: bool
    reads: list[Read] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"T{self.number + 1}"

    @property
    def known(self) -> bool:
        """True if the client learned that the transaction committed."""
        return self.operation.outcome is Outcome.OK


class Transactions:
    """The parsed transactions of a history. A transaction with an unknown outcome counts as committed if another committed transaction read
    a value that it appended.
    """

    def __init__(self, history: History) -> None:
        self.all: list[Transaction] = []
        self.writers: dict[Key, dict[object, int]] = {}
        """The index of the transaction that appended each value, keyed first by key and then by value."""
        self.reads: dict[Key, list[Read]] = {}
        self._source = history.source
        for number, operation in enumerate(history.operations):
            self._add(Transaction(number, operation, {}, operation.outcome is Outcome.OK))
        for key, reads in self.reads.items():
            self._mark_observed(key, reads)

    def _add(self, transaction: Transaction) -> None:
        operation = transaction.operation
        self.all.append(transaction)
        if operation.function != "txn":
            raise self._bad(operation, f"the list-append model supports only the function 'txn', got {operation.function!r}")
        requested = self._steps(operation, operation.argument, "argument")
        returned = self._steps(operation, operation.result, "result") if transaction.known else requested
        if len(requested) != len(returned):
            raise self._bad(
                operation,
                f"a transaction's result must have one entry per step; the argument has {len(requested)} steps, but the result has "
                f"{len(returned)}",
            )
        appends = transaction.appends
        for (function, key, value), (same_function, same_key, result) in zip(requested, returned):
            if function != same_function or key != same_key or (function == "append" and value != result):
                raise self._bad(operation, f"the requested step {(function, key, value)!r} does not match the result {returned!r}")
            if function == "append":
                appends.setdefault(key, []).append(value)
                other = self.writers.setdefault(key, {}).setdefault(value, transaction.number)
                if other != transaction.number or appends[key].count(value) > 1:
                    first = describe_location(self.all[other].operation)
                    problem = f"{value!r} is appended to {key!r} a second time (first at {first})"
                    raise self._bad(operation, f"{problem}; list-append values must be unique within each key")
            elif transaction.known:
                read = Read(transaction.number, key, seen := self._elements(operation, result), len(seen))
                if key in appends:
                    read.external -= len(appends[key])
                    if seen[max(read.external, 0) :] != tuple(appends[key]):
                        read.external = -1
                transaction.reads.append(read)
                self.reads.setdefault(key, []).append(read)

    def _mark_observed(self, key: Key, reads: list[Read]) -> None:
        writers = self.writers.get(key, {})
        unknown = {value for value, number in writers.items() if self.all[number].operation.outcome is Outcome.UNKNOWN}
        if unknown:
            for read in reads:
                for value in unknown.intersection(read.value):
                    self.all[writers[value]].committed = True

    # Validation

    def _steps(self, operation: Operation, value: object, part: str) -> tuple[tuple[str, Key, object], ...]:
        """Validates and returns the steps of an argument or result."""
        if not isinstance(value, tuple):
            raise self._bad(operation, f"a transaction's {part} must be a list of steps, got {value!r}")
        for step in value:
            if not (isinstance(step, tuple) and len(step) == 3 and step[0] in ("append", "r")):
                raise self._bad(operation, f"a step must be (append, key, value) or (r, key, list), got {step!r}")
            if isinstance(step[1], tuple):
                raise self._bad(operation, f"a key must be a string, bytes or an integer, got {step[1]!r}")
        return value

    def _elements(self, operation: Operation, value: object) -> List:
        if value is None:
            return ()
        if not isinstance(value, tuple):
            raise self._bad(operation, f"the result of a read must be a list, got {value!r}")
        return value

    def _bad(self, operation: Operation, problem: str) -> BadHistory:
        return BadHistory(self._source, operation.line, f"process {operation.process}: {problem}")


def describe_location(operation: Operation) -> str:
    """Describes the location of an operation in its history."""
    return f"line {operation.line}" if operation.line else f"event {operation.called} of process {operation.process}"
