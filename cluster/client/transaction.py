"""Multi-key transactions: conditions, and the operations of the two branches.

    from quorate import txn

    result = await (
        client.txn()
        .when(txn.value("x").equals("1"), txn.absent("lock"))
        .then(txn.put("x", "2"), txn.delete("y"))
        .otherwise(txn.get("x"))
        .commit()
    )
    if result.succeeded: ...

All conditions hold, or `otherwise` runs: one write, one revision. Each operation sees those before it.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from quorate import _renamed
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import (
    Comparison,
    Operation,
    Relation,
    Target,
    Text,
    absent,
    compare,
    delete,
    delete_range,
    get,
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
    "put",
    "range",
    "value",
    "version",
]


def bounds(start: Text, end: Text, prefix: Text | None) -> tuple[bytes, bytes]:
    """Returns the first key and the exclusive end of a range as bytes: `start` and `end`, or the range of all keys with `prefix`.

    Raises BadRequest if both a range and a prefix are given."""
    return commands.bounds(start, end, prefix)


class Subject:
    """What of a key is compared. Make a condition of it: `value("x").equals("1")`."""

    __slots__ = ("_key", "_target")

    def __init__(self, key: Text, target: Target) -> None:
        self._key = to_bytes(key)
        self._target = target

    def equals(self, operand: Text | int) -> Comparison:
        return self._compare(Relation.EQUAL, operand)

    def differs(self, operand: Text | int) -> Comparison:
        return self._compare(Relation.NOT_EQUAL, operand)

    def below(self, operand: Text | int) -> Comparison:
        return self._compare(Relation.LESS, operand)

    def above(self, operand: Text | int) -> Comparison:
        return self._compare(Relation.GREATER, operand)

    def _compare(self, relation: Relation, operand: Text | int) -> Comparison:
        if isinstance(operand, int) == (self._target is Target.VALUE):
            wanted = "bytes or str" if self._target is Target.VALUE else "an int"
            raise BadRequest(f"the {self._target.name.lower()} of a key is compared with {wanted}, not {operand!r:.100}")
        return compare(self._key, self._target, relation, operand if isinstance(operand, int) else to_bytes(operand))


def value(key: Text) -> Subject:
    return Subject(key, Target.VALUE)


def version(key: Text) -> Subject:
    """How often it was put since it was created; 0 while it is absent."""
    return Subject(key, Target.VERSION)


def create_revision(key: Text) -> Subject:
    return Subject(key, Target.CREATE_REVISION)


def mod_revision(key: Text) -> Subject:
    return Subject(key, Target.MOD_REVISION)


def lease_of(key: Text) -> Subject:
    """The id of the lease that it is on, 0 for none."""
    return Subject(key, Target.LEASE)


def exists(key: Text) -> Comparison:
    return version(key).above(0)


class KeyValueTransaction:
    """Built step by step, then committed once."""

    def __init__(self, commit: Callable[[list[Comparison], list[Operation], list[Operation]], Awaitable[TxnResult]]) -> None:
        self._commit = commit
        self._comparisons: list[Comparison] = []
        self._then: list[Operation] = []
        self._otherwise: list[Operation] = []

    def when(self, *conditions: Comparison) -> "KeyValueTransaction":
        self._comparisons += conditions
        return self

    def then(self, *operations: Operation) -> "KeyValueTransaction":
        self._then += operations
        return self

    def otherwise(self, *operations: Operation) -> "KeyValueTransaction":
        self._otherwise += operations
        return self

    async def commit(self) -> TxnResult:
        """One write; its errors are those of every write."""
        return await self._commit(self._comparisons, self._then, self._otherwise)


if not TYPE_CHECKING:  # A type checker would accept any name, even a misspelled one, in a module with __getattr__.
    __getattr__, __all__ = _renamed.with_old_exports(__name__, __all__)
