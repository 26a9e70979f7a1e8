"""The reading part of SELECT and EXTENDED_TXN: it chooses the branches of a transaction, and filters and sorts ranges as etcd does.

The logic is written once, as generators that yield the effort of each small piece of work, in approximate microseconds. The state machine
runs them without a pause and limits what they may scan (extended.py). A read outside the log pauses between the pieces (reads.py). The
efforts and batch sizes only decide when to pause. They never affect a result, so they can differ between replicas.
"""

import heapq
from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from itertools import accumulate, islice
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar

from quorate.cluster.kv.comparisons import Condition, checked_condition
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.store import fields, metadata
from quorate.cluster.kv.views import Layer, Past, View
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.codes import COUNT_ONLY, DESCENDING, KEYS_ONLY, TOO_LARGE
from quorate.cluster.kv_api.commands import SortTarget, transactions_in
from quorate.cluster.kv_api.limits import (
    INTEGER_MAX,
    PAIR_OVERHEAD_BYTES,
    SCANNED_CHANGES_MAX,
    SCANNED_KEYS_MAX,
    SORTED_BYTES_PER_KEY,
    TXN_DEPTH_MAX,
    TXN_OPERATIONS_MAX,
    Refusal,
    bad_request,
    check_readable,
    checked_bound,
    checked_key,
    checked_number,
)
from quorate.cluster.wire.stored_messages import StoredMessage

BATCH_KEYS = 500
"""The number of keys or changes in one piece of work, which then takes about 0.5 ms."""
BATCH_BYTES = 2 * 1_048_576
"""The size of the values in one piece of work that compares or sorts values, which then also takes about 0.5 ms."""
STEP_EFFORT = 10
"""The fixed effort of one comparison or selection."""
CHANGES_PER_EFFORT = 8
"""The number of changes outside the ranges of a request that are skipped in a microsecond."""

_T = TypeVar("_T")
Work = Generator[int, None, _T]
"""A computation that yields the effort of each piece, and returns its result."""

Pair = tuple[bytes, bytes]
"""A key and its record."""
_Ranked = tuple[Any, Pair]
"""The attribute by which a pair is sorted, and the pair."""
_rank, _pair = itemgetter(0), itemgetter(1)

_SORT_FIELDS: dict[int, int] = {SortTarget.VALUE: 0, SortTarget.CREATE_REVISION: 1, SortTarget.MOD_REVISION: 2, SortTarget.VERSION: 3}
"""The position of each sort target in an unpacked record."""


class Selection(NamedTuple):
    """A read that has been validated."""

    code: int
    """The code of the operation: SELECT, or a GET or RANGE at a revision."""
    start: bytes
    end: bytes
    limit: int
    revision: int
    flags: int = 0
    sort_target: int = 0
    min_mod: int = 0
    max_mod: int = 0
    min_create: int = 0
    max_create: int = 0

    @property
    def has_filter(self) -> bool:
        return bool(self.min_mod or self.max_mod or self.min_create or self.max_create)

    def filtered(self, pairs: list[Pair]) -> list[Pair]:
        min_mod, max_mod = self.min_mod, self.max_mod or INTEGER_MAX
        min_create, max_create = self.min_create, self.max_create or INTEGER_MAX
        kept = []
        for pair in pairs:
            _, created, modified, _, _ = metadata(_pair(pair))
            if min_mod <= modified <= max_mod and min_create <= created <= max_create:
                kept.append(pair)
        return kept


class Selected(NamedTuple):
    """The result of a selection."""

    total: int
    """The number of keys in the range, before the limit and the filters are applied."""
    more: bool
    """True if the limit has omitted keys that pass the filters."""
    pairs: list[Pair]
    """The keys with their records. The records include their values even with KEYS_ONLY."""


class Path(NamedTuple):
    """The branch of a transaction that its comparisons have chosen."""

    succeeded: bool
    steps: list["Path | Selection | Sequence[object]"]
    """The nested transactions, the selections, and all other operations. The other operations have not been validated."""

    def leaves(self) -> Iterator[Selection | Sequence[object]]:
        """Yields the steps in the order of their execution, with each nested transaction replaced by its own steps."""
        for step in self.steps:
            if isinstance(step, Path):
                yield from step.leaves()
            else:
                yield step


def checked_selection(operation: object) -> Selection:
    match operation:
        case [codes.SELECT, start, end, limit, revision, int(flags), int(sort_target), _, _, _, _] if (
            not sort_target or sort_target in _SORT_FIELDS
        ):
            start, end = checked_bound(start), checked_bound(end)
            limit, revision = checked_number(limit, "a limit"), checked_number(revision, "a revision")
            filters = [checked_number(bound, "a revision") for bound in operation[7:]]
            return Selection(codes.SELECT, start, end, limit, revision, flags, sort_target, *filters)
    raise bad_request(StoredMessage.INVALID_SELECTION.format())


def check_transaction(transaction: object) -> None:
    """Validates the structure, the depth and the number of operations of a transaction, including the branches that will not run."""
    count = 0
    for depth, *parts in transactions_in(transaction):
        if depth > TXN_DEPTH_MAX:
            raise Refusal(TOO_LARGE, StoredMessage.NESTED_TOO_DEEPLY.format(limit=TXN_DEPTH_MAX), TXN_DEPTH_MAX)
        count += sum(map(len, parts))
        if count > TXN_OPERATIONS_MAX:
            raise Refusal(TOO_LARGE, StoredMessage.TOO_MANY_OPERATIONS.format(count=count, limit=TXN_OPERATIONS_MAX), TXN_OPERATIONS_MAX)


class Reader:
    """Executes the comparisons and selections of one request on a view, and enforces the limits of the request as a whole."""

    __slots__ = ("_bytes_max", "_limits_scans", "_past", "_result_bytes", "_scanned_count", "_view")

    def __init__(self, view: View, bytes_max: int, *, limits_scans: bool) -> None:
        self._view = view
        self._bytes_max = bytes_max
        self._limits_scans = limits_scans
        self._result_bytes = 0
        self._scanned_count = 0
        self._past: Past | None = None

    def decide(self, transaction: object) -> Work[Path]:
        """Chooses the branches of a transaction that has passed `check_transaction`."""
        match transaction:
            case [_, [*comparisons], [*then], [*otherwise]]:
                pass
            case _:
                raise bad_request(StoredMessage.INVALID_TRANSACTION.format())
        succeeded = True
        # Validate every comparison first, so that a malformed one is an error regardless of the results of the others.
        for condition in [checked_condition(comparison, allows_range=True) for comparison in comparisons]:
            start, end = condition.start, condition.end
            if end is None or _is_single(start, end):
                succeeded = condition.holds(self._view.record(start))
            else:
                succeeded = yield from self._holds_for_range(condition, end)
            if not succeeded:
                break
        path = Path(succeeded, [])
        for operation in then if succeeded else otherwise:
            match operation:
                case [codes.EXTENDED_TXN | codes.TXN, *_]:
                    path.steps.append((yield from self.decide(operation)))
                case [codes.SELECT, *_]:
                    path.steps.append(checked_selection(operation))
                case [codes.GET, key, revision]:
                    key = checked_key(key)
                    path.steps.append(Selection(codes.GET, key, key + b"\0", 0, checked_number(revision, "a revision")))
                case [codes.RANGE, _, _, _, revision, _] if revision:
                    selection = checked_selection((codes.SELECT, *operation[1:], 0, 0, 0, 0, 0))
                    path.steps.append(selection._replace(code=codes.RANGE))
                case [int(), *_]:
                    path.steps.append(operation)
                case _:
                    raise bad_request(StoredMessage.OPERATION_NOT_AN_ARRAY.format())
        yield STEP_EFFORT * (len(comparisons) + len(path.steps))
        return path

    def recall(self, selections: list[Selection]) -> Work[None]:
        """Validates the revisions of all selections of the request, and reads what they need from the history in one pass."""
        view = self._view
        for selection in selections:
            check_readable(selection.revision, view.revision, view.compacted + bool(selection.flags & codes.AFTER_COMPACTED))
        earlier = [selection for selection in selections if self._needs_history(selection)]
        if not earlier:
            return
        past = self._past = Past(view, [(each.start, each.end) for each in earlier], [each.revision for each in earlier])
        change_count = 0
        for events in view.changes_after(past.revisions[0], BATCH_KEYS):
            change_count += len(events)
            if self._limits_scans and change_count > SCANNED_CHANGES_MAX:
                raise _scan_too_large()
            relevant_count = past.add(events)
            if self._limits_scans and len(past.changed) > SCANNED_KEYS_MAX:
                raise _scan_too_large()
            yield 2 * relevant_count + len(events) // CHANGES_PER_EFFORT + 1

    def select(self, selection: Selection, pending: Layer | None = None) -> Work[Selected]:
        """Executes a selection that has been passed to `recall`. `pending` holds the earlier writes of the same transaction."""
        start, end, limit, flags = selection.start, selection.end, selection.limit, selection.flags
        layer = pending
        if selection.revision:
            layer = self._past.at(selection.revision) if self._past is not None and self._needs_history(selection) else None
        if _is_single(start, end):
            record = self._view.record(start) if layer is None else layer.record(start)
            pairs = [] if record is None or flags & COUNT_ONLY else [(start, record)]
            pairs = selection.filtered(pairs) if selection.has_filter else pairs
            self._count_pairs(selection, pairs)
            return Selected(int(record is not None), False, pairs)
        total = self._view.index.count(start, end)
        yield STEP_EFFORT + total // BATCH_KEYS // STEP_EFFORT
        changed_count = 0 if layer is None else layer.changed.count(start, end)
        self.count_scan(changed_count)
        if layer is not None and changed_count:
            total += yield from self._count_difference(layer, start, end)
        else:
            layer = None
        if flags & COUNT_ONLY or not total:
            return Selected(total, False, [])
        limit = min(limit or total, total)
        self.count_scan(max(0, (total if selection.sort_target or selection.has_filter else limit) - changed_count))
        collect = self._sorted if selection.sort_target else self._in_key_order
        pairs, more = yield from collect(selection, layer, limit, total)
        return Selected(total, more, pairs)

    def release(self) -> Work[None]:
        """Frees what `recall` has collected, piece by piece. The reader cannot be used afterwards."""
        while self._past is not None and (count := self._past.discard(BATCH_KEYS)):
            yield count

    def _needs_history(self, selection: Selection) -> bool:
        if not 0 < selection.revision < self._view.revision:
            return False
        if not _is_single(selection.start, selection.end) or (record := self._view.record(selection.start)) is None:
            return True
        _, _, modified, _, _ = metadata(record)
        return modified > selection.revision

    def _holds_for_range(self, condition: Condition, end: bytes) -> Work[bool]:
        total = self._view.index.count(condition.start, end)
        if not total:
            return condition.holds(None)
        self.count_scan(total)
        for pairs, effort in self._batches(None, condition.start, end, BATCH_KEYS, reads_values=condition.reads_values):
            if not all(map(condition.holds, map(_pair, pairs))):
                return False
            yield effort + 2 * len(pairs)
        return True

    def _count_difference(self, layer: Layer, start: bytes, end: bytes) -> Work[int]:
        """Returns how many more keys a range has in the layer than in the view."""
        difference, changed = 0, layer.changed.ascending(start, end)
        while keys := list(islice(changed, BATCH_KEYS)):
            index = self._view.index
            difference += sum([(layer.record(key) is not None) - (key in index) for key in keys])
            yield 2 * len(keys)
        return difference

    def _in_key_order(self, selection: Selection, layer: Layer | None, limit: int, total: int) -> Work[tuple[list[Pair], bool]]:
        found: list[Pair] = []
        has_filter = selection.has_filter
        size = BATCH_KEYS if has_filter or layer is not None else min(limit, BATCH_KEYS)
        for pairs, effort in self._batches(layer, selection.start, selection.end, size, descending=bool(selection.flags & DESCENDING)):
            passed = selection.filtered(pairs) if has_filter else pairs
            taken = passed[: limit - len(found)]
            self._count_pairs(selection, taken)
            found += taken
            if len(taken) < len(passed):
                return found, True
            if len(found) == limit and not has_filter:
                return found, limit < total
            yield effort + has_filter * len(pairs)
        return found, False

    def _sorted(self, selection: Selection, layer: Layer | None, limit: int, total: int) -> Work[tuple[list[Pair], bool]]:
        """Sorts each batch and merges the sorted runs. Both steps are stable, so ties stay in ascending key order."""
        field, descending = _SORT_FIELDS[selection.sort_target], bool(selection.flags & DESCENDING)
        reads_values = selection.sort_target == SortTarget.VALUE
        unpack = fields if reads_values else metadata
        runs: list[list[_Ranked]] = []
        held_count = passed_count = 0
        for pairs, effort in self._batches(layer, selection.start, selection.end, BATCH_KEYS, reads_values=reads_values):
            if reads_values:
                self.count_scan(sum([len(record) // SORTED_BYTES_PER_KEY for _, record in pairs]))
            passed = selection.filtered(pairs) if selection.has_filter else pairs
            if limit == total:  # Every pair will be in the result, so a result that is too large can be refused before it is sorted.
                self._count_pairs(selection, passed)
            runs.append(sorted([(unpack(_pair(pair))[field], pair) for pair in passed], key=_rank, reverse=descending)[:limit])
            passed_count += len(passed)
            held_count += len(runs[-1])
            yield effort + 2 * len(pairs)
            if held_count > 2 * limit + BATCH_KEYS:
                runs, held_count = [(yield from _merged(runs, limit, descending=descending))], limit
        ranked = yield from _merged(runs, limit, descending=descending)
        found: list[Pair] = []
        while ranked:  # The list is emptied piece by piece, for the same reason as in `_merged`.
            pairs = list(map(_pair, reversed(ranked[-BATCH_KEYS:])))
            del ranked[-BATCH_KEYS:]
            if limit < total:
                self._count_pairs(selection, pairs)
            found += pairs
            yield len(pairs)
        found.reverse()
        return found, passed_count > limit

    def _batches(
        self, layer: Layer | None, start: bytes, end: bytes, size: int, *, descending: bool = False, reads_values: bool = False
    ) -> Iterator[tuple[list[Pair], int]]:
        """Yields the pairs of a range in batches, each with the effort that it took. Only the position is kept between two batches."""
        view, walk = self._view, KeyIndex.descending if descending else KeyIndex.ascending
        while True:
            keys = list(islice(walk(view.index, start, end), size))
            changed = [] if layer is None else list(islice(walk(layer.changed, start, end), size))
            if layer is not None and changed:
                keys = sorted(dict.fromkeys(keys + changed), reverse=descending)[:size]
                pairs = [(key, record) for key in keys if (record := layer.record(key)) is not None]
                effort = 3 * len(keys)
            else:
                pairs, effort = list(zip(keys, view.records(keys), strict=True)), len(keys)
            if not keys:
                return
            last, is_last = keys[-1], len(keys) < size
            if reads_values and pairs:
                sizes = list(accumulate([len(record) for _, record in pairs]))
                count = max(1, bisect_right(sizes, BATCH_BYTES))
                effort += sizes[count - 1] * BATCH_KEYS // BATCH_BYTES
                if count < len(pairs):
                    del pairs[count:]
                    (last, _), is_last = pairs[-1], False
            yield pairs, effort
            if is_last:
                return
            start, end = (start, last) if descending else (last + b"\0", end)

    def count_scan(self, key_count: int) -> None:
        self._scanned_count += key_count
        if self._limits_scans and self._scanned_count > SCANNED_KEYS_MAX:
            raise _scan_too_large()

    def _count_pairs(self, selection: Selection, pairs: list[Pair]) -> None:
        # Sorting by value copies the values, so they count even if they are not returned.
        if selection.flags & KEYS_ONLY and selection.sort_target != SortTarget.VALUE:
            size = sum([len(key) for key, _ in pairs])
        else:
            size = sum([len(key) + len(record) for key, record in pairs])
        self._result_bytes += size + PAIR_OVERHEAD_BYTES * len(pairs)
        if self._result_bytes > self._bytes_max:
            raise results_too_large(self._bytes_max)


def results_too_large(bytes_max: int) -> Refusal:
    return Refusal(TOO_LARGE, StoredMessage.SELECTION_TOO_LARGE.format(limit=bytes_max), bytes_max)


def _scan_too_large() -> Refusal:
    return Refusal(TOO_LARGE, StoredMessage.SCAN_TOO_LARGE.format(keys=SCANNED_KEYS_MAX, changes=SCANNED_CHANGES_MAX), SCANNED_KEYS_MAX)


def _is_single(start: bytes, end: bytes) -> bool:
    return end == start + b"\0"


def _merged(runs: list[list[_Ranked]], limit: int, *, descending: bool) -> Work[list[_Ranked]]:
    """Returns the first `limit` items of the merged runs, none of which is longer than that. The runs cannot be used afterwards."""
    if len(runs) == 1:
        return runs[0]
    merged: list[_Ranked] = []
    items = islice(heapq.merge(*runs, key=_rank, reverse=descending), limit)
    while batch := list(islice(items, BATCH_KEYS)):
        merged += batch
        yield 2 * len(batch)
    # Freeing a million tuples at once would block the node.
    for run in runs:
        while run:
            yield min(len(run), BATCH_KEYS)
            del run[-BATCH_KEYS:]
    return merged
