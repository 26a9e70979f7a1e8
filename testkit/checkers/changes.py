"""Extracts what each key-value operation in a history wrote and read, and at which revisions.

The supported operations are those of the `kv` model (see `models.keyvalue`) plus `write`. A `write` is a put with the argument (session,
sequence, value), and a client can retry it with the same session and sequence. Results without revisions are ignored.

An operation without a response might have made any of the changes that it requested, including those in either branch of a transaction. A
range deletion might have deleted any key in its range.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from quorate.cluster.kv_api.commands import prefix
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome

Key = str | bytes
Bounds = tuple[bytes, bytes]
"""The half-open interval [start, end). An empty end means that there is no upper bound."""

FORMS = {
    "put": "key, value -> revision",
    "write": "key, (session, sequence, value) -> revision",
    "delete": "key -> (deleted, revision)",
    "delete_range": "(start, end, limit) -> (deleted, revision)",
    "cas": "key, (expected, value) -> (succeeded, revision)",
    "cas_revision": "key, (expected, value) -> (succeeded, revision)",
    "get": "key -> nothing or (value, revision, version)",
    "range": "(start, end, limit) -> (((key, value, revision, version), ...), total, revision)",
    "prefix": "(prefix, limit) -> (items, total, revision)",
    "txn": "(comparisons, then, otherwise) -> (succeeded, results, revision)",
}


class Change(NamedTuple):
    kind: str
    """Either "put" or "delete"."""
    key: Key
    value: object
    """The new value, or None for a deletion."""


class Observation(NamedTuple):
    """The result of a read for one key."""

    key: Key
    revision: int
    """The revision that wrote the value, or 0 if the key was absent."""
    value: object


@dataclass(slots=True)
class Access:
    """A summary of what one operation read and wrote, as far as its response shows."""

    operation: Operation
    changes: list[Change] = field(default_factory=list)
    """The changes that the operation made. For an indeterminate or failed operation, the changes that it requested."""
    deleted_ranges: list[Bounds] = field(default_factory=list)
    """The ranges in which the operation deleted, or may have deleted, some keys."""
    observations: list[Observation] = field(default_factory=list)
    read_ranges: list[Bounds] = field(default_factory=list)
    """The key ranges that the operation read completely. If a key in these ranges has no entry in `observations`, the key did not exist."""
    revision: int = 0
    """The revision that the operation created. If the operation changed nothing, this is the store's revision at the time. It is 0 if the
    revision is unknown.
    """

    @property
    def wrote(self) -> bool:
        return bool(self.changes or self.deleted_ranges)

    @property
    def command(self) -> object:
        """A value that identifies the command. Retries with the same (session, sequence) share an identifier, and every other operation has
        a unique identifier.
        """
        operation = self.operation
        return as_tuple(operation.argument)[:2] if operation.function == "write" else operation.called

    def may_delete(self, key: Key) -> bool:
        return any(change.key == key and change.kind == "delete" for change in self.changes) or within(key, self.deleted_ranges)


def accesses(history: History, others: tuple[str, ...] = ()) -> Iterator[Access]:
    """Yields an `Access` for each operation, skipping the functions that the `others` argument lists. Raises BadHistory for a malformed
    operation.
    """
    for operation in history.operations:
        if operation.function in others:
            continue
        if operation.function not in FORMS:
            known = "; ".join((*(f"{name} ({form})" for name, form in FORMS.items()), *others))
            raise BadHistory(
                history.source, operation.line, f"unknown function {operation.function!r}; the supported functions are {known}"
            )
        access = Access(operation)
        try:
            _fill(access)
        except TypeError, ValueError, IndexError:
            form = f"{operation.function} must have the form {FORMS[operation.function]}"
            raise BadHistory(history.source, operation.line, f"cannot parse {operation!r}: {form}") from None
        yield access


def encoded(key: Key) -> bytes:
    return key.encode() if isinstance(key, str) else key


def within(key: Key, ranges: list[Bounds]) -> bool:
    raw = encoded(key)
    return any(start <= raw and (not end or raw < end) for start, end in ranges)


def as_tuple(value: object, count: int | None = None) -> tuple[object, ...]:
    """Returns the value as a tuple. Raises TypeError if it is not a tuple, or if a length is given (`count`) and the tuple has a different
    length.
    """
    if not isinstance(value, tuple) or count not in (None, len(value)):
        raise TypeError(f"expected a tuple{'' if count is None else f' of {count} items'}, got {value!r:.100}")
    return value


def as_key(value: object) -> Key:
    if not isinstance(value, str | bytes):
        raise TypeError(f"a key must be a string or bytes, got {value!r:.100}")
    return value


def as_integer(value: object) -> int:
    if type(value) is not int:
        raise TypeError(f"expected an integer, got {value!r:.100}")
    return value


def as_revision(value: object) -> int:
    """Returns the revision, or 0 if the response has none."""
    return 0 if value is None else as_integer(value)


def as_bounds(start: object, end: object) -> Bounds:
    return encoded(as_key(start)), encoded(as_key(end))


def _fill(access: Access) -> None:
    operation = access.operation
    result, argument = operation.result, operation.argument
    is_ok = operation.outcome is Outcome.OK
    match operation.function:
        case "put" | "write":
            value = argument if operation.function == "put" else as_tuple(argument, 3)[2]
            access.changes.append(Change("put", as_key(operation.key), value))
            access.revision = as_revision(result)
        case "get":
            if is_ok:
                _observe(access, operation.key, result)
        case "range":
            start, end, _ = as_tuple(argument, 3)
            _range(access, as_bounds(start, end), result)
        case "prefix":
            _range(access, prefix(encoded(as_key(as_tuple(argument, 2)[0]))), result)
        case "delete" | "cas" | "cas_revision":
            expected, value = (argument, None) if operation.function == "delete" else as_tuple(argument, 2)
            did, access.revision = _modification(result)
            # Swapping an absent value for an absent value succeeds but changes nothing.
            is_idle = value is None and ((operation.function == "cas" and expected is None) or expected == 0)
            if did and not is_idle:
                access.changes.append(Change("delete" if value is None else "put", as_key(operation.key), value))
        case "delete_range":
            start, end, _ = as_tuple(argument, 3)
            did, access.revision = _modification(result)
            if did:
                access.deleted_ranges.append(as_bounds(start, end))
        case "txn":
            access.revision = _transaction(access, argument, result)


def _modification(result: object) -> tuple[bool, int]:
    """Parses the response to a deletion or compare-and-swap. Returns a pair: whether the operation might have changed anything, and its
    revision.
    """
    if result is None or isinstance(result, bool):
        return result is not False, 0
    did, revision = as_tuple(result, 2)
    return bool(did), as_revision(revision)


def _transaction(access: Access, argument: object, result: object) -> int:
    """Records the steps of a transaction, which may be nested in another. Returns its revision, or 0 if the revision is unknown."""
    _, then, otherwise = as_tuple(argument, 3)
    if access.operation.outcome is not Outcome.OK:
        for step in (*as_tuple(then), *as_tuple(otherwise)):
            _step(access, as_tuple(step), None)
        return 0
    succeeded, results, revision = as_tuple(result, 3)
    chosen, answers = as_tuple(then if succeeded else otherwise), as_tuple(results)
    if len(chosen) != len(answers):
        raise ValueError(f"a transaction must have one result per step, got {len(answers)} results for {len(chosen)} steps")
    for step, answer in zip(chosen, answers):
        _step(access, as_tuple(step), answer)
    return as_revision(revision)


def _step(access: Access, step: tuple[object, ...], result: object) -> None:
    """Records one step of a transaction. Reads count only if the transaction received a response."""
    is_ok = access.operation.outcome is Outcome.OK
    match step:
        case ("put", key, value):
            access.changes.append(Change("put", as_key(key), value))
        case ("delete", key):
            if _modification(result)[0]:
                access.changes.append(Change("delete", as_key(key), None))
        case ("delete_range", start, end, _):
            if _modification(result)[0]:
                access.deleted_ranges.append(as_bounds(start, end))
        case ("get", key):
            if is_ok:
                _observe(access, key, result)
        case ("range", start, end, _):
            _range(access, as_bounds(start, end), result)
        case ("prefix", beginning, _):
            _range(access, prefix(encoded(as_key(beginning))), result)
        case ("txn", *argument):
            _transaction(access, tuple(argument), result)
        case _:
            raise ValueError(
                "a transaction step must be `put`, `get`, `delete`, `range`, `prefix`, `delete_range` or `txn`, followed by its "
                f"arguments, got {step!r:.100}"
            )


def _range(access: Access, bounds: Bounds, result: object) -> None:
    if access.operation.outcome is not Outcome.OK:
        return
    items, total, revision = as_tuple(result, 3)
    access.revision = as_revision(revision)
    listed = [as_tuple(item) for item in as_tuple(items)]
    for key, *answer in listed:
        _observe(access, key, tuple(answer))
    if total == len(listed) and all(len(item) == 4 for item in listed):
        access.read_ranges.append(bounds)


def _observe(access: Access, key: object, answer: object) -> None:
    """Records the result of a read. Values without a revision are ignored."""
    if answer is None:
        access.observations.append(Observation(as_key(key), 0, None))
    elif isinstance(answer, tuple) and len(answer) == 3:
        value, revision, _ = answer
        access.observations.append(Observation(as_key(key), as_integer(revision), value))
