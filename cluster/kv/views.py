"""The states of a store that one request can read: the state at its start, and earlier states that are rebuilt from the history.

A `View` reads the store directly, which costs nothing. A request that lets other work run freezes its view first, and from then on sees the
same state however the store is changed, compacted or replaced. Freezing works as it does for a snapshot (see snapshot.py).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import NamedTuple

from quorate.cluster.kv.history import Event, Segment
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.records import SHARD_MASK
from quorate.cluster.kv.store import SavedRecords, Store

_revision = itemgetter(0)


class View:
    """The state of a store at the revision at which the view was created."""

    __slots__ = ("_saved", "_segments", "_store", "compacted", "index", "revision")

    def __init__(self, store: Store) -> None:
        self.revision = store.revision
        self.compacted = store.history.compacted
        self.index = store.index
        """The keys. `freeze` replaces this attribute, so neither the index nor an iterator over it may be kept across a pause."""
        self._store = store
        self._saved: SavedRecords | None = None
        self._segments: list[Segment] | None = None

    def freeze(self) -> None:
        """Makes the view independent of later changes to the store. Every write costs slightly more until `close` is called."""
        if self._saved is None:
            store = self._store
            assert store.revision == self.revision, (store.revision, self.revision)
            self.index, self._segments, self._saved = store.index.frozen(), store.history.freeze(), SavedRecords()
            store.views.append(self._saved)

    def close(self) -> None:
        if self._saved is not None:
            self._store.views = [saved for saved in self._store.views if saved is not self._saved]

    def record(self, key: bytes) -> bytes | None:
        """Returns the record of a key, or None if the key does not exist."""
        if self._saved is None:
            return self._store.records.get(key)
        return self.records([key])[0] if key in self.index else None

    def records(self, keys: list[bytes]) -> list[bytes]:
        """Returns the records of keys that are in `index`."""
        shards = self._store.records.shards
        if self._saved is None:
            return [shards[hash(key) & SHARD_MASK][key] for key in keys]
        replaced = self._saved.records.shards
        return [replaced[at := hash(key) & SHARD_MASK].get(key) or shards[at][key] for key in keys]

    def changes_after(self, revision: int, batch_size: int) -> Iterator[list[Event]]:
        """Yields the changes between `revision` and the view's revision in order, in batches."""
        segments = self._store.history.segments_after(revision) if self._segments is None else self._segments
        for segment in segments:
            # The last segment can grow during a pause.
            first, stop = bisect_right(segment, revision, key=_revision), bisect_right(segment, self.revision, key=_revision)
            for at in range(first, stop, batch_size):
                yield segment[at : min(at + batch_size, stop)]


class Layer(NamedTuple):
    """A state that differs from a view in some keys. It is an earlier state, or the view with a transaction's uncommitted writes."""

    changed: KeyIndex
    """The keys that may differ from the view."""
    record: Callable[[bytes], bytes | None]
    """Returns the record that any key has in this state."""


class Past:
    """The states of some ranges at earlier revisions. One pass over the history serves any number of ranges and revisions."""

    def __init__(self, view: View, ranges: Iterable[tuple[bytes, bytes]], revisions: Iterable[int]) -> None:
        self._view = view
        self._bounds = _union(ranges)
        self.revisions = sorted(set(revisions))
        self.changed = KeyIndex()
        """The keys in the ranges that have changed since the oldest of the revisions."""
        self._changes: dict[bytes, tuple[Event, ...]] = {}
        """For each changed key, its first change after each of the revisions."""

    def add(self, events: list[Event]) -> int:
        """Takes the next changes from the history, and returns how many of them are in the ranges."""
        bounds, revisions, changes = self._bounds, self.revisions, self._changes
        relevant = [event for event in events if bisect_right(bounds, event[1]) & 1]
        for event in relevant:
            revision, key, _, _ = event
            known = changes.get(key)
            if known is None:
                changes[key] = (event,)
                self.changed.add(key)
            elif _revision(known[-1]) <= revisions[bisect_left(revisions, revision) - 1]:
                changes[key] = (*known, event)
        return len(relevant)

    def discard(self, count_max: int) -> int:
        """Forgets the changes of some keys, and returns their number. No state can be read afterwards."""
        count = min(count_max, len(self._changes))
        for _ in range(count):
            self._changes.popitem()
        return count

    def at(self, revision: int) -> Layer:
        """Returns the state at one of the revisions. All changes must have been added."""

        def record(key: bytes) -> bytes | None:
            known = self._changes.get(key, ())
            position = bisect_right(known, revision, key=_revision)
            if position == len(known):
                return self._view.record(key)
            _, _, _, previous = known[position]
            return previous

        return Layer(self.changed, record)


def _union(ranges: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Returns the sorted bounds of the union of some ranges. A key is in the union if an odd number of bounds are at or below the key."""
    bounds: list[bytes] = []
    for start, end in sorted((start, end) for start, end in ranges if not end or start < end):
        if bounds and start <= bounds[-1]:
            last = bounds.pop()
        else:
            bounds.append(start)
            last = end
        if not end:
            break
        bounds.append(max(last, end))
    return bounds
