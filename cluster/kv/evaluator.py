"""Evaluates transactions, and the puts, deletes, swaps and reads that are short forms of them.

All conditions, including those of nested transactions, see the state before the first write. Each operation sees the effects of the earlier
ones. A refused request changes nothing, because the changes are staged in a draft.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from quorate.cluster.kv.drafts import Draft
from quorate.cluster.kv.encoding import PartialResult, outcome_head, pack_pair, pack_pairs, range_result, result_of, selection_result
from quorate.cluster.kv.operations import Delete, EvaluationStage, Invalid, Put, Request, Selection, Swap, Transaction
from quorate.cluster.kv.selection import Reader, Selected, holds, results_too_large
from quorate.cluster.kv.store import Store, fields, lease_of, pack
from quorate.cluster.kv.views import View
from quorate.cluster.kv.work import BYTES_PER_EFFORT, OPERATION_EFFORT, Work
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.kv_api.limits import Refusal, bad_request
from quorate.cluster.wire.stored_messages import StoredMessage

Leaf = Put | Delete | Selection | Invalid

_DELETED: Final = [range_result(count, False, []) for count in (0, 1)]


class _Path:
    """The branch of a transaction that its conditions have chosen."""

    __slots__ = ("steps", "succeeded")

    def __init__(self, succeeded: bool, steps: list[_Path | Leaf]) -> None:
        self.succeeded = succeeded
        self.steps = steps


class Branch(NamedTuple):
    """The result of a transaction without writes."""

    succeeded: bool
    results: list[Selected | Branch]


def read(reader: Reader, request: Selection | Transaction) -> Work[Selected | Branch]:
    """Evaluates a request without writes."""
    leaves: list[Leaf] = [request] if isinstance(request, Selection) else []
    path = None if isinstance(request, Selection) else (yield from _choose(reader, request, leaves))
    selections = [leaf for leaf in leaves if isinstance(leaf, Selection)]
    if len(selections) < len(leaves):
        raise bad_request("a transaction that is executed as a read can contain only selections and nested transactions")
    yield from reader.recall(selections)
    results = []
    for selection in selections:
        results.append((yield from reader.select(selection)))
    yield from reader.release()
    return results[0] if path is None else _branch(path, iter(results))


def _branch(path: _Path, results: Iterator[Selected]) -> Branch:
    return Branch(path.succeeded, [_branch(step, results) if isinstance(step, _Path) else next(results) for step in path.steps])


def _choose(reader: Reader, transaction: Transaction, leaves: list[Leaf]) -> Work[_Path]:
    """Chooses the branches of a transaction, and appends their operations to `leaves` in the order of execution."""
    path = _Path(True, [])
    for condition in transaction.conditions:
        if not (yield from reader.compare(condition)):
            path.succeeded = False
            break
    for step in transaction.then if path.succeeded else transaction.otherwise:
        if type(step) is Transaction:
            path.steps.append((yield from _choose(reader, step, leaves)))
        elif type(step) is Invalid and step.stage is EvaluationStage.CHOOSE_BRANCHES:
            raise step.refusal()
        else:
            path.steps.append(step)
            leaves.append(step)
    return path


def compare_and_put(store: Store, command: Request) -> bytes | None:
    """The fast path for a successful compare-and-swap without options, in a store without locks. Returns None for any other command."""
    if type(command) is Transaction and len(command.conditions) == len(command.then) == 1:
        [condition], [put] = command.conditions, command.then
    elif type(command) is Swap:
        condition, put = command.condition, command.write
    else:
        return None
    key = condition.start
    if type(put) is not Put or put.lease or put.flags or condition.end != key + b"\0" or not holds(condition, store.records.get(key)):
        return None
    store.put_each(((put.code, put.key, put.value),))
    if type(command) is Swap:
        return outcome_head(True, store.revision) + pack_pair(key, store.records[key])
    return pack((codes.OK, True, store.revision, ((put.code, (codes.OK, store.revision)),)))


class Evaluator:
    """Evaluates one command that can write keys, and enforces the limits of the command as a whole."""

    __slots__ = ("_attached", "_deleted_count", "_draft", "_is_extended", "_kept_bytes", "_reader", "_result_bytes", "_store")

    def __init__(self, store: Store) -> None:
        self._store, self._draft = store, Draft(store)
        self._attached: dict[int, set[bytes]] = {}
        self._deleted_count = self._kept_bytes = self._result_bytes = 0
        self._is_extended = False

    def write(self, operation: Put | Delete) -> Work[bytes]:
        result = self._put(operation) if isinstance(operation, Put) else (yield from self._delete(operation))
        yield from self._draft.commit()
        return result_of(result, self._store.revision)

    def swap(self, swap: Swap) -> Work[bytes]:
        store, key = self._store, swap.condition.start
        if succeeded := holds(swap.condition, store.records.get(key)):
            yield from self.write(swap.write)
        return outcome_head(succeeded, store.revision) + pack_pair(key, store.records.get(key))

    def transact(self, transaction: Transaction) -> Work[bytes]:
        store, draft, before = self._store, self._draft, self._store.revision
        is_extended = self._is_extended = transaction.is_extended
        reader = self._reader = Reader(View(store), limits.EXTENDED_RESULT_BYTES_MAX, limits_scans=is_extended)
        leaves: list[Leaf] = []
        path = yield from _choose(reader, transaction, leaves)
        if is_extended and (earlier := self._check_before_running(leaves)):
            yield from reader.recall(earlier)
        results, early_count = [], 0
        for leaf in leaves:
            if type(leaf) is Put:
                result = self._put(leaf)
            elif type(leaf) is Selection:
                result = yield from self._select(leaf)
            elif type(leaf) is Delete:
                result = yield from self._delete(leaf)
            else:
                raise leaf.refusal()
            results.append((leaf.code, result))
            if is_extended and not draft.has_changes:
                early_count += 1
            yield OPERATION_EFFORT + len(draft.changes) // 16 + store.locks.check_effort + self._kept_bytes // BYTES_PER_EFFORT
        yield from draft.commit()
        # As in etcd, the results of an extended transaction have the new revision only from its first write on.
        early_count = early_count + 1 if is_extended else 0
        return _encoded(path, results, [before] * early_count + [store.revision] * (len(results) + 1 - early_count), 0)[0]

    def _check_before_running(self, leaves: list[Leaf]) -> list[Selection]:
        """Checks the puts against the state before the transaction, and returns the selections that have a revision."""
        earlier = []
        for leaf in leaves:
            if type(leaf) is Put:
                if leaf.flags & codes.MUST_EXIST and leaf.key not in self._store.records:
                    raise _key_not_found(leaf.key)
                if leaf.lease and not leaf.flags & codes.KEEP_LEASE:
                    self._store.lease_to_attach(leaf.lease)
            elif type(leaf) is Selection and leaf.revision:
                earlier.append(leaf)
            elif type(leaf) is Invalid and leaf.stage is EvaluationStage.CHECK_PUTS:
                raise leaf.refusal()
        return earlier

    def _put(self, put: Put) -> PartialResult:
        key, value, lease, flags = put.key, put.value, put.lease, put.flags
        old = self._draft.record(key) if flags else None
        if flags & codes.MUST_EXIST and old is None:
            raise _key_not_found(key)
        if flags & codes.KEEP_VALUE and old is not None:
            value, *_ = fields(old)
            self._kept_bytes += len(value)
            if self._kept_bytes > (limit := limits.KEPT_BYTES_MAX):
                raise Refusal(codes.TOO_LARGE, StoredMessage.KEPT_VALUES_TOO_LARGE.format(limit=limit), limit)
        if flags & codes.KEEP_LEASE:
            lease = 0 if old is None else lease_of(old)
        self._store.locks.check_write(key)
        if lease and key not in self._store.lease_to_attach(lease).keys:
            attached = self._attached.setdefault(lease, set())
            attached.add(key)
            self._store.lease_to_attach(lease, len(attached))
        self._draft.put(key, value, lease)
        return self._counted((3, pack_pair(key, old))) if flags & codes.PREVIOUS else (2, b"")

    def _select(self, selection: Selection) -> Work[PartialResult]:
        draft = self._draft if self._draft.has_changes else None
        if selection.flags == codes.QUEUE_ENDS and selection.is_page and not draft and self._store.version >= limits.QUEUE_ENDS_VERSION:
            ends = yield from self._reader.queue_ends(selection)
            if ends is not None:
                return self._counted(range_result(ends.total, False, [pack_pair(*pair) for pair in ends.pairs]))
        selected = yield from self._reader.select(selection, draft)
        return self._counted((yield from selection_result(selection, selected)))

    def _delete(self, delete: Delete) -> Work[PartialResult]:
        draft, locks, start, end = self._draft, self._store.locks, delete.start, delete.end
        if delete.code == codes.DELETE:
            if (old := draft.record(start)) is None:
                return self._counted(_DELETED[0])
            locks.check_write(start)
            self._count_deleted(1)
            draft.changes[start] = None
            return self._counted(range_result(1, False, [pack_pair(start, old)]) if delete.flags & codes.PREVIOUS else _DELETED[1])
        keys, changed_count = yield from draft.keys(start, end)
        if hides_own := bool(delete.flags & codes.HIDES_OWN) and self._store.version >= limits.HIDING_VERSION:
            keys.cut(codes.OWN_START, codes.OWN_END)
        total = count = len(keys)
        if self._store.version < limits.BULK_VERSION:
            count = min(count, limits.DELETED_KEYS_MAX - self._deleted_count + 1)
            if self._is_extended:
                self._reader.count_scan(changed_count)
        if (count := min(count, delete.limit, limits.DELETED_KEYS_MAX) if delete.limit else count) < total:
            end = next(islice(keys, count, None))
            keys = keys.slice(start, end)
        yield from locks.check_writes(keys)
        self._count_deleted(count)
        if delete.flags & codes.PREVIOUS and self._deleted_count > (limit := limits.DELETED_KEYS_MAX):
            raise Refusal(codes.TOO_LARGE, StoredMessage.TOO_MANY_PREVIOUS.format(limit=limit), limit)
        previous, size = [], 0
        for key in keys if delete.flags & codes.PREVIOUS else ():
            previous.append(pair := pack_pair(key, draft.record(key)))
            self._check_result_size(size := size + len(pair))
            yield 2 + len(pair) // BYTES_PER_EFFORT
        if count and hides_own:
            for bounds in (start, min(end or codes.OWN_START, codes.OWN_START)), (max(start, codes.OWN_END), end):
                if part := keys.slice(*bounds):
                    yield from draft.delete(part, bounds)
        elif count:
            yield from draft.delete(keys, (start, end))
        return self._counted(range_result(count, count < total, previous))

    def _count_deleted(self, count: int) -> None:
        self._deleted_count += count
        if self._deleted_count > (limit := limits.DELETED_KEYS_MAX) and self._store.version < limits.BULK_VERSION:
            raise Refusal(codes.TOO_LARGE, StoredMessage.TOO_MANY_DELETIONS.format(limit=limit), limit)

    def _counted(self, result: PartialResult) -> PartialResult:
        _, encoded = result
        self._check_result_size(len(encoded))
        self._result_bytes += len(encoded)
        return result

    def _check_result_size(self, size: int) -> None:
        """Checks that the response has room for another result. The first result of a plain transaction only has to fit into a frame."""
        if self._is_extended:
            if self._result_bytes + size > limits.EXTENDED_RESULT_BYTES_MAX:
                raise results_too_large(limits.EXTENDED_RESULT_BYTES_MAX)
        elif self._result_bytes and self._result_bytes + size > (limit := limits.RANGE_BYTES_MAX):
            raise Refusal(codes.TOO_LARGE, StoredMessage.RESULTS_TOO_LARGE.format(limit=limit), limit)
        elif size > limits.RESULT_BYTES_MAX and self._store.version >= limits.BULK_VERSION:
            raise results_too_large(limits.RESULT_BYTES_MAX)


def _key_not_found(key: bytes) -> Refusal:
    return Refusal(codes.KEY_NOT_FOUND, StoredMessage.KEY_NOT_FOUND.format(key=f"{key!r:.80}"))


def _encoded(path: _Path, results: list[tuple[int, PartialResult]], revisions: list[int], position: int) -> tuple[bytes, int]:
    """Encodes a branch whose results start at `position`, and also returns where they end. `revisions[n]` applies after n results."""
    parts = []
    for step in path.steps:
        if type(step) is _Path:
            code, (encoded, position) = codes.EXTENDED_TXN, _encoded(step, results, revisions, position)
        else:
            (code, result), position = results[position], position + 1
            encoded = result_of(result, revisions[position])
        parts.append(b"\x92" + pack(code) + encoded)
    return outcome_head(path.succeeded, revisions[position]) + pack_pairs(parts), position
