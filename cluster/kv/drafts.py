"""Staging for multi-step writes: transactions, compare-and-swap, and puts and deletes with options.

A Draft overlays its own changes on the store. Nothing is written to the store until every check has passed, and a rejected draft is
discarded.
"""

from collections.abc import Callable, Sequence
from itertools import islice

from quorate.cluster.kv.comparisons import checked_condition
from quorate.cluster.kv.encoding import PartialResult, get_result, pack_pair, pack_pairs, range_result, result_of
from quorate.cluster.kv.queues import Queues
from quorate.cluster.kv.store import Overlay, Store, fields, make_record, pack
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.codes import LEASE_NOT_FOUND, LIMIT_REACHED, TOO_LARGE
from quorate.cluster.kv_api.limits import (
    DELETED_KEYS_MAX,
    LEASE_KEYS_MAX,
    RANGE_BYTES_MAX,
    TXN_OPERATIONS_MAX,
    Refusal,
    bad_request,
    checked_bound,
    checked_key,
    checked_number,
    checked_value,
)
from quorate.cluster.wire.stored_messages import StoredMessage

_DELETED: list[PartialResult] = [(5, pack(count) + pack(False) + pack(())) for count in (0, 1)]
"""The precomputed `PartialResult` of a delete without options, indexed by the number of deleted keys (0 or 1)."""


class Draft:
    """The uncommitted changes of one write, and the revision at which they will be committed."""

    def __init__(self, store: Store, queues: Queues | None = None) -> None:
        self._queues = queues
        self._store = store
        self._revision = store.revision + 1
        self.changes: Overlay = {}
        self._attached: dict[int, set[bytes]] = {}
        self._deleted = 0
        self._result_bytes = 0

    def run(self, operation: Sequence[object]) -> PartialResult:
        """Runs one put, delete, delete_range, get or range operation against the draft, without changing the store."""
        step = _STEPS.get((operation[0], len(operation)))
        if step is None:
            raise _invalid_operation()
        return step(self, *operation[1:])

    def record(self, key: bytes) -> bytes | None:
        """Returns a key's record, taking the draft's uncommitted changes into account."""
        return self.changes[key] if key in self.changes else self._store.records.get(key)

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        self._store.locks.check_write(key)
        if lease:
            self._attach(key, lease)
        self.changes[key] = make_record(value, self._revision, self.record(key), lease)

    def delete(self, key: bytes) -> bool:
        """Adds a deletion to the draft. Returns True if the key existed."""
        if self.record(key) is None:
            return False
        self._store.locks.check_write(key)
        self._deleted += 1
        if self._deleted > DELETED_KEYS_MAX:
            message = StoredMessage.TOO_MANY_DELETIONS.format(limit=DELETED_KEYS_MAX)
            raise Refusal(TOO_LARGE, message, DELETED_KEYS_MAX)
        self.changes[key] = None
        return True

    def _put(self, key: object, value: object, lease: object = 0, flags: object = 0) -> PartialResult:
        if not isinstance(flags, int):
            raise _invalid_operation()
        key, value, lease = checked_key(key), checked_value(value, self._store.value_bytes_max), checked_number(lease, "a lease id")
        if not flags:
            self.put(key, value, lease)
            return 2, b""
        old = self.record(key)
        if flags & codes.KEEP_LEASE:
            lease = fields(old)[4] if old is not None else 0
        self.put(key, value, lease)
        return self._count_result((3, pack_pair(key, old))) if flags & codes.PREVIOUS else (2, b"")

    def _get(self, key: object) -> PartialResult:
        key = checked_key(key)
        return self._count_result(get_result(key, self.record(key)))

    def _range(self, start: object, end: object, limit: object, revision: object, flags: object) -> PartialResult:
        if revision != 0 or not isinstance(flags, int):
            raise _invalid_operation()
        start, end, limit = checked_bound(start), checked_bound(end), checked_number(limit, "a limit")
        if flags == codes.QUEUE_ENDS and self._queues is not None and not self.changes and (ends := self._queues.ends(start, end)):
            return self._count_result(ends)
        return self._count_result(range_result(self._store, start, end, limit, flags, self._within(start, end)))

    def _delete_key(self, key: object, flags: object = 0) -> PartialResult:
        if not isinstance(flags, int):
            raise _invalid_operation()
        if not flags:
            return self._count_result(_DELETED[self.delete(checked_key(key))])
        return self._delete([checked_key(key)], flags)

    def _delete_range(self, start: object, end: object, limit: object, flags: object) -> PartialResult:
        if not isinstance(flags, int):
            raise _invalid_operation()
        start, end, limit = checked_bound(start), checked_bound(end), checked_number(limit, "a limit")
        # Without a limit, take one key more than the maximum so that `delete` rejects the command.
        count_max = min(limit, DELETED_KEYS_MAX) if limit else DELETED_KEYS_MAX + 1
        overlay = self._within(start, end)
        total = self._store.count(start, end, overlay)
        keys = list(islice(self._store.keys(start, end, overlay), count_max))
        return self._delete(keys, flags, more=len(keys) < total)

    def _delete(self, keys: list[bytes], flags: int, *, more: bool = False) -> PartialResult:
        found: list[tuple[bytes, bytes]] = []
        deleted = 0
        for key in keys:
            if flags & codes.PREVIOUS and (old := self.record(key)) is not None:
                found.append((key, old))
            deleted += self.delete(key)
        self._check_result_size(sum([len(record) for _, record in found]))  # Refuse before the records are copied.
        return self._count_result((5, pack(deleted) + pack(more) + pack_pairs([pack_pair(key, old) for key, old in found])))

    def _within(self, start: bytes, end: bytes) -> Overlay:
        if not self.changes:
            return self.changes
        return {key: record for key, record in self.changes.items() if start <= key and (not end or key < end)}

    def _attach(self, key: bytes, id: int) -> None:
        lease = self._store.leases.get(id)
        if lease is None:
            raise Refusal(LEASE_NOT_FOUND, StoredMessage.LEASE_NOT_FOUND.format(id=id), id)
        if key in lease.keys:
            return
        attached = self._attached.setdefault(id, set())
        attached.add(key)
        if len(lease.keys) + len(attached) > LEASE_KEYS_MAX:
            raise Refusal(LIMIT_REACHED, StoredMessage.LEASE_FULL.format(id=id, limit=LEASE_KEYS_MAX), LEASE_KEYS_MAX)

    def _count_result(self, partial: PartialResult) -> PartialResult:
        """Adds a result to the size of a transaction's response."""
        size = len(partial[1])
        self._check_result_size(size)
        self._result_bytes += size
        return partial

    def _check_result_size(self, size: int) -> None:
        """Checks that the response has room for another result. The first result is accepted regardless of its size."""
        if self._result_bytes and self._result_bytes + size > RANGE_BYTES_MAX:
            raise Refusal(TOO_LARGE, StoredMessage.RESULTS_TOO_LARGE.format(limit=RANGE_BYTES_MAX), RANGE_BYTES_MAX)


_STEPS: dict[tuple[object, int], Callable[..., PartialResult]] = {
    (codes.PUT, 3): Draft._put,
    (codes.PUT, 5): Draft._put,
    (codes.GET, 2): Draft._get,
    (codes.DELETE, 2): Draft._delete_key,
    (codes.DELETE, 3): Draft._delete_key,
    (codes.DELETE_RANGE, 5): Draft._delete_range,
    (codes.RANGE, 6): Draft._range,
}
"""The handler for each combination of operation code and array length."""


def _invalid_operation() -> Refusal:
    return bad_request(StoredMessage.INVALID_OPERATION.format())


def transact(store: Store, queues: Queues | None, comparisons: object, then: object, otherwise: object) -> bytes:
    """Executes a transaction and returns the encoded TxnResult. The `queues` argument is the cache of lock wait queues. It is None as long
    as the log might be replayed by a node that runs an older release.
    """
    if type(comparisons) is not list or type(then) is not list or type(otherwise) is not list:
        raise bad_request(StoredMessage.INVALID_TRANSACTION.format())
    count = len(comparisons) + len(then) + len(otherwise)
    if count > TXN_OPERATIONS_MAX:
        raise Refusal(TOO_LARGE, StoredMessage.TOO_MANY_OPERATIONS.format(count=count, limit=TXN_OPERATIONS_MAX), TXN_OPERATIONS_MAX)
    # Validate every comparison first, so that a malformed one is an error regardless of the results of the others.
    succeeded = True
    for condition in [checked_condition(comparison, allows_range=False) for comparison in comparisons]:
        succeeded = succeeded and condition.holds(store.records.get(condition.start))
    draft = Draft(store, queues)
    operations = then if succeeded else otherwise
    partials = [(operation[0], draft.run(operation)) for operation in operations if _is_operation(operation)]
    revision = store.write(draft.changes.items())
    results = [b"\x92" + pack(kind) + result_of(partial, revision) for kind, partial in partials]
    head: bytes = pack(succeeded) + pack(revision)
    return b"\x94\x00" + head + pack_pairs(results)


def swap(store: Store, key: bytes, expected: object, value: object, lease: int) -> bytes:
    """Executes a compare-and-swap and returns the encoded SwapResult."""
    draft = Draft(store)
    current = store.records.get(key)
    match expected:
        case None | 0:
            succeeded = current is None
        case int():
            succeeded = current is not None and fields(current)[2] == expected
        case bytes():
            succeeded = current is not None and fields(current)[0] == expected
        case _:
            raise bad_request(StoredMessage.INVALID_EXPECTATION.format())
    if succeeded and value is None:
        draft.delete(key)
    elif succeeded:
        draft.put(key, checked_value(value, store.value_bytes_max), lease)
    elif value is not None:
        checked_value(value, store.value_bytes_max)
    revision = store.write(draft.changes.items())
    head: bytes = pack(succeeded) + pack(revision)
    return b"\x94\x00" + head + pack_pair(key, draft.record(key))


def _is_operation(operation: object) -> bool:
    if type(operation) is not list or not operation or type(operation[0]) is not int:
        raise bad_request(StoredMessage.OPERATION_NOT_AN_ARRAY.format())
    return True
