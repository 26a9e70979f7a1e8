"""The FIFO queue model: values are dequeued in the order in which they were enqueued, and each value is dequeued at most once.

| function | argument | result |
|---|---|---|
| enqueue | the value | None (True and the value itself are also accepted) |
| dequeue | None | the value, or None if the queue was empty |

Each key is a separate queue. In the history's metadata (`History.facts`), `initial` is the tuple of values that a queue starts with, oldest
first.
"""

from collections.abc import Hashable, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.model import Hint, Model, Step, initial_value, with_outcome
from quorate.testkit.checkers.models.queue_states import OrderedQueue, PartiallyOrderedQueue, initial_queue


class Queue(Model):
    name = "queue"
    summary = "first-in-first-out queues: enqueue and dequeue"
    functions: Mapping[str, str] = {
        "enqueue": "the value -> nothing",
        "dequeue": "no argument -> the value, or nothing if the queue was empty",
    }

    def check(self, operation: Operation) -> None:
        if operation.function == "dequeue":
            if operation.argument is not None:
                raise ValueError(f"`dequeue` takes no argument, got {operation.argument!r:.100}")
            return
        if operation.argument is None:
            raise ValueError("the argument of `enqueue` must not be null, because null is the result of a dequeue from an empty queue")
        if operation.result is not None and operation.result is not True and operation.result != operation.argument:
            raise ValueError(f"the result of `enqueue` must be null, true or the enqueued value, got {operation.result!r:.100}")

    def is_read(self, operation: Operation) -> bool:
        return operation.function == "dequeue" and operation.result is None and operation.outcome is Outcome.OK

    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        values = initial_value(operations, facts)
        if not isinstance(values, tuple | None):
            raise ValueError(f"the initial value of a queue must be a tuple of values, got {values!r:.100}")
        return initial_queue(values or (), operations)

    def defers_unknown(self, initial: Hashable) -> bool:
        return isinstance(initial, PartiallyOrderedQueue)

    def step(self, state: Hashable, operation: Operation) -> Step:
        return _queue(state).step(operation)

    def describe_state(self, state: Hashable) -> str:
        return _queue(state).describe()

    def describe_operation(self, operation: Operation) -> str:
        if operation.function == "enqueue":
            return with_outcome(operation, f"enqueued {operation.argument!r}")
        if operation.outcome is not Outcome.OK:
            return with_outcome(operation, "dequeued")
        return "found the queue empty" if operation.result is None else f"dequeued {operation.result!r}"

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains a dequeue of a value that was not available, or a dequeue that passed over a value that was dequeued later."""
        if stuck.function != "dequeue" or stuck.returned is None:
            return None
        queue, value, position = _queue(initial), stuck.result, stuck.called
        if value is not None:
            entered = [each for each in operations if each.function == "enqueue" and each.argument == value]
            possible = [each for each in entered if each.outcome is not Outcome.FAILED]
            if value not in queue.values:
                if not entered:
                    return f"{value!r} was never enqueued", ()
                if not possible:
                    return f"{value!r} was enqueued only by an operation that failed", (entered[0],)
                if possible[0].called > stuck.returned:
                    return f"{value!r} was enqueued only later", (possible[0],)
            others = [each for each in operations if each.function == "dequeue" and each.result == value and each is not stuck]
            if len(others) >= len(possible) + queue.values.count(value):
                return f"{value!r} was dequeued more often than it was enqueued", (others[0],)
            if not possible:
                return None
            position = possible[0].called
        return _passed_over(operations, position, stuck.returned) if isinstance(queue, PartiallyOrderedQueue) else None


def _passed_over(operations: Sequence[Operation], start: int, end: int) -> Hint | None:
    """Finds a value that was in the queue from before the position `start` until after `end`. The values must be distinct."""
    succeeded = [each for each in operations if each.outcome is Outcome.OK]
    later = {each.result: each for each in succeeded if each.function == "dequeue" and each.called > end}
    for each in succeeded:
        if each.function == "enqueue" and each.returned is not None and each.returned < start and each.argument in later:
            return f"{each.argument!r} was enqueued earlier and dequeued only later", (each, later[each.argument])
    return None


def _queue(state: Hashable) -> OrderedQueue | PartiallyOrderedQueue:
    assert isinstance(state, OrderedQueue | PartiallyOrderedQueue), state
    return state
