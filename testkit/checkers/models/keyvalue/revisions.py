"""Finds contradictory revisions across all keys, regardless of how the keys are partitioned.

The store numbers its writes in order, and these numbers are the revisions. Two writes therefore never share a revision, and a key's
revision always belongs to a write that modified that key. If operation B is invoked after operation A has returned, the revision of B is
never lower than that of A.
"""

from collections.abc import Iterator, Mapping, Sequence

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.keyvalue.operations import all_comparisons, bounds, executed_steps, range_result, swap_argument
from quorate.testkit.checkers.models.keyvalue.partitions import named_keys
from quorate.testkit.checkers.models.keyvalue.state import encoded
from quorate.testkit.checkers.models.model import Hint


def are_used(operations: Sequence[Operation]) -> bool:
    """Returns True if any result contains a revision or version, or if any condition depends on one."""
    return any(_compares_revisions(operation) or any(True for _ in _returned_revisions(operation)) for operation in operations)


def contradiction(operations: Sequence[Operation]) -> Hint | None:
    """Returns two operations whose revisions contradict each other, or None."""
    events: list[tuple[int, bool, Operation]] = []
    for operation in operations:
        if operation.outcome is Outcome.OK and operation.returned is not None:
            events += [(operation.called, False, operation), (operation.returned, True, operation)]
    events.sort(key=lambda event: event[0])
    highest: tuple[int, Operation] | None = None
    before: dict[int, tuple[int, Operation] | None] = {}
    writers: dict[int, Operation] = {}
    for _, is_return, operation in events:
        if not is_return:
            before[operation.called] = highest
            continue
        earlier = before.pop(operation.called)
        at, is_write = _store_revision(operation)
        if at is not None and earlier is not None and (at < earlier[0] or (is_write and at == earlier[0])):
            process, line = earlier[1].process, f" (line {earlier[1].line})" if earlier[1].line else ""
            return f"it has revision {at}, although process {process}{line} had received revision {earlier[0]} before it began", (
                earlier[1],
                operation,
            )
        if is_write and at is not None:
            if at in writers:
                return f"it has revision {at}, the same as another write", (writers[at], operation)
            writers[at] = operation
        for revision in _returned_revisions(operation):
            if highest is None or revision > highest[0]:
                highest = revision, operation
    return _wrong_key(operations, writers)


def _wrong_key(operations: Sequence[Operation], writers: Mapping[int, Operation]) -> Hint | None:
    """Finds a read that reports an impossible revision for a key. A revision is impossible if the write at that revision did not modify the
    key.
    """
    for operation in operations:
        for key, revision in _revisions_of_keys(operation):
            writer = writers.get(revision)
            if writer is not None and encoded(key) not in named_keys(writer)[0]:
                return f"it saw {key!r} at revision {revision}, but that revision belongs to a write to other keys", (writer, operation)
    return None


def _store_revision(operation: Operation) -> tuple[int | None, bool]:
    """Returns a pair: the store's revision as reported in the response, and whether the operation definitely modified the store."""
    function, result = operation.function, operation.result
    if function == "put":
        return (result if isinstance(result, int) else None), True
    if function == "get" or not isinstance(result, tuple):
        return None, False
    revision = result[-1]
    if not isinstance(revision, int) or isinstance(revision, bool):
        return None, False
    match function:
        case "delete" | "delete_range":
            return revision, result[0] > 0
        case "cas" | "cas_revision":
            return revision, result[0] is True and swap_argument(operation)[1] is not None
        case "txn":
            return revision, _certainly_writes(operation)
    return revision, False


def _certainly_writes(operation: Operation) -> bool:
    """Returns True if the executed branch of a transaction writes a key and does not delete that key afterwards."""
    put: set[bytes] = set()
    for (kind, *arguments), _ in executed_steps(operation.argument, operation.result):
        match kind:
            case "put":
                put.add(encoded(arguments[0]))
            case "delete":
                put.discard(encoded(arguments[0]))
            case "delete_range":
                start, end, _ = bounds("delete_range", tuple(arguments))
                put = {key for key in put if key < start or (end and key >= end)}
    return bool(put)


def _returned_revisions(operation: Operation) -> Iterator[int]:
    """Yields every revision in the response."""
    if operation.outcome is not Outcome.OK:
        return
    own, _ = _store_revision(operation)
    if own is not None:
        yield own
    for _, revision in _revisions_of_keys(operation):
        yield revision


def _revisions_of_keys(operation: Operation) -> Iterator[tuple[object, int]]:
    """Yields every key in the response with its revision."""
    if operation.outcome is not Outcome.OK:
        return
    result = operation.result
    if operation.function == "get":
        yield from _of_item(operation.key, result)
    elif operation.function in ("range", "prefix"):
        yield from _of_items(result)
    elif operation.function == "txn":
        for one, answer in executed_steps(operation.argument, result):
            if one[0] == "get":
                yield from _of_item(one[1], answer)
            elif one[0] in ("range", "prefix"):
                yield from _of_items(answer)


def _of_item(key: object, answer: object) -> Iterator[tuple[object, int]]:
    if isinstance(answer, tuple):
        yield key, answer[1]


def _of_items(answer: object) -> Iterator[tuple[object, int]]:
    for item in range_result(answer)[0]:
        if len(item) == 4 and isinstance(item[2], int):
            yield item[0], item[2]


def _compares_revisions(operation: Operation) -> bool:
    """Returns True if the operation has a condition that depends on a revision or version, rather than only on a key's value or
    existence.
    """
    if operation.function == "cas_revision":
        return True
    if operation.function != "txn":
        return False
    comparisons = all_comparisons(operation.argument)
    return any(target != "value" and (target != "version" or operand != 0) for target, *_, operand in comparisons)
