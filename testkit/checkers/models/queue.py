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

VALUES_SHOWN_MAX = 8
"""The maximum number of values shown in the description of a state."""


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
        return values or ()

    def step(self, state: Hashable, operation: Operation) -> Step:
        assert isinstance(state, tuple), state
        if operation.function == "enqueue":
            return True, (*state, operation.argument)
        if operation.outcome is not Outcome.OK:
            return True, state[1:]
        if not state or operation.result is None:
            return not state and operation.result is None, state
        return state[0] == operation.result, state[1:]

    def describe_state(self, state: Hashable) -> str:
        assert isinstance(state, tuple), state
        more = len(state) - VALUES_SHOWN_MAX
        values = ", ".join(repr(value) for value in state[:VALUES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
        return f"holds {values}" if state else "is empty"

    def describe_operation(self, operation: Operation) -> str:
        if operation.function == "enqueue":
            return with_outcome(operation, f"enqueued {operation.argument!r}")
        if operation.outcome is not Outcome.OK:
            return with_outcome(operation, "dequeued")
        return "found the queue empty" if operation.result is None else f"dequeued {operation.result!r}"

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains a dequeue of a value that was never enqueued, or that was dequeued more often than it was enqueued. Returns None for any
        other failure.
        """
        if stuck.function != "dequeue" or stuck.result is None:
            return None
        assert isinstance(initial, tuple), initial
        value = stuck.result
        entered = [each for each in operations if each.function == "enqueue" and each.argument == value]
        possible = [each for each in entered if each.outcome is not Outcome.FAILED]
        if not possible and value not in initial:
            if entered:
                return f"{value!r} was enqueued only by an operation that failed", (entered[0],)
            return f"{value!r} was never enqueued", ()
        others = [each for each in operations if each.function == "dequeue" and each.result == value and each is not stuck]
        if len(others) >= len(possible) + initial.count(value):
            return f"{value!r} was dequeued more often than it was enqueued", (others[0],)
        return None
