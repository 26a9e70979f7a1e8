"""The range reader. It compares, pages, filters and sorts the keys of a range in the current state, an earlier one, or a draft."""

import heapq
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from quorate.cluster.kv.decoder import SORT_FIELDS
from quorate.cluster.kv.drafts import Draft
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.operations import Condition, Selection
from quorate.cluster.kv.store import fields, metadata, value_span
from quorate.cluster.kv.views import Past, View
from quorate.cluster.kv.work import BATCH_KEYS, BYTES_PER_EFFORT, Work, batches
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.kv_api.codes import COUNT_ONLY, DESCENDING, KEYS_ONLY, TOO_LARGE
from quorate.cluster.kv_api.commands import SortTarget
from quorate.cluster.kv_api.limits import INTEGER_MAX, SCANNED_CHANGES_MAX, SCANNED_KEYS_MAX, Refusal, check_readable
from quorate.cluster.wire.stored_messages import StoredMessage

BATCH_BYTES = 1_048_576
"""The size of the values in one piece of work that compares or sorts values."""
CHANGES_PER_EFFORT: Final = 8
"""The number of changes outside the ranges of a request that are skipped in a microsecond."""

Pair = tuple[bytes, bytes]
"""A key and its record."""
_State = View | Past | Draft
_Ranked = tuple[Any, Pair]
"""The attribute by which a pair is sorted, and the pair."""
_rank, _pair = itemgetter(0), itemgetter(1)


class Selected(NamedTuple):
    """The result of a selection."""

    total: int
    """The number of keys in the range, before the limit and the filters are applied."""
    more: bool
    """True if the limit has omitted keys that pass the filters."""
    pairs: list[Pair]
    """The keys with their records. The records include their values even with KEYS_ONLY."""


def holds(condition: Condition, record: bytes | None) -> bool:
    """Returns True if a condition holds for a record. None stands for a missing key."""
    if record is None:
        return condition.holds_if_missing
    if not isinstance(operand := condition.operand, bytes):
        return condition.relation(metadata(record)[condition.field], operand)
    # One byte more than the operand decides every relation, so a large value is not copied.
    first, stop = value_span(record)
    return condition.relation(record[first : min(stop, first + len(operand) + 1)], operand)


class Reader:
    """Executes the comparisons and selections of one request on a view, and enforces the limits of the request as a whole."""

    __slots__ = ("_bytes_max", "_limits_scans", "_past", "_result_bytes", "_scanned_count", "_view")

    def __init__(self, view: View, bytes_max: int, *, limits_scans: bool) -> None:
        self._view = view
        self._bytes_max = bytes_max
        self._limits_scans = limits_scans
        self._result_bytes = self._scanned_count = 0
        self._past: Past | None = None

    def compare(self, condition: Condition) -> Work[bool]:
        if _is_single(condition.start, condition.end):
            return holds(condition, self._view.record(condition.start))
        keys, _ = yield from self._view.keys(condition.start, condition.end)
        self.count_scan(len(keys))
        for pairs, effort in _pairs(self._view, keys, reads_values=not condition.field):
            if not all(holds(condition, record) for _, record in pairs):
                return False
            yield effort + len(pairs)
        return bool(keys) or condition.holds_if_missing

    def recall(self, selections: list[Selection]) -> Work[None]:
        """Validates the revisions of all selections of the request, and reads what they need from the history in one pass."""
        view = self._view
        for selection in selections:
            check_readable(selection.revision, view.revision, view.compacted + bool(selection.flags & codes.AFTER_COMPACTED))
        if not (earlier := list(filter(self._needs_history, selections))):
            return
        past = self._past = Past(view, [(each.start, each.end) for each in earlier], [each.revision for each in earlier])
        change_count = 0
        for events in view.changes_after(past.revision):
            change_count += len(events)
            yield 2 * past.add(events) + len(events) // CHANGES_PER_EFFORT + 1
            if self._limits_scans and (change_count > SCANNED_CHANGES_MAX or past.changed_count > SCANNED_KEYS_MAX):
                raise _scan_too_large()

    def select(self, selection: Selection, draft: Draft | None = None) -> Work[Selected]:
        """Executes a selection. If it has a revision, it must have been passed to `recall`. Otherwise it sees the changes of `draft`."""
        start, end, flags = selection.start, selection.end, selection.flags
        state: _State = self._view if selection.revision or draft is None else draft
        if self._past is not None and self._needs_history(selection):
            state, self._past.revision = self._past, selection.revision
        if selection.code == codes.GET or (_is_single(start, end) and not selection.is_page):
            record = state.record(start)
            pairs = [] if record is None or flags & COUNT_ONLY else _filtered(selection, [(start, record)])
            self._count_pairs(selection, pairs)
            return Selected(int(record is not None), False, pairs)
        keys, changed_count = yield from state.keys(start, end)
        self.count_scan(changed_count)
        if flags & codes.HIDES_OWN and self._view.store.version >= limits.HIDING_VERSION:
            keys.cut(codes.OWN_START, codes.OWN_END)
        if flags & COUNT_ONLY or not keys:
            return Selected(len(keys), False, [])
        limit = min(selection.limit or len(keys), len(keys))
        if not selection.is_page:
            self.count_scan(max(0, (len(keys) if selection.sort_target or selection.filters else limit) - changed_count))
        return (yield from (self._sorted if selection.sort_target else self._in_key_order)(selection, state, keys, limit))

    def queue_ends(self, selection: Selection) -> Work[Selected | None]:
        """Executes a range with the flag QUEUE_ENDS (see kv_api/codes.py). Returns None if the range has to be listed normally."""
        keys, _ = yield from self._view.keys(selection.start, selection.end)
        if not limits.QUEUE_KEYS_MIN <= len(keys) <= limits.QUEUE_KEYS_MAX:
            return None
        queue: list[_Ranked] = []
        for pairs, effort in _pairs(self._view, keys, reads_values=True):
            unpacked = zip(pairs, map(fields, map(_pair, pairs)), strict=True)
            queue += [(created, pair) for pair, (value, created, _, _, lease) in unpacked if value and lease]
            yield effort + len(pairs)
        return Selected(len(queue), False, list(map(_pair, [min(queue), max(queue)] if len(queue) > 1 else queue)))

    def release(self) -> Iterable[int]:
        """Frees what `recall` has collected, piece by piece. The reader cannot be used afterwards."""
        return () if self._past is None else self._past.free()

    def count_scan(self, key_count: int) -> None:
        self._scanned_count += key_count
        if self._limits_scans and self._scanned_count > SCANNED_KEYS_MAX:
            raise _scan_too_large()

    def _needs_history(self, selection: Selection) -> bool:
        if not 0 < selection.revision < self._view.revision:
            return False
        if not _is_single(selection.start, selection.end) or (record := self._view.record(selection.start)) is None:
            return True
        _, _, modified, _, _ = metadata(record)
        return modified > selection.revision

    def _in_key_order(self, selection: Selection, state: _State, keys: KeyIndex, limit: int) -> Work[Selected]:
        found: list[Pair] = []
        ordered, size = reversed(keys) if selection.flags & DESCENDING else iter(keys), 0
        for pairs, effort in _pairs(state, ordered if selection.filters else islice(ordered, limit)):
            passed = _filtered(selection, pairs)
            taken = passed[: limit - len(found)]
            size += self._count_pairs(selection, taken)
            found += taken
            if len(taken) < len(passed):
                return Selected(len(keys), True, found)
            if not selection.filters and (len(found) == limit or (selection.is_page and size > limits.RANGE_BYTES_MAX)):
                return Selected(len(keys), len(found) < len(keys), found)
            yield effort + bool(selection.filters) * len(pairs)
        return Selected(len(keys), False, found)

    def _sorted(self, selection: Selection, state: _State, keys: KeyIndex, limit: int) -> Work[Selected]:
        """Sorts each batch and merges the sorted runs. Both steps are stable, so ties stay in ascending key order."""
        field, descending = SORT_FIELDS[selection.sort_target], bool(selection.flags & DESCENDING)
        reads_values = selection.sort_target == SortTarget.VALUE
        unpack = fields if reads_values else metadata
        runs: list[list[_Ranked]] = []
        held_count = passed_count = 0
        for pairs, effort in _pairs(state, keys, reads_values=reads_values):
            if reads_values:
                self.count_scan(sum([len(record) // limits.SORTED_BYTES_PER_KEY for _, record in pairs]))
            passed = _filtered(selection, pairs)
            if limit == len(keys):  # Every pair will be in the result, so a result that is too large can be refused before it is sorted.
                self._count_pairs(selection, passed)
            runs.append(sorted([(unpack(_pair(pair))[field], pair) for pair in passed], key=_rank, reverse=descending)[:limit])
            passed_count += len(passed)
            held_count += len(runs[-1])
            yield effort + 2 * len(pairs)
            if held_count > 2 * limit + len(pairs):
                runs, held_count = [(yield from _merged(runs, limit, descending=descending))], limit
        ranked = yield from _merged(runs, limit, descending=descending)
        found: list[Pair] = []
        while ranked:  # The list is emptied piece by piece, for the same reason as in `_merged`.
            pairs = list(map(_pair, reversed(ranked[-BATCH_KEYS:])))
            del ranked[-BATCH_KEYS:]
            if limit < len(keys):
                self._count_pairs(selection, pairs)
            found += pairs
            yield len(pairs)
        found.reverse()
        return Selected(len(keys), passed_count > limit, found)

    def _count_pairs(self, selection: Selection, pairs: list[Pair]) -> int:
        """Counts pairs against the limit on the request's results, and returns the size of their data."""
        # Sorting by value copies the values, so they count even if they are not returned.
        if selection.flags & KEYS_ONLY and selection.sort_target != SortTarget.VALUE:
            size = sum([len(key) for key, _ in pairs])
        else:
            size = sum([len(key) + len(record) for key, record in pairs])
        if not selection.is_page:
            self._result_bytes += size + limits.PAIR_OVERHEAD_BYTES * len(pairs)
            if self._result_bytes > self._bytes_max:
                raise results_too_large(self._bytes_max)
        return size


def _pairs(state: _State, keys: Iterable[bytes], *, reads_values: bool = False) -> Iterator[tuple[list[Pair], int]]:
    """Yields keys with their records in batches, each with its effort."""
    for batch in batches(keys):
        pairs = list(zip(batch, records := state.records(batch), strict=True))
        if reads_values and sum(map(len, records)) > BATCH_BYTES:
            for pair in pairs:
                yield [pair], 1 + len(_pair(pair)) // BYTES_PER_EFFORT
        else:
            yield pairs, len(pairs)


def _filtered(selection: Selection, pairs: list[Pair]) -> list[Pair]:
    if not selection.filters:
        return pairs
    min_mod, max_mod, min_create, max_create = selection.filters
    kept = []
    for pair in pairs:
        _, created, modified, _, _ = metadata(_pair(pair))
        if min_mod <= modified <= (max_mod or INTEGER_MAX) and min_create <= created <= (max_create or INTEGER_MAX):
            kept.append(pair)
    return kept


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
    for item in islice(heapq.merge(*runs, key=_rank, reverse=descending), limit):
        merged.append(item)
        yield 2 + len(item[1][1]) // BYTES_PER_EFFORT
    # Freeing a million tuples at once would block the node.
    for run in runs:
        while run:
            yield min(len(run), BATCH_KEYS)
            del run[-BATCH_KEYS:]
    return merged
