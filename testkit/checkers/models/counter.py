"""The counter model: no increment is lost or counted twice.

| function | argument | result |
|---|---|---|
| increment | None | None, or the new value |
| add | the amount, which can be negative | None, or the new value |
| read | None | the value |

Each key is a separate counter. A counter starts at 0, unless the history's metadata (`History.facts`) gives a starting value for all keys
in `initial` or for individual keys in `initial_by_key`.
"""

from collections.abc import Hashable, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.model import Hint, Model, Step, initial_value, with_outcome


class Counter(Model):
    name = "counter"
    summary = "counters: increment, add and read"
    functions: Mapping[str, str] = {
        "increment": "no argument -> nothing, or the new value",
        "add": "the amount -> nothing, or the new value",
        "read": "no argument -> the value",
    }

    def check(self, operation: Operation) -> None:
        if operation.function == "add" and type(operation.argument) is not int:
            raise ValueError(f"the argument of `add` must be an integer, got {operation.argument!r:.100}")
        if operation.function != "add" and operation.argument is not None:
            raise ValueError(f"`{operation.function}` takes no argument, got {operation.argument!r:.100}")
        is_read = operation.function == "read"
        if operation.outcome is Outcome.OK and type(operation.result) is not int and (is_read or operation.result is not None):
            raise ValueError(f"the result of `{operation.function}` must be an integer, got {operation.result!r:.100}")

    def is_read(self, operation: Operation) -> bool:
        return operation.function == "read"

    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        value = initial_value(operations, facts)
        if not isinstance(value, int | None):
            raise ValueError(f"the initial value of a counter must be an integer, got {value!r:.100}")
        return value or 0

    def step(self, state: Hashable, operation: Operation) -> Step:
        assert isinstance(state, int), state
        value = state
        if operation.function != "read":
            value += _amount(operation)
        return operation.result is None or operation.result == value, value

    def describe_state(self, state: Hashable) -> str:
        return f"is {state}"

    def describe_operation(self, operation: Operation) -> str:
        received = "" if operation.result is None else f" and received {operation.result}"
        if operation.function == "read":
            return with_outcome(operation, f"read {operation.result}" if operation.result is not None else "read")
        return with_outcome(operation, f"added {_amount(operation)}{received}")

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains a read whose value is outside the range that the completed and attempted additions could produce. Returns None for any
        other failure.
        """
        if stuck.function != "read" or stuck.returned is None or not isinstance(initial, int):
            return None
        least = most = initial
        for operation in operations:
            if operation.function == "read" or operation.outcome is Outcome.FAILED or operation.called > stuck.returned:
                continue
            amount = _amount(operation)
            is_certain = operation.returned is not None and operation.returned < stuck.called
            least += amount if is_certain else min(0, amount)
            most += amount if is_certain else max(0, amount)
        assert isinstance(stuck.result, int), stuck
        if stuck.result < least:
            return f"the additions acknowledged before the read give a total of at least {least}", ()
        if stuck.result > most:
            return f"the additions invoked by then give a total of at most {most}", ()
        return None


def _amount(operation: Operation) -> int:
    amount = 1 if operation.function == "increment" else operation.argument
    assert isinstance(amount, int), operation
    return amount
