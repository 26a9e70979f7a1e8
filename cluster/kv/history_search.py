"""Finds the changes to a range of keys in the history, a bounded part at a time.

Many watchers read the same part of the history, for example when a node fails and all of its watches resume. A scan for each of them would
cost the number of watches times the number of changes. A segment that is scanned repeatedly is therefore indexed by key.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from operator import attrgetter, itemgetter
from typing import Final

from quorate.cluster.kv.history import (
    Bounds,
    Event,
    History,
    Segment,
    deleted_range,
    event_size,
    events_of,
    last_revision,
    may_concern,
)
from quorate.cluster.kv_api.limits import WATCH_BYTES_MAX, WATCH_EVENTS_MAX, WATCH_SCAN_MAX

SCANS_PER_INDEX: Final = 8
"""The cost of indexing a segment, in scans of that segment. A segment is indexed once this much work has been spent on scanning it."""
LOOKUP_COST: Final = 30
"""The cost of one lookup in an index, in scanned changes."""
GRACE_SEGMENTS: Final = 16
"""The number of new segments after which compacted changes are dropped even if they are still being read. It bounds their memory."""

Position = tuple[int, int, int]
"""A place in the history: a revision, the number of later changes that precede the place, and the number of further changes that the reader
already has. The last number counts only the reader's keys.
"""

_revision, _offset, _last_revision = itemgetter(0), attrgetter("offset"), attrgetter("last_revision")


class SegmentSearch:
    """Searches one segment, which may still grow and which follows `offset` earlier changes."""

    __slots__ = ("_indexed", "_indexes", "_scanned_count", "events", "keys", "last_revision", "offset")

    def __init__(self, segment: Segment, offset: int = 0) -> None:
        self.events, self.offset, self.last_revision = segment, offset, 0
        self.keys: list[bytes] = []
        """The keys of the indexed changes, in sorted order."""
        self._indexed = range(0)
        self._indexes: Sequence[int] = ()
        """The index in the segment of the change that belongs to each entry of `keys`."""
        self._scanned_count = 0

    def as_list(self) -> list[Event]:
        return events_of(self.events)

    def find(self, start: bytes, end: bytes, first: int) -> tuple[Sequence[int], int]:
        """Returns the ascending indexes from `first` on of the changes to [start, end), and the cost of the search in scanned changes."""
        events, cost = self.as_list(), LOOKUP_COST
        if self._scanned_count >= SCANS_PER_INDEX * len(rest := range(first, len(events))) and (
            first < self._indexed.start or self._indexed.stop < len(events)
        ):
            self._indexed, self._indexes = rest, array("I", sorted(rest, key=lambda index: events[index][1]))
            self.keys = [events[index][1] for index in self._indexes]
            cost, self._scanned_count = SCANS_PER_INDEX * len(rest), 0
        keys, found = self.keys, []
        if first in self._indexed:
            indexes = self._indexes[bisect_left(keys, start) : bisect_left(keys, end) if end else None]
            if len(indexes) == len(events):
                return range(first, len(events)), cost
            found = [index for index in sorted(indexes) if index >= first]
            cost, first = cost + len(indexes), self._indexed.stop
            if first == len(events):
                return found, cost
        found += [index for index, event in enumerate(events[first:], first) if start <= event[1] and (not end or event[1] < end)]
        self._scanned_count += len(events) - first
        return found, cost + len(events) - first


class HistorySearch:
    """Follows a history with its own references to the segments, so that a compaction does not overtake the watchers that keep up."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.compacted = self._revision = history.compacted
        self.segments: list[SegmentSearch] = []
        self._compactions = deque([history.compacted], maxlen=GRACE_SEGMENTS)
        """The compacted revision of the history at each of the last times that it began a segment."""
        history.before_discarding.append(self.update)
        self.update()

    def update(self) -> None:
        """Adds the history's new changes."""
        history, segments = self.history, self.segments
        if segments and segments[-1].events is history.tail:
            self._revision = segments[-1].last_revision = history.tail[-1][0]
        elif new := history.segments_after(self._revision):
            if not segments or segments[-1].events is not new[-1]:
                self._compactions.append(history.compacted)
            for segment in new:
                if not segments or segments[-1].events is not segment:
                    segments.append(SegmentSearch(segment, segments[-1].offset + len(segments[-1].events) if segments else 0))
                self._revision = segments[-1].last_revision = last_revision(segment)

    def compact(self, *, is_in_use: bool) -> list[SegmentSearch]:
        """Follows the history's compaction, with a delay while it is in use. Returns the dropped segments."""
        self.compacted = max(self.compacted, self._compactions[0] if is_in_use else self.history.compacted)
        dropped = self.segments[: bisect_right(self.segments, self.compacted, key=_last_revision)]
        del self.segments[: len(dropped)]
        return dropped

    def scan(self, position: Position, count_max: int) -> tuple[list[Event], Position | None]:
        """Returns the next changes to any key, and the position after them, which is None at the end of the history."""
        at, first = self._locate(position)
        if at == len(self.segments):
            return [], None
        events, stop = self.segments[at].events, first + count_max
        return events[first:stop], self._position(at, stop) if stop < len(events) else self._position(at + 1, 0)

    def skip_deletion(self, position: Position, count_min: int) -> tuple[Bounds, Position | None] | None:
        """If at least the next `count_min` changes belong to the bulk deletion of one range, returns it and the position after them."""
        segments, (at, _), count = self.segments, self._locate(position), 0
        if at == len(segments) or (bounds := deleted_range(segments[at].events)) is None:
            return None
        while at < len(segments) and deleted_range(segments[at].events) == bounds:
            at, count = at + 1, count + len(segments[at].events)
        return (bounds, self._position(at, 0)) if count >= count_min else None

    def read(self, start: bytes, end: bytes, position: Position) -> tuple[list[Event], Position | None, int]:
        """Like `scan`, for one batch of changes to [start, end). It also returns the cost in scanned changes."""
        found: list[Event] = []
        (at, first), known_count, size, cost = self._locate(position), position[2], 0, LOOKUP_COST
        while at < len(self.segments) and cost < WATCH_SCAN_MAX:
            segment = self.segments[at]
            keys = segment.keys
            is_indexed = len(keys) == len(segment.events)
            if (start <= keys[-1] and (not end or keys[0] < end)) if is_indexed else may_concern(segment.events, start, end):
                events = segment.as_list()
                indexes, search_cost = segment.find(start, end, first)
                cost += search_cost
                for index in indexes[known_count:]:
                    size += event_size(events[index])
                    if len(found) == WATCH_EVENTS_MAX or (size > WATCH_BYTES_MAX and found):
                        return _in_whole_revisions(found, self._position(at, index), cost)
                    found.append(events[index])
                known_count = max(0, known_count - len(indexes))
            at, first, cost = at + 1, 0, cost + 2
        return _in_whole_revisions(found, self._position(at, 0, known_count), cost)

    def _locate(self, position: Position) -> tuple[int, int]:
        """Returns the index of the segment that holds the next change, and the index of that change in the segment."""
        segments, (revision, skip, _) = self.segments, position
        at = bisect_right(segments, revision, key=_last_revision)
        index = bisect_right(segments[at].as_list(), revision, key=_revision) if at < len(segments) else 0
        if not skip:
            return at, index
        offset = segments[at].offset + index + skip
        at = bisect_right(segments, offset, key=_offset) - 1
        return at, offset - segments[at].offset

    def _position(self, at: int, index: int, known_count: int = 0) -> Position | None:
        if at == len(self.segments):
            return None
        revision = self.segments[at].events[index][0] - 1
        first_at, first = self._locate((revision, 0, 0))
        return revision, self.segments[at].offset + index - self.segments[first_at].offset - first, known_count


def _in_whole_revisions(events: list[Event], position: Position | None, cost: int) -> tuple[list[Event], Position | None, int]:
    """Leaves an incomplete revision to the next batch, unless the batch has no other."""
    if position and events and events[0][0] <= position[0] < events[-1][0]:
        return events[: bisect_right(events, position[0], key=_revision)], (position[0], 0, 0), cost
    return events, position, cost
