"""Checks linearizability (Herlihy and Wing, 1990): one order of all operations must explain every result and respect real time.

A history is split into independent partitions, typically one per key. The searches of the partitions are interleaved, so that an expensive
partition does not hide a violation in a cheap one. A violation in any partition makes the history INVALID. Otherwise, an unfinished search
makes the history UNKNOWN, and the verdict names the key and the exhausted budget. The history is VALID only if all searches finished.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from quorate.clock import BootClock
from quorate.testkit.checkers.explanation import NAME, explain
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome
from quorate.testkit.checkers.models.model import Hint, Key, Model
from quorate.testkit.checkers.search import Search
from quorate.testkit.checkers.verdict import Budget, Finding, Validity, Verdict

KEYS_NAMED_MAX = 5
"""The maximum number of undecided keys that a verdict's reason lists by name. Any further keys are only counted."""


def check_linearizable(history: History, model: Model, budget: Budget | None = None, *, now_ms: Callable[[], int] | None = None) -> Verdict:
    """Checks a history against a sequential model. Raises BadHistory for an unsupported or malformed operation."""
    return _LinearizabilityCheck(history, model, budget or Budget(), now_ms or BootClock().now_ms).verdict()


@dataclass(slots=True)
class _Partition:
    key: Key
    operations: list[Operation]
    """All operations of the partition, including failed ones and reads without a response."""
    search: Search
    turns: Iterator[None]


class _LinearizabilityCheck:
    """The state of one linearizability check."""

    def __init__(self, history: History, model: Model, budget: Budget, now_ms: Callable[[], int]) -> None:
        self._history = history
        self._model = model
        self._budget = budget
        self._now_ms = now_ms
        self._started_ms = now_ms()
        self._valid_count = 0
        self._steps = 0
        self._states_max = 0
        self._open: list[tuple[Key, str]] = []
        """The key of each undecided partition, paired with the reason why it is undecided."""

    def verdict(self) -> Verdict:
        for operation in self._history.operations:
            self._check(operation)
        try:
            waiting = deque(self._partitions())
        except ValueError as error:
            raise BadHistory(self._history.source, 1, str(error)) from None
        count = len(waiting)
        contradiction = self._model.contradiction(self._history.operations)
        if contradiction is not None:
            return self._contradiction_verdict(contradiction, count)
        kept = 0
        while waiting:
            partition = waiting.popleft()
            search = partition.search
            steps, states = search.steps, search.seen_count
            reason = self._turn(partition)
            self._steps += search.steps - steps
            kept += search.seen_count - states
            self._states_max = max(self._states_max, kept)
            if search.linearizable is False:
                return self._invalid(partition, count)
            if search.linearizable:
                self._valid_count += 1
                kept -= search.seen_count
                continue
            if reason:
                self._open.append((partition.key, reason))
                kept -= search.seen_count
                continue
            waiting.append(partition)
            if kept > self._budget.states_max:
                # Abandon the largest search to free memory for the remaining searches.
                largest = max(waiting, key=lambda partition: partition.search.seen_count)
                waiting.remove(largest)
                kept -= largest.search.seen_count
                self._open.append((largest.key, f"memory: more than {self._budget.states_max:,} states at once"))
            if self._is_late():
                self._open += [(partition.key, f"time: {self._budget.seconds:g} s") for partition in waiting]
                break
        if self._open:
            return self._unknown(count)
        return self._verdict(Validity.VALID, f"{self._counted(count)}: one order of operations explains every result", count)

    def _is_late(self) -> bool:
        return self._now_ms() - self._started_ms > self._budget.seconds * 1000

    def _check(self, operation: Operation) -> None:
        """Raises BadHistory if the model does not support the function, or if the argument or result is malformed."""
        model, source = self._model, self._history.source
        if operation.function not in model.functions:
            known = "; ".join(f"{name} ({words})" for name, words in model.functions.items())
            raise BadHistory(
                source, operation.line, f"the {model.name} model has no function {operation.function!r}; its functions are {known}"
            )
        try:
            model.check(operation)
        except ValueError as error:
            raise BadHistory(source, operation.line, str(error)) from None

    def _partitions(self) -> Iterator[_Partition]:
        for key, operations in self._model.partition(self._history.operations):
            initial = self._model.initial(operations, self._history.facts)
            search = Search(self._model, _effective(self._model, operations), initial, is_deferred=self._model.defers_unknown(initial))
            yield _Partition(key, list(operations), search, search.run())

    def _turn(self, partition: _Partition) -> str:
        """Runs one partition's search for one time slice. If the search ended without a result, returns the reason. Otherwise returns an
        empty string.
        """
        next(partition.turns, None)
        return partition.search.undecided if partition.search.is_over else ""

    def _contradiction_verdict(self, contradiction: Hint, count: int) -> Verdict:
        sentence, operations = contradiction
        last = operations[-1]
        line = f" (line {last.line})" if last.line else ""
        message = f"process {last.process} {self._model.describe_operation(last)}{line}:\n{sentence}."
        finding = Finding(NAME, message, last.key, operations, omitted=len(self._history.operations) - len(operations))
        return self._verdict(Validity.INVALID, f"{self._counted(count)}: two operations contradict each other", count, (finding,))

    def _invalid(self, partition: _Partition, count: int) -> Verdict:
        initial = self._model.initial(partition.operations, self._history.facts)
        finding = explain(self._model, partition.key, partition.operations, partition.search, initial, self._is_late)
        reason = f"{self._counted(count)}: no order explains {_subject(partition.key)}"
        facts = {"longest_order": len(partition.search.best()), "in_partition": len(partition.operations)}
        return self._verdict(Validity.INVALID, reason, count, (finding,), facts)

    def _unknown(self, count: int) -> Verdict:
        reasons = list(dict.fromkeys(reason for _, reason in self._open))
        keys = ", ".join(_subject(key) for key, _ in self._open[:KEYS_NAMED_MAX])
        more = len(self._open) - KEYS_NAMED_MAX
        keys += f" and {more} more" if more > 0 else ""
        reason = f"{self._counted(count)}: undecided for {keys}, because a budget ran out or the history lacks information"
        return self._verdict(Validity.UNKNOWN, f"{reason} ({'; '.join(reasons[:KEYS_NAMED_MAX])})", count)

    def _counted(self, count: int) -> str:
        operations = len(self._history.operations)
        return f"{operations:,} operation{'s' * (operations != 1)} in {count:,} independent part{'s' * (count != 1)}"

    def _verdict(
        self, answer: Validity, reason: str, count: int, findings: tuple[Finding, ...] = (), more: dict[str, int] | None = None
    ) -> Verdict:
        operations = self._history.operations
        facts: dict[str, int | float | str] = {
            "operations": len(operations),
            "unknown_outcomes": sum(operation.outcome is Outcome.UNKNOWN for operation in operations),
            "failed": sum(operation.outcome is Outcome.FAILED for operation in operations),
            "partitions": count,
            "partitions_valid": self._valid_count,
            "partitions_open": len(self._open),
            "steps": self._steps,
            "states_max": self._states_max,
            "seconds": (self._now_ms() - self._started_ms) / 1000,
        }
        return Verdict(self._model.name, answer, f"{reason}.", findings, facts | (more or {}))


def _effective(model: Model, operations: Sequence[Operation]) -> list[Operation]:
    """Drops the operations that definitely had no effect: failed operations and reads without a response."""
    return [
        operation
        for operation in operations
        if operation.outcome is Outcome.OK or (operation.outcome is Outcome.UNKNOWN and not model.is_read(operation))
    ]


def _subject(key: Key) -> str:
    return "the object" if key is None else f"key {key!r}"
