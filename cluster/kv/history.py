"""The recent changes to the store, which serve historical reads and watches.

The history and its limits are part of the replicated state. Retention depends only on the log and never on a node's settings, memory or
clock, so every replica returns the same result for a historical read. `compacted` is the oldest readable revision, and all later changes
are retained. A read requires a revision >= compacted, and a watch requires a revision > compacted.

Changes are stored in segments. Full segments are immutable, so a frozen view can share them. Eviction drops whole segments.

The segments of a bulk deletion do not count against the limits, or the deletion would evict itself and end every watch. They hold only
records that were already in memory, and the storage quota still applies to them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, overload

from quorate.cluster.kv_api.limits import HISTORY_BYTES_MAX, HISTORY_EVENTS_MAX

SEGMENT_EVENTS = 1_024
"""The number of changes at which a segment is full. Evicting one segment takes about 0.2 ms."""

SEGMENT_BYTES = 1_048_576
"""The size at which a segment is full."""

EVENT_OVERHEAD: Final = 160
"""The approximate memory that a change uses in addition to its key and records. Counting this overhead keeps the computed size of the
history close to its actual memory use.
"""

Event = tuple[int, bytes, bytes | None, bytes | None]
"""One change to a key, as the tuple (revision, key, new record, previous record). The new record is None if the key was deleted, and the
previous record is None if the key did not exist. Both records are encoded as in the store.
"""

Bounds = tuple[bytes, bytes]
"""The range of keys [start, end). An empty end means no upper bound."""


class BulkSegment:
    """A segment of a bulk deletion, whose events are built when the first of them is read (see deletions.py)."""

    __slots__ = ("_count", "_events", "bounds", "revision")

    def __init__(self, revision: int, count: int, bounds: Bounds | None, build: Callable[[], list[Event]]) -> None:
        self.revision, self._count = revision, count
        self.bounds = bounds
        """The deleted range, if all keys of the segment come from one."""
        self._events: list[Event] | Callable[[], list[Event]] = build

    def events(self) -> list[Event]:
        if not isinstance(self._events, list):
            self._events = self._events()
        return self._events

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events())

    @overload
    def __getitem__(self, index: int) -> Event: ...
    @overload
    def __getitem__(self, index: slice) -> list[Event]: ...
    def __getitem__(self, index: int | slice) -> Event | list[Event]:
        return self.events()[index]


Segment = list[Event] | BulkSegment


def events_of(segment: Segment) -> list[Event]:
    return segment.events() if isinstance(segment, BulkSegment) else segment


def last_revision(segment: Segment) -> int:
    """Returns the revision of a segment's last change, without building any events."""
    return segment.revision if isinstance(segment, BulkSegment) else segment[-1][0]


def deleted_range(segment: Segment) -> Bounds | None:
    """Returns the range of the bulk deletion to which a whole segment is known to belong."""
    return segment.bounds if isinstance(segment, BulkSegment) else None


def may_concern(segment: Segment, start: bytes, end: bytes) -> bool:
    """Returns False if a reader of [start, end) can skip a segment, because it belongs to the deletion of another range."""
    deleted_start, deleted_end = deleted_range(segment) or (b"", b"")
    return (not end or deleted_start < end) and (not deleted_end or start < deleted_end)


class HistoryLimits(NamedTuple):
    """The largest number and the largest total size of the changes in the full segments of a history."""

    changes_max: int
    bytes_max: int


DEFAULT_LIMITS: Final = HistoryLimits(HISTORY_EVENTS_MAX, HISTORY_BYTES_MAX)


def event_size(event: Event) -> int:
    """Returns the size of an event in bytes, as counted against the history's size limit."""
    _, key, record, previous = event
    return EVENT_OVERHEAD + len(key) + len(record or b"") + len(previous or b"")


class History:
    """The recent changes to a store, in revision order. Only the revision of a bulk deletion spans several segments."""

    def __init__(self, compacted: int = 0, limits: HistoryLimits = DEFAULT_LIMITS) -> None:
        self.compacted = compacted
        self.limits = limits
        self.tail: list[Event] = []
        """The segment that is still being filled, which is the last one in `_segments`. The store appends to it directly."""
        self.tail_bytes = 0
        self.before_discarding: list[Callable[[], None]] = []
        """Callbacks that run between two revisions, before segments may be discarded. Watches use them to see every change."""
        self._segments: list[Segment] = [self.tail]
        self._firsts: list[int] = []
        """The first revision of each full segment."""
        self._sizes: list[int] = []
        self.are_bulk: list[bool] = []
        """For each full segment, whether it belongs to a bulk deletion."""
        self._full_bytes = self._full_events = self._limited_bytes = self._limited_events = 0
        self.on_discarded: Callable[[list[Segment]], None] = lambda segments: None

    @property
    def event_count(self) -> int:
        return self._full_events + len(self.tail)

    @property
    def byte_count(self) -> int:
        return self._full_bytes + self.tail_bytes

    @property
    def sealed_bytes(self) -> int:
        """The total size of the full segments. Only full segments can be dropped by a compaction."""
        return self._full_bytes

    def revision_to_keep(self, size: int) -> int:
        """Returns the revision up to which the history must be compacted so that its full segments take at most `size` bytes."""
        revision, left = self.compacted, self._full_bytes
        for segment, segment_bytes in zip(self._segments, self._sizes):
            if left <= size:
                break
            revision, left = last_revision(segment), left - segment_bytes
        return revision

    def seal(self) -> None:
        """Closes the segment that is being filled, and evicts the oldest segments until the history is within its limits. It is called at
        the end of a revision.
        """
        self._limited_bytes += self.tail_bytes
        self._limited_events += len(self.tail)
        self._add_full(self.tail, self.tail[0][0], self.tail_bytes, is_bulk=False)
        self.tail = self._segments[-1] = []
        self.tail_bytes = 0
        self.limit(self.limits)

    def add_bulk(self, segment: Segment, size: int) -> None:
        """Appends one of the segments of a bulk deletion."""
        if self.tail:
            self.seal()
        self._add_full(segment, last_revision(segment), size, is_bulk=True)

    def set_bulk_sizes(self, revision: int, sizes: Sequence[int]) -> None:
        """Records the sizes of a bulk deletion's segments, which were added with size 0, unless they have been discarded."""
        if revision > self.compacted:
            first = bisect_left(self._firsts, revision)
            assert self._sizes[first : first + len(sizes)] == [0] * len(sizes), revision
            self._sizes[first : first + len(sizes)] = sizes
            self._full_bytes += sum(sizes)

    def limit(self, limits: HistoryLimits) -> None:
        """Sets the limits, and evicts the oldest segments until the history is within them."""
        for callback in self.before_discarding:
            callback()
        self.limits, evicted = limits, []
        while self._limited_bytes > limits.bytes_max or self._limited_events > limits.changes_max:
            evicted.append(self._drop_oldest())
        self.on_discarded(evicted)

    def compact(self, revision: int) -> None:
        """Discards the changes that are needed only to read revisions before `revision`. A segment is kept until all of its changes can be
        discarded.
        """
        assert revision >= self.compacted, (revision, self.compacted)
        for callback in self.before_discarding:
            callback()
        self.compacted, discarded = revision, []
        while self._firsts and last_revision(self._segments[0]) <= revision:
            discarded.append(self._drop_oldest())
        self.on_discarded(discarded)

    def segments_after(self, revision: int) -> list[Segment]:
        """Returns the segments that contain changes after `revision`. The first one can also contain earlier changes."""
        segments = self._segments[max(0, bisect_right(self._firsts, revision) - 1) :]
        return [segment for segment in segments if segment and last_revision(segment) > revision]

    def freeze(self) -> list[Segment]:
        """Returns an immutable view of the current segments."""
        return [*self._segments[:-1], self.tail.copy()]

    def free(self) -> Iterator[None]:
        """Frees the segments one at a time, yielding after each. The history cannot be used afterwards."""
        while self._segments:
            self._segments.pop()
            yield

    def load(self, segment: Segment, *, last: bool) -> None:
        """Appends a segment that was read from a snapshot. The final segment (`last=True`) stays open for new changes."""
        self.tail[:] = segment
        self.tail_bytes = sum(map(event_size, segment))
        if not last:
            self.seal()

    def _add_full(self, segment: Segment, first_revision: int, size: int, *, is_bulk: bool) -> None:
        self._segments.insert(-1, segment)
        self._firsts.append(first_revision)
        self._sizes.append(size)
        self.are_bulk.append(is_bulk)
        self._full_bytes += size
        self._full_events += len(segment)

    def _drop_oldest(self) -> Segment:
        segment, size = self._segments.pop(0), self._sizes.pop(0)
        self._full_events -= len(segment)
        self._full_bytes -= size
        if not self.are_bulk.pop(0):
            self._limited_events -= len(segment)
            self._limited_bytes -= size
        del self._firsts[0]
        self.compacted = max(self.compacted, last_revision(segment))
        return segment
