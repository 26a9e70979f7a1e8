"""Searches for a linearization of one partition, using the algorithm of Wing and Gong (1993) with Lowe's linked list, cache and
partitioning (2017).

Invocations and returns form one doubly linked list in chronological order. The operations that can come next are those between the head and
the first return. An operation that is legal in the current state is *lifted*: it is appended to the order and removed from the list
together with its return. The search then restarts at the head. Reaching a return means that no operation was legal, so the search
backtracks by restoring the last lifted operation and continuing after it. When all operations are lifted, a linearization exists. A
configuration (a set of lifted operations and a state) is never explored twice.

This implementation adds the following:

- Indeterminate operations are not in the list, because none of them has to be lifted. They are tried only when no other operation is legal,
  and only if they change the state. Of two identical indeterminate operations, the earlier one is tried first.
- If the model defers the effect of indeterminate operations, they are in the list instead, and return as soon as they are invoked.
- If two paths reach the same configuration, and the first path used a subset of the indeterminate operations that the second used, the
  second path is not explored.
- A legal read that does not change the state is not a backtracking point, because placing it immediately cannot rule out a linearization.
- A model can report that an operation will never become legal, for example because revisions and tokens only increase.
- The set of lifted operations is stored as the length of the fully lifted prefix plus a bit set for the rest, so the size of a
  configuration does not depend on the length of the history.
"""

from collections.abc import Hashable, Iterator, Sequence
from itertools import pairwise

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.model import NEVER, Model, Undecided

STEPS_PER_TURN = 4096
"""The number of model steps after which a search yields control. Each time slice takes a few milliseconds, so the searches of all
partitions make progress.
"""


class Frame:
    """A frame of the backtracking stack. It holds one operation of the current order and the state of the search before that operation."""

    __slots__ = ("bits", "is_final", "is_unknown", "low", "number", "parent", "state", "used")

    def __init__(self, search: Search, number: int, *, is_unknown: bool, is_final: bool) -> None:
        self.parent = search.top
        self.number = number
        """The index of the operation in `Search.known` or `Search.unknown`."""
        self.is_unknown = is_unknown
        self.is_final = is_final
        """True if no alternative to this operation needs to be tried."""
        self.state, self.low, self.bits, self.used = search.state, search.low, search.bits, search.used


class Search:
    """A search for a linearization. The operations must be in invocation order and must not include failed operations.

    Iterate over `run()` until it ends or the budget runs out, and then read `linearizable`.
    """

    def __init__(self, model: Model, operations: Sequence[Operation], initial: Hashable, *, is_deferred: bool = False) -> None:
        self.linearizable: bool | None = None
        """Whether the operations are linearizable, or None while that is unknown. It stays None if the search ends inconclusively, in which
        case `undecided` holds the reason.
        """
        self.undecided = ""
        self.is_over = False
        self.steps = 0
        self.seen_count = 0
        """The number of search states in the cache. The cache accounts for most of the memory use."""
        self.stuck_at = -1
        """The position in the history of the latest return event at which the search got stuck. If the search fails, operations invoked
        after that position are irrelevant to the failure.
        """
        self.known = [operation for operation in operations if is_deferred or operation.outcome is Outcome.OK]
        self.unknown = [operation for operation in operations if not is_deferred and operation.outcome is Outcome.UNKNOWN]
        self._step = model.step
        self._is_read = [model.is_read(operation) for operation in self.known]
        self._duplicates = _duplicates(self.unknown)
        self._head = 2 * len(self.known)
        self._following, self._preceding = _linked(self.known)
        self._seen: dict[tuple[int, int, Hashable], int | tuple[int, ...]] = {}
        # The current position of the search consists of the model's state, the operations ordered so far, and the next candidate.
        self.top: Frame | None = None
        self.state = initial
        self.low, self.bits, self.used = 0, 0, 0
        self._lifted = 0
        self._entry, self._candidate = self._following[self._head], 0
        self._best: tuple[int, Frame | None] = (0, None)

    def run(self) -> Iterator[None]:
        """Runs the search, and yields after every STEPS_PER_TURN model steps."""
        operations, following, step = self.known, self._following, self._step
        pause = STEPS_PER_TURN
        while self._lifted < len(operations):
            if self.steps >= pause:
                pause = self.steps + STEPS_PER_TURN
                yield
            state, entry = self.state, self._entry
            moved = hopeless = False
            steps = 0
            while not entry & 1:
                steps += 1
                fits, reached = step(state, operations[entry >> 1])
                if fits:
                    moved = self._lift(entry, reached)
                    # A legal read needs no alternatives to be tried, and placing this one leads to a configuration that is already known to
                    # fail.
                    hopeless = not moved and reached is state and self._is_read[entry >> 1]
                    if moved or hopeless:
                        break
                elif reached is NEVER:
                    hopeless = True
                    self.stuck_at = max(self.stuck_at, _return_position(operations[entry >> 1]))
                    break
                entry = following[entry]
            self.steps += steps
            if moved or (not hopeless and self._lift_unknown(entry)):
                continue
            if not self._backtrack():
                self.linearizable, self.is_over = None if self.undecided else False, True
                return
        self._best = (self._lifted, self.top)
        self.linearizable = self.is_over = True

    def best(self) -> list[Operation]:
        """Returns the longest valid order found so far, measured by the number of successful operations in it."""
        order: list[Operation] = []
        frame = self._best[1]
        while frame is not None:
            order.append((self.unknown if frame.is_unknown else self.known)[frame.number])
            frame = frame.parent
        return order[::-1]

    def _lift(self, entry: int, reached: Hashable) -> bool:
        """Appends a legal operation to the order. Returns False if the resulting configuration was already explored."""
        number = entry >> 1
        bits, low = self.bits | 1 << (number - self.low), self.low
        if bits & 1:
            gone = (bits ^ (bits + 1)).bit_length() - 1
            low, bits = low + gone, bits >> gone
        if not self._is_new((low, bits, reached), self.used):
            return False
        self.top = Frame(self, number, is_unknown=False, is_final=self._is_read[number] and reached is self.state)
        self.state, self.low, self.bits = reached, low, bits
        self._lifted += 1
        following, preceding = self._following, self._preceding
        for node in (entry, entry + 1):
            before, after = preceding[node], following[node]
            following[before], preceding[after] = after, before
        self._entry, self._candidate = following[self._head], 0
        return True

    def _lift_unknown(self, entry: int) -> bool:
        """Tries to append an operation with an unknown outcome to the order, and returns True on success.

        This is the fallback when the model rejects every successful operation that was invoked before the given return event (`entry`).
        Only operations that change the state are tried.
        """
        limit = _return_position(self.known[entry >> 1])
        self.stuck_at = max(self.stuck_at, limit)
        used = self.used
        for candidate in range(self._candidate, len(self.unknown)):
            operation, duplicate = self.unknown[candidate], self._duplicates[candidate]
            if operation.called > limit:
                break
            if used >> candidate & 1 or (duplicate >= 0 and not used >> duplicate & 1):
                continue
            self.steps += 1
            try:
                fits, reached = self._step(self.state, operation)
            except Undecided as undecided:
                self.undecided = str(undecided)
                continue
            now_used = used | 1 << candidate
            if fits and reached != self.state and self._is_new((self.low, self.bits, reached), now_used):
                self.top = Frame(self, candidate, is_unknown=True, is_final=False)
                self.state, self.used = reached, now_used
                self._entry, self._candidate = self._following[self._head], 0
                return True
        return False

    def _backtrack(self) -> bool:
        """Backtracks to the last operation that has an alternative and continues after it. Returns False if there is none."""
        if self._lifted > self._best[0]:
            self._best = (self._lifted, self.top)
        while (frame := self.top) is not None:
            self.top = frame.parent
            self.state, self.low, self.bits, self.used = frame.state, frame.low, frame.bits, frame.used
            if frame.is_unknown:
                self._candidate = frame.number + 1
                self._entry = self._following[self._head]
                while not self._entry & 1:
                    self._entry = self._following[self._entry]
                return True
            self._lifted -= 1
            entry = 2 * frame.number
            following, preceding = self._following, self._preceding
            for node in (entry + 1, entry):
                following[preceding[node]] = preceding[following[node]] = node
            if not frame.is_final:
                self._entry, self._candidate = following[entry], 0
                return True
        return False

    def _is_new(self, key: tuple[int, int, Hashable], used: int) -> bool:
        """Adds a search state (`key`) to the cache. The `used` argument is the bit set of indeterminate operations that were used to reach
        the state. Returns False if the state was already reached with a subset of those operations.
        """
        before = self._seen.get(key)
        if before is None:
            self._seen[key] = used
        elif isinstance(before, int):
            if before & used == before:
                return False
            self._seen[key] = used if before & used == used else (before, used)
        else:
            if any(fewer & used == fewer for fewer in before):
                return False
            self._seen[key] = (*(other for other in before if other & used != used), used)
        self.seen_count += 1
        return True


def _return_position(operation: Operation) -> int:
    return operation.called if operation.returned is None else operation.returned


def _linked(operations: Sequence[Operation]) -> tuple[list[int], list[int]]:
    """Builds the doubly linked list. Node 2i is the invocation of operation i, and 2i + 1 is its return. The head and tail come last."""
    times = [(operation.called, 2 * number) for number, operation in enumerate(operations)]
    times += [(_return_position(operation), 2 * number + 1) for number, operation in enumerate(operations)]
    head = len(times)
    order = [head, *(node for _, node in sorted(times)), head + 1]
    following, preceding = [head + 1] * (head + 2), [head] * (head + 2)
    for node, after in pairwise(order):
        following[node], preceding[after] = after, node
    return following, preceding


def _duplicates(unknown: Sequence[Operation]) -> list[int]:
    """Returns, for each operation, the index of the previous identical operation, or -1."""
    latest: dict[tuple[object, ...], int] = {}
    duplicates = []
    for number, operation in enumerate(unknown):
        does = (operation.function, operation.key, operation.argument)
        duplicates.append(latest.get(does, -1))
        latest[does] = number
    return duplicates
