"""Finds simple proofs, based on one or two operations, that the result of a `get` is impossible in every order."""

from collections.abc import Iterator, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.keyvalue import partitions
from quorate.testkit.checkers.models.keyvalue.operations import all_steps, swap_argument
from quorate.testkit.checkers.models.keyvalue.state import StoreState, encoded
from quorate.testkit.checkers.models.model import Hint


def explain_get(get: Operation, operations: Sequence[Operation], initial: StoreState) -> Hint | None:
    """Returns a pair: the reason why the result of a `get` is impossible, and the operations that prove it. Returns None if there is no
    simple proof.
    """
    assert get.key is not None, get
    key = encoded(get.key)
    if get.result is None:
        return _lost_put(get, key, operations)
    value = get.result[0] if isinstance(get.result, tuple) else get.result
    found = initial.find(key)
    if found is not None and found[1] == value:
        return None
    writers = [operation for operation in operations if value in partitions.values(operation)]
    if not writers:
        return f"{value!r} was never written", ()
    if all(writer.outcome is Outcome.FAILED for writer in writers):
        return f"{value!r} was written only by an operation that failed", (writers[0],)
    if any(writer.outcome is Outcome.UNKNOWN for writer in writers):
        return None
    last = max(writer.returned or 0 for writer in writers)
    for other in _changes(key, operations, get):
        if last < other.called and other not in writers:
            done = "deleted" if other.function == "delete" else f"set to {other.argument!r}"
            return f"the key was {done} after {value!r} was written, and that change was acknowledged before this read began", (other,)
    return None


def _lost_put(get: Operation, key: bytes, operations: Sequence[Operation]) -> Hint | None:
    """Explains a `get` that found its key absent. Looks for an earlier acknowledged `put` of the key such that no deletion could have
    happened between the `put` and the `get`.
    """
    deleters = [operation for operation in operations if operation.outcome is not Outcome.FAILED and _may_delete(operation)]
    for put in _changes(key, operations, get):
        between = (each for each in deleters if each.called < (get.returned or 0) and (each.returned is None or each.returned > put.called))
        if put.function == "put" and not any(between):
            return f"{put.argument!r} was written and acknowledged before this read began, and was never deleted", (put,)
    return None


def _changes(key: bytes, operations: Sequence[Operation], get: Operation) -> Iterator[Operation]:
    """Yields the unconditional puts and deletions of a key that completed before the given read (`get`) was invoked."""
    for operation in operations:
        is_before = operation.outcome is Outcome.OK and operation.returned is not None and operation.returned < get.called
        if is_before and operation.function in ("put", "delete") and operation.key is not None and encoded(operation.key) == key:
            yield operation


def _may_delete(operation: Operation) -> bool:
    match operation.function:
        case "delete" | "delete_range":
            return True
        case "cas" | "cas_revision":
            return swap_argument(operation)[1] is None
        case "txn":
            return any(one[0] in ("delete", "delete_range") for one in all_steps(operation.argument))
    return False
