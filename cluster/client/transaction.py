"""Conditions and operations for multi-key transactions. Import this module with `from quorate import txn`.

If all conditions are true, the `then` operations run. If any is false, the `otherwise` operations run. The transaction is atomic and
creates at most one revision. Each operation sees the effects of the operations before it.

Example:
    ```python
    result = await (
        client.txn()
        .when(txn.value("x").equals("1"), txn.absent("lock"))
        .then(txn.put("x", "2"), txn.delete("y"))
        .otherwise(txn.get("x"))
        .commit()
    )
    print(result.succeeded)
    ```
"""

from collections.abc import Awaitable, Callable

from quorate.awaiting import decision
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import (
    Comparison,
    Operation,
    Relation,
    Target,
    Text,
    compare,
    delete,
    delete_range,
    get,
    nested,
    put,
    range,
    to_bytes,
)
from quorate.cluster.kv_api.results import TxnResult
from quorate.errors import BadRequest

__all__ = [
    "KeyValueTransaction",
    "Subject",
    "absent",
    "bounds",
    "create_revision",
    "delete",
    "delete_range",
    "exists",
    "get",
    "lease_of",
    "mod_revision",
    "nested",
    "put",
    "range",
    "value",
    "version",
]


def bounds(start: Text, end: Text, prefix: Text | None) -> tuple[bytes, bytes]:
    """Converts a range or a prefix to a pair of byte strings.

    Args:
        start: The first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix, or `None` to use `start` and `end`.

    Returns:
        The first key and the exclusive end of the range.

    Raises:
        BadRequest: Both a range and a prefix are given.
    """
    return commands.bounds(start, end, prefix)


class Subject:
    """An attribute of a key that a condition can compare, as in `value("x").equals("1")`.

    Use `value`, `version`, `create_revision`, `mod_revision` or `lease_of` to create one. A value is compared with `bytes` or `str`, in
    byte order. The other attributes are compared with an `int`. An operand of the wrong type raises `BadRequest`.

    A condition on a range or a prefix is true if it is true for every key in it. An empty range counts as one key that does not exist.

    Args:
        key: The key, or the first key of the range.
        target: The attribute to compare.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """

    __slots__ = ("_end", "_key", "_target")

    def __init__(self, key: Text | None, target: Target, *, end: Text | None = None, prefix: Text | None = None) -> None:
        self._end: bytes | None = None
        if end is not None or prefix is not None:
            self._key, self._end = bounds(key or "", end or "", prefix)
        elif key is None:
            raise BadRequest("a condition needs a key, a range or a prefix, got None")
        else:
            self._key = to_bytes(key)
        self._target = target

    def equals(self, operand: Text | int) -> Comparison:
        """Returns the condition that the attribute is equal to `operand`."""
        return self._compare(Relation.EQUAL, operand)

    def differs(self, operand: Text | int) -> Comparison:
        """Returns the condition that the attribute is not equal to `operand`."""
        return self._compare(Relation.NOT_EQUAL, operand)

    def below(self, operand: Text | int) -> Comparison:
        """Returns the condition that the attribute is less than `operand`."""
        return self._compare(Relation.LESS, operand)

    def above(self, operand: Text | int) -> Comparison:
        """Returns the condition that the attribute is greater than `operand`."""
        return self._compare(Relation.GREATER, operand)

    def _compare(self, relation: Relation, operand: Text | int) -> Comparison:
        if isinstance(operand, bool) or isinstance(operand, int) == (self._target is Target.VALUE):
            wanted = "bytes or str" if self._target is Target.VALUE else "an int"
            raise BadRequest(f"the {self._target.name.lower()} of a key must be compared with {wanted}, got {operand!r:.100}")
        operand = operand if isinstance(operand, int) else to_bytes(operand)
        if self._end is None:
            return commands.Condition(compare(self._key, self._target, relation, operand))
        return commands.compare_range(self._key, self._end, self._target, relation, operand)


def value(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Subject:
    """Selects the value of a key, or of every key in a range, for a comparison.

    If a single key does not exist, a `differs` comparison is true and all other comparisons are false. If a range is empty, every
    comparison is false.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return Subject(key, Target.VALUE, end=end, prefix=prefix)


def version(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Subject:
    """Selects the version of a key, or of every key in a range, for a comparison. The version is the number of puts since the key was
    created, or 0 if the key does not exist.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return Subject(key, Target.VERSION, end=end, prefix=prefix)


def create_revision(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Subject:
    """Selects the revision at which a key, or every key in a range, was created. The revision is 0 if the key does not exist.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return Subject(key, Target.CREATE_REVISION, end=end, prefix=prefix)


def mod_revision(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Subject:
    """Selects the revision at which a key, or every key in a range, was last modified. The revision is 0 if the key does not exist.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return Subject(key, Target.MOD_REVISION, end=end, prefix=prefix)


def lease_of(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Subject:
    """Selects the ID of the lease that a key, or every key in a range, is attached to. The ID is 0 if the key has no lease or does not
    exist.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return Subject(key, Target.LEASE, end=end, prefix=prefix)


def exists(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Comparison:
    """Returns the condition that a key exists, or that a range contains at least one key.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return version(key, end=end, prefix=prefix).above(0)


def absent(key: Text | None = None, *, end: Text | None = None, prefix: Text | None = None) -> Comparison:
    """Returns the condition that a key does not exist, or that a range is empty.

    Args:
        key: The key, or the first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `key` or `end`.
    """
    return version(key, end=end, prefix=prefix).equals(0)


class KeyValueTransaction:
    """A builder for an atomic multi-key transaction, returned by `Client.txn`.

    Add conditions and operations from `quorate.txn`, and then call `commit` once.

    Example:
        ```python
        result = await client.txn().when(txn.absent("owner")).then(txn.put("owner", "a")).otherwise(txn.get("owner")).commit()
        ```
    """

    def __init__(self, commit: Callable[[list[Comparison], list[Operation], list[Operation]], Awaitable[TxnResult]]) -> None:
        self._commit = commit
        self._comparisons: list[Comparison] = []
        self._then: list[Operation] = []
        self._otherwise: list[Operation] = []

    def __bool__(self) -> bool:
        raise TypeError("a key-value transaction that has not run is neither true nor false; test the result of commit() instead")

    def when(self, *conditions: Comparison) -> KeyValueTransaction:
        """Adds `conditions`, all of which must be true for the `then` operations to run. Returns this builder."""
        self._comparisons += conditions
        return self

    def then(self, *operations: Operation) -> KeyValueTransaction:
        """Adds `operations` to run if all conditions are true. Returns this builder."""
        self._then += operations
        return self

    def otherwise(self, *operations: Operation) -> KeyValueTransaction:
        """Adds `operations` to run if any condition is false. Returns this builder."""
        self._otherwise += operations
        return self

    @decision
    async def commit(self) -> TxnResult:
        """Executes the transaction as a single write. It raises the same errors as `Client.transaction`.

        Returns:
            Whether the conditions were true, and the result of each operation that ran.
        """
        return await self._commit(self._comparisons, self._then, self._otherwise)
