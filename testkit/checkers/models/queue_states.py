"""The two representations of the queue model's state.

`OrderedQueue` is the plain specification. It fixes the order of concurrent enqueues at once, and a wrong order is noticed only at the
dequeue, so the cost of a search grows exponentially with the length of the queue. `PartiallyOrderedQueue` leaves that order open. It
accepts the same histories, provided that no value is enqueued twice (Henzinger, Sezgin and Vafeiadis, 2013).
"""

import sys
from bisect import bisect
from collections.abc import Hashable, Sequence
from itertools import pairwise
from typing import NamedTuple

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.model import Step

VALUES_SHOWN_MAX = 8
"""The maximum number of values shown in the description of a state."""
NO_RESPONSE = sys.maxsize
"""The return position of an enqueue with an unknown outcome. Such an enqueue precedes no other operation."""


class OrderedQueue(NamedTuple):
    values: tuple[Hashable, ...]

    def step(self, operation: Operation) -> Step:
        if operation.function == "enqueue":
            return True, OrderedQueue((*self.values, operation.argument))
        if not self.values:
            return operation.outcome is not Outcome.OK or operation.result is None, self
        return operation.outcome is not Outcome.OK or self.values[0] == operation.result, OrderedQueue(self.values[1:])

    def describe(self) -> str:
        return _describe(self.values)


class Entry(NamedTuple):
    """A value, with the positions in the history at which its enqueue was invoked and returned."""

    called: int
    returned: int
    value: Hashable


class PartiallyOrderedQueue(NamedTuple):
    """A queue of distinct values, in which one value is ahead of another only if its enqueue returned before the other was invoked."""

    entries: tuple[Entry, ...]
    """The entries in invocation order, so that the order in which the search applied the enqueues does not matter."""
    observed: frozenset[Hashable]
    """The results of all dequeues in the history. An enqueue without a response matters only if its value is among them."""
    unanswered: int = 0
    """The number of dequeues without a response that have not removed a value yet. They remove one when it is in the way."""

    def step(self, operation: Operation) -> Step:
        if operation.function == "enqueue":
            return True, self._enqueue(operation)
        if operation.outcome is not Outcome.OK:
            return True, self._replace(unanswered=self.unanswered + 1)
        if operation.result is None:
            return self._remove_ahead_of(NO_RESPONSE, self.entries)
        for index, entry in enumerate(self.entries):
            if entry.value == operation.result:
                return self._remove_ahead_of(entry.called, self.entries[:index], self.entries[index + 1 :])
        return False, self

    def describe(self) -> str:
        words = _describe(self.values)
        if any(first.returned > second.called for first, second in pairwise(self.entries)):
            words += " (concurrent enqueues in any order)"
        if self.entries and self.unanswered:
            words += f", of which up to {min(self.unanswered, len(self.entries))} may have been dequeued without a response"
        return words

    @property
    def values(self) -> tuple[Hashable, ...]:
        return tuple(entry.value for entry in self.entries)

    def _enqueue(self, operation: Operation) -> PartiallyOrderedQueue:
        if operation.outcome is not Outcome.OK and operation.argument not in self.observed:
            return self
        returned = operation.returned if operation.outcome is Outcome.OK else None
        entry = Entry(operation.called, NO_RESPONSE if returned is None else returned, operation.argument)
        index = bisect(self.entries, entry.called, key=lambda other: other.called)
        return PartiallyOrderedQueue((*self.entries[:index], entry, *self.entries[index:]), self.observed, self.unanswered)

    def _remove_ahead_of(self, position: int, earlier: tuple[Entry, ...], later: tuple[Entry, ...] = ()) -> Step:
        """Lets unanswered dequeues remove the `earlier` entries that returned before `position`. The step is illegal if too few remain."""
        kept = tuple(entry for entry in earlier if entry.returned >= position)
        unanswered = self.unanswered - (len(earlier) - len(kept))
        if unanswered < 0 or len(kept) + len(later) == len(self.entries):
            return unanswered >= 0, self
        return True, PartiallyOrderedQueue(kept + later, self.observed, unanswered)


def initial_queue(values: tuple[Hashable, ...], operations: Sequence[Operation]) -> OrderedQueue | PartiallyOrderedQueue:
    """Returns the state of a queue that holds `values`, in the cheapest representation that is exact for the operations."""
    enqueued = [*values, *(each.argument for each in operations if each.function == "enqueue" and each.outcome is not Outcome.FAILED)]
    if len(set(enqueued)) < len(enqueued):
        return OrderedQueue(values)
    entries = tuple(Entry(position, position, value) for position, value in enumerate(values, start=-len(values)))
    return PartiallyOrderedQueue(entries, frozenset(each.result for each in operations if each.function == "dequeue"))


def _describe(values: Sequence[Hashable]) -> str:
    more = len(values) - VALUES_SHOWN_MAX
    shown = ", ".join(repr(value) for value in values[:VALUES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
    return f"holds {shown}" if values else "is empty"
