"""Executes EXTENDED_TXN and SELECT in the state machine, with the semantics of etcd's Txn and Range.

All comparisons, including those of nested transactions, see the state before the first write. Errors have the precedence that they have in
etcd: first the puts on the chosen path are checked against that state, then the revisions of the reads, and only then does any step run.
"""

from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple, TypeVar

from quorate.cluster.kv.drafts import Draft
from quorate.cluster.kv.encoding import PartialResult, get_result, pack_pair, pack_pairs, result_of
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.queues import Queues
from quorate.cluster.kv.selection import Path, Reader, Selected, Selection, Work, check_transaction, checked_selection, results_too_large
from quorate.cluster.kv.store import Overlay, Store, fields, pack, without_value
from quorate.cluster.kv.views import Layer, View
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.limits import EXTENDED_RESULT_BYTES_MAX, KEPT_BYTES_MAX, Refusal, checked_key, checked_number, checked_value
from quorate.cluster.wire.stored_messages import StoredMessage

_T = TypeVar("_T")


def transact_extended(store: Store, queues: Queues, transaction: object) -> bytes:
    """Executes an EXTENDED_TXN and returns the encoded TxnResult."""
    check_transaction(transaction)
    reader = Reader(View(store), EXTENDED_RESULT_BYTES_MAX, limits_scans=True)
    path = _finished(reader.decide(transaction))
    earlier = []
    for step in path.leaves():
        if not isinstance(step, Selection):
            _check_put(store, step)
        elif step.revision:
            earlier.append(step)
    if earlier:
        _finished(reader.recall(earlier))
    draft = _ExtendedDraft(store, queues, reader)
    outcome = draft.follow(path)
    before = store.revision
    return _encoded(outcome, before, store.write(draft.changes.items()))


def select(store: Store, query: object) -> bytes:
    """Executes a SELECT as a query and returns the encoded RangeResult."""
    selection = checked_selection(query)
    reader = Reader(View(store), EXTENDED_RESULT_BYTES_MAX, limits_scans=True)
    _finished(reader.recall([selection]))
    return result_of(_partial_result(selection, _finished(reader.select(selection))), store.revision)


class _StepOutcome(NamedTuple):
    code: object
    follows_write: bool
    """True if the transaction had changed a key by the end of this step."""
    result: PartialResult


class _BranchOutcome(NamedTuple):
    succeeded: bool
    follows_write: bool
    steps: list["_StepOutcome | _BranchOutcome"]


class _ExtendedDraft(Draft):
    """A draft that also runs selections and nested transactions, and knows the put flags KEEP_VALUE and MUST_EXIST."""

    def __init__(self, store: Store, queues: Queues, reader: Reader) -> None:
        super().__init__(store, queues)
        self._reader = reader
        self._changed: KeyIndex | None = None
        self._kept_bytes = 0

    def follow(self, path: Path) -> _BranchOutcome:
        steps: list[_StepOutcome | _BranchOutcome] = []
        for step in path.steps:
            if isinstance(step, Path):
                steps.append(self.follow(step))
                continue
            code, result = (step.code, self._select(step)) if isinstance(step, Selection) else (step[0], self.run(self._resolved(step)))
            steps.append(_StepOutcome(code, bool(self.changes), result))
        return _BranchOutcome(path.succeeded, bool(self.changes), steps)

    def _select(self, selection: Selection) -> PartialResult:
        pending = Layer(self._changed_keys(), self.record) if self.changes else None
        return self._count_result(_partial_result(selection, _finished(self._reader.select(selection, pending))))

    def _within(self, start: bytes, end: bytes) -> Overlay:
        # Without this limit, hundreds of deletions of one large range would block every replica for seconds.
        overlay = {key: self.changes[key] for key in self._changed_keys().ascending(start, end)}
        self._reader.count_scan(len(overlay))
        return overlay

    def _changed_keys(self) -> KeyIndex:
        if self._changed is None:
            self._changed = KeyIndex()
        for key in islice(self.changes, len(self._changed), None):
            self._changed.add(key)
        return self._changed

    def _resolved(self, operation: Sequence[object]) -> Sequence[object]:
        """Turns a put with KEEP_VALUE or MUST_EXIST into an ordinary put."""
        match operation:
            case [codes.PUT, bytes(key), _, lease, int(flags)] if flags & (codes.KEEP_VALUE | codes.MUST_EXIST):
                old = self.record(key)
                if old is None and flags & codes.MUST_EXIST:
                    raise _key_not_found(key)
                if old is not None and flags & codes.KEEP_VALUE:
                    value, *_ = fields(old)
                    self._count_kept(len(value))
                    return codes.PUT, key, value, lease, flags
        return operation

    def _count_kept(self, size: int) -> None:
        self._kept_bytes += size
        if self._kept_bytes > KEPT_BYTES_MAX:
            raise Refusal(codes.TOO_LARGE, StoredMessage.KEPT_VALUES_TOO_LARGE.format(limit=KEPT_BYTES_MAX), KEPT_BYTES_MAX)

    def _check_result_size(self, size: int) -> None:
        if self._result_bytes + size > EXTENDED_RESULT_BYTES_MAX:
            raise results_too_large(EXTENDED_RESULT_BYTES_MAX)


def _check_put(store: Store, operation: Sequence[object]) -> None:
    """Checks a put against the state before the transaction."""
    match operation:
        case [codes.PUT, key, value, lease, int(flags)]:
            key, _, lease = checked_key(key), checked_value(value), checked_number(lease, "a lease id")
            if flags & codes.MUST_EXIST and key not in store.records:
                raise _key_not_found(key)
            if lease and not flags & codes.KEEP_LEASE and store.leases.get(lease) is None:
                raise Refusal(codes.LEASE_NOT_FOUND, StoredMessage.LEASE_NOT_FOUND.format(id=lease), lease)


def _key_not_found(key: bytes) -> Refusal:
    return Refusal(codes.KEY_NOT_FOUND, StoredMessage.KEY_NOT_FOUND.format(key=f"{key!r:.80}"))


def _finished(work: Work[_T]) -> _T:
    """Runs a computation without pausing."""
    try:
        while True:
            next(work)
    except StopIteration as finished:
        result: _T = finished.value
        return result


def _partial_result(selection: Selection, selected: Selected) -> PartialResult:
    if selection.code == codes.GET:
        return get_result(selection.start, dict(selected.pairs).get(selection.start))
    if selection.flags & codes.KEYS_ONLY:
        parts = [pack_pair(key, without_value(record)) for key, record in selected.pairs]
    else:
        parts = [pack_pair(key, record) for key, record in selected.pairs]
    return 5, pack(selected.total) + pack(selected.more) + pack_pairs(parts)


def _encoded(branch: _BranchOutcome, before: int, after: int) -> bytes:
    """Encodes the result of a transaction that took the store from revision `before` to revision `after`."""
    results = [
        b"\x92" + pack(codes.EXTENDED_TXN) + _encoded(step, before, after)
        if isinstance(step, _BranchOutcome)
        else b"\x92" + pack(step.code) + result_of(step.result, after if step.follows_write else before)
        for step in branch.steps
    ]
    head: bytes = pack(branch.succeeded) + pack(after if branch.follows_write else before)
    return b"\x94\x00" + head + pack_pairs(results)
