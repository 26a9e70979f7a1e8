"""Finds the changes to a range of keys in the history, for watchers that are catching up.

When a node fails, all of its watches resume at once and read the same part of the history. A scan for each of them would cost the number
of watches times the number of changes. A segment that is scanned repeatedly is therefore indexed by key.
"""

from array import array
from bisect import bisect_left, bisect_right
from operator import itemgetter

from quorate.cluster.kv.history import Event, Segment

SCANS_PER_INDEX = 8
"""The cost of indexing a segment, in scans of that segment. A segment is indexed once this much work has been spent on scanning it."""
LOOKUP_COST = 30
"""The cost of one lookup in an index, in scanned changes."""

_revision, _key = itemgetter(0), itemgetter(1)


class SegmentSearch:
    """Searches one segment, which may still grow."""

    __slots__ = ("_keys", "_positions", "_scanned_count", "_segment")

    def __init__(self, segment: Segment) -> None:
        self._segment = segment
        self._keys: list[bytes] = []
        """The keys of the indexed changes, in sorted order. The indexed changes are the first ones of the segment."""
        self._positions = array("L")
        """The position in the segment of the change that belongs to each entry of `_keys`."""
        self._scanned_count = 0
        """The number of changes that have been scanned since the index was built."""

    def find(self, start: bytes, end: bytes, revision: int) -> tuple[list[Event], int]:
        """Returns the changes to [start, end) after `revision` in their original order, and the cost of the search in scanned changes."""
        segment, cost = self._segment, LOOKUP_COST
        if self._scanned_count >= SCANS_PER_INDEX * len(segment):
            cost += self._scanned_count
            self._build_index()
        first, keys = bisect_right(segment, revision, key=_revision), self._keys
        found: list[Event] = []
        if first < len(keys):
            positions = self._positions[bisect_left(keys, start) : bisect_left(keys, end) if end else None]
            found = [segment[position] for position in sorted(positions) if position >= first]
            cost += len(positions)
        unindexed = segment[max(first, len(keys)) :]
        found += [event for event in unindexed if start <= event[1] and (not end or event[1] < end)]
        self._scanned_count += len(unindexed)
        return found, cost + len(unindexed)

    def _build_index(self) -> None:
        keys = list(map(_key, self._segment))
        self._positions = array("L", sorted(range(len(keys)), key=keys.__getitem__))
        self._keys = list(map(keys.__getitem__, self._positions))
        self._scanned_count = 0
