"""The register models. A register holds one value, and the `cas` model adds compare-and-swap.

| function | argument | result |
|---|---|---|
| read | None | the value |
| write | the value | None |
| cas (model `cas` only) | (expected, new) | whether the swap succeeded |

Each key is a separate register. In the history's metadata (`History.facts`), `initial` is the value before the first write, and defaults to
None. If keys have different initial values, `initial_by_key` lists them as ((key, value), ...).
"""

from collections.abc import Hashable, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.model import Hint, Model, Step, initial_value, with_outcome


class Register(Model):
    """A read-write register."""

    name = "register"
    summary = "registers: read and write"
    functions: Mapping[str, str] = {"read": "no argument -> the value", "write": "the value -> nothing"}

    def check(self, operation: Operation) -> None:
        if operation.function == "read" and operation.argument is not None:
            raise ValueError(f"`read` takes no argument, got {operation.argument!r}")

    def is_read(self, operation: Operation) -> bool:
        return operation.function == "read"

    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        return initial_value(operations, facts)

    def step(self, state: Hashable, operation: Operation) -> Step:
        if operation.function == "write":
            return True, operation.argument
        return operation.result == state or operation.outcome is not Outcome.OK, state

    def describe_state(self, state: Hashable) -> str:
        return f"is {state!r}"

    def describe_operation(self, operation: Operation) -> str:
        if operation.function == "read":
            return f"read {operation.result!r}" if operation.outcome is Outcome.OK else with_outcome(operation, "read")
        return with_outcome(operation, f"wrote {operation.argument!r}")

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains why the result of a read is impossible. Four cases are recognized: the value was never written, its only write failed,
        it was written after the read, or it had already been overwritten.
        """
        value = stuck.result
        if stuck.function != "read" or stuck.outcome is not Outcome.OK or value == initial:
            return None
        writers = [operation for operation in operations if self._written(operation) == (value,)]
        if not writers:
            return f"{value!r} was never written", ()
        if all(writer.outcome is Outcome.FAILED for writer in writers):
            return f"{value!r} was written only by an operation that failed", (writers[0],)
        if all(stuck.returned is not None and writer.called > stuck.returned for writer in writers if writer.outcome is not Outcome.FAILED):
            return f"{value!r} was not written until later", (writers[0],)
        return self._overwritten(stuck, operations, writers)

    def _overwritten(self, stuck: Operation, operations: Sequence[Operation], writers: Sequence[Operation]) -> Hint | None:
        """Finds a write that overwrote the value before the rejected read (`stuck`) began."""
        if any(writer.outcome is Outcome.UNKNOWN for writer in writers):
            return None
        last = max(writer.returned or 0 for writer in writers)
        for operation in operations:
            is_between = last < operation.called and operation.returned is not None and operation.returned < stuck.called
            written = self._written(operation) if operation.outcome is Outcome.OK else ()
            if written and is_between:
                return f"{written[0]!r} was written after {stuck.result!r} and was acknowledged before this read began", (operation,)
        return None

    def _written(self, operation: Operation) -> tuple[object, ...]:
        """Returns a one-element tuple with the value that the operation would write, or an empty tuple if the operation definitely writes
        nothing.
        """
        return (operation.argument,) if operation.function == "write" else ()


class CasRegister(Register):
    """A register that also supports compare-and-swap."""

    name = "cas"
    summary = "registers: read, write and compare-and-swap"
    functions = {**Register.functions, "cas": "(expected, new) -> whether the swap succeeded"}

    def check(self, operation: Operation) -> None:
        super().check(operation)
        if operation.function == "cas":
            if not isinstance(operation.argument, tuple) or len(operation.argument) != 2:
                raise ValueError(f"the argument of `cas` must be (expected, new), got {operation.argument!r}")
            if operation.outcome is Outcome.OK and not isinstance(operation.result, bool):
                raise ValueError(f"the result of `cas` must be true or false, got {operation.result!r}")

    def is_read(self, operation: Operation) -> bool:
        return operation.function == "read" or operation.result is False

    def step(self, state: Hashable, operation: Operation) -> Step:
        if operation.function != "cas":
            return super().step(state, operation)
        expected, new = _pair(operation)
        succeeds = state == expected
        return succeeds is operation.result or operation.outcome is not Outcome.OK, new if succeeds else state

    def describe_operation(self, operation: Operation) -> str:
        if operation.function != "cas":
            return super().describe_operation(operation)
        expected, new = _pair(operation)
        if operation.outcome is Outcome.OK:
            return f"{'swapped' if operation.result else 'did not swap'} {expected!r} for {new!r}"
        return with_outcome(operation, f"tried to swap {expected!r} for {new!r}")

    def _written(self, operation: Operation) -> tuple[object, ...]:
        if operation.function == "cas" and operation.result is not False:
            return _pair(operation)[1:]
        return super()._written(operation)


def _pair(operation: Operation) -> tuple[object, object]:
    """Returns the (expected, new) argument of a cas, which `check` has already validated."""
    pair: tuple[object, object] = operation.argument  # type: ignore[assignment]
    return pair
