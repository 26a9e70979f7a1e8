"""Validates etcd's key-value requests in the order in which etcd does, and translates them to operations of the key-value service."""

from collections.abc import Iterable
from typing import Final

from quorate.cluster.etcd import status
from quorate.cluster.etcd.messages import ONEOF, Message
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.commands import Operation, Relation, Target
from quorate.cluster.kv_api.limits import INTEGER_MAX, KEY_BYTES_MAX, TXN_OPERATIONS_MAX

Bounds = tuple[bytes, bytes]

DESCEND: Final = 2
SORT_TARGET_MAX: Final = 4
"""etcd and SELECT number the sort targets alike."""

_RELATIONS = {0: Relation.EQUAL, 1: Relation.GREATER, 2: Relation.LESS, 3: Relation.NOT_EQUAL}
_TARGETS = {
    0: (Target.VERSION, "version"),
    1: (Target.CREATE_REVISION, "create_revision"),
    2: (Target.MOD_REVISION, "mod_revision"),
    3: (Target.VALUE, "value"),
    4: (Target.LEASE, "lease"),
}
"""The attribute that each of etcd's comparison targets stands for, and the field that holds its operand."""


def bounds(key: bytes, range_end: bytes) -> Bounds:
    """Converts one of etcd's ranges to [start, end). A bound is cut after the longest possible key, which does not change the range."""
    end = key + b"\0" if not range_end else b"" if range_end == b"\0" else max(key, range_end)
    return key[: KEY_BYTES_MAX + 1], end[: KEY_BYTES_MAX + 1]


def hiding_flag(start: bytes, end: bytes) -> int:
    """Returns HIDES_OWN for a range that includes the keys of Quorate's primitives without asking for them by their prefix.

    An etcd client takes the whole store for its own, and would otherwise delete, copy or fail to parse them.
    """
    return codes.HIDES_OWN if start < codes.OWN_START and (not end or end > codes.OWN_START) else 0


def select(request: Message) -> Operation:
    """Translates a RangeRequest."""
    start, end = bounds(_key(request), request.range_end)
    order, target = request.sort_order, request.sort_target
    if not (0 <= order <= DESCEND and 0 <= target <= SORT_TARGET_MAX):
        raise RpcError(*status.INVALID_SORT)
    flags = codes.AFTER_COMPACTED | (codes.KEYS_ONLY if request.keys_only else 0) | (codes.COUNT_ONLY if request.count_only else 0)
    flags |= (codes.DESCENDING if order == DESCEND else 0) | hiding_flag(start, end)
    modified = _filter(request.min_mod_revision, request.max_mod_revision)
    created = _filter(request.min_create_revision, request.max_create_revision)
    return codes.SELECT, start, end, max(0, request.limit), max(0, request.revision), flags, target, *modified, *created


def put(request: Message) -> Operation:
    """Translates a PutRequest. Only an extended transaction accepts the result if it has the flag MUST_EXIST."""
    key, lease, flags = _key(request), request.lease, codes.PREVIOUS if request.prev_kv else 0
    if request.ignore_value:
        if request.value:
            raise RpcError(*status.VALUE_PROVIDED)
        flags |= codes.KEEP_VALUE | codes.MUST_EXIST
    if request.ignore_lease:
        if lease:
            raise RpcError(*status.LEASE_PROVIDED)
        flags |= codes.KEEP_LEASE | codes.MUST_EXIST
    if lease < 0:
        raise RpcError(*status.LEASE_NOT_FOUND)
    return (codes.PUT, key, request.value, lease, flags) if lease or flags else (codes.PUT, key, request.value)


def delete(request: Message) -> Operation:
    """Translates a DeleteRangeRequest."""
    key, flags = _key(request), codes.PREVIOUS if request.prev_kv else 0
    if request.range_end or len(key) > KEY_BYTES_MAX:
        start, end = bounds(key, request.range_end)
        return codes.DELETE_RANGE, start, end, 0, flags | hiding_flag(start, end)
    return (codes.DELETE, key, flags) if flags else (codes.DELETE, key)


class Transaction:
    """The translation of a TxnRequest."""

    __slots__ = ("_count", "_has_duplicate", "is_read_only", "is_serializable", "operation")

    def __init__(self, request: Message) -> None:
        self.is_read_only = True
        self.is_serializable = not request.compare or bool(request.success or request.failure)
        """True if every range allows a stale read. A transaction that only compares, or that has a nested one, is linearizable."""
        self._count = 0
        self._has_duplicate = False
        self.operation = self._transaction(request, set(), [])
        if self._has_duplicate:
            raise RpcError(*status.DUPLICATE_KEY)

    def _transaction(self, request: Message, puts: set[bytes], deletes: list[Bounds]) -> Operation:
        """Translates a transaction. `puts` and `deletes` are the writes that may precede it, and its own are added to them."""
        self._count += len(request.compare) + len(request.success) + len(request.failure)
        if self._count > TXN_OPERATIONS_MAX:
            raise RpcError(*status.TOO_MANY_OPERATIONS)
        comparisons = [_comparison(each) for each in request.compare]
        # Only one of the branches runs, so they cannot conflict with each other.
        other_puts, other_deletes, shared_count = puts.copy(), deletes.copy(), len(deletes)
        then = [self._step(each, puts, deletes) for each in request.success]
        otherwise = [self._step(each, other_puts, other_deletes) for each in request.failure]
        puts |= other_puts
        deletes += other_deletes[shared_count:]
        return codes.EXTENDED_TXN, comparisons, then, otherwise

    def _step(self, step: Message, puts: set[bytes], deletes: list[Bounds]) -> Operation:
        match step.WhichOneof(ONEOF):
            case "request_range":
                self.is_serializable &= step.request_range.serializable
                return select(step.request_range)
            case "request_put":
                self.is_read_only, key = False, step.request_put.key
                self._has_duplicate |= key in puts or _any_within([key], deletes)
                puts.add(key)
                return put(step.request_put)
            case "request_delete_range":
                self.is_read_only, request = False, step.request_delete_range
                deletes.append(bounds(request.key, request.range_end))
                self._has_duplicate |= _any_within(puts, deletes[-1:])
                return delete(request)
            case "request_txn":
                self.is_serializable = False
                return self._transaction(step.request_txn, puts, deletes)
            case _:
                raise RpcError(*status.KEY_NOT_FOUND)  # etcd reports an empty operation with this error.


def _key(request: Message) -> bytes:
    key: bytes = request.key
    if not key:
        raise RpcError(*status.EMPTY_KEY)
    return key


def _filter(least: int, greatest: int) -> tuple[int, int]:
    """Converts the bounds of a revision filter, which may be negative. No revision is below a negative upper bound."""
    return (INTEGER_MAX, 0) if greatest < 0 else (max(0, least), greatest)


def _comparison(compare: Message) -> Operation:
    start, end = bounds(_key(compare), compare.range_end)
    if compare.target not in _TARGETS or compare.result not in _RELATIONS:
        raise RpcError(Code.INVALID_ARGUMENT, f"unknown comparison: target {compare.target}, result {compare.result}")
    target, field = _TARGETS[compare.target]
    return int(target), start, end, int(_RELATIONS[compare.result]), getattr(compare, field)


def _any_within(keys: Iterable[bytes], ranges: list[Bounds]) -> bool:
    return any(start <= key and (not end or key < end) for start, end in ranges for key in keys)
