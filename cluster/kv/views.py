"""The states of a store that one request can read: the state at its start, and earlier states that are rebuilt from the history.

A `View` reads the store directly, which costs nothing. A request that lets other work run freezes its view first, and from then on sees the
same state however the store is changed, compacted or replaced.

Freezing copies no state. The index is copy-on-write, and the store saves a record for the view when it first replaces that record. Freezing
a million keys takes about a millisecond, whereas copying the dictionary would block all requests for 30 ms or more.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final

from mypy_extensions import mypyc_attr

from quorate.cluster.kv.history import Event, Segment, events_of, last_revision
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.records import SHARD_MASK, Records
from quorate.cluster.kv.store import SavedRecords, Store
from quorate.cluster.kv.work import OPERATION_EFFORT, Work, batches

SLICED_KEYS_PER_EFFORT: Final = 10_000
FILTER_MASK: Final = 0xFFFF

_revision = itemgetter(0)


@mypyc_attr(allow_interpreted_subclasses=True)
class View:
    """The state of a store at the revision at which the view was created."""

    __slots__ = ("_saved", "compacted", "index", "revision", "segments", "store")

    def __init__(self, store: Store) -> None:
        self.revision = store.revision
        self.compacted = store.history.compacted
        self.index = store.index
        """The keys. `freeze` replaces this attribute, so only a slice of it may be kept across a pause."""
        self.store = store
        self._saved: SavedRecords | None = None

    def freeze(self) -> None:
        """Makes the view independent of later changes to the store. Every write costs slightly more until `close` is called."""
        if self._saved is None:
            store = self.store
            assert store.revision == self.revision, (store.revision, self.revision)
            self.index, self._saved = store.index.frozen(), SavedRecords(self.revision)
            self.segments: list[Segment] = store.history.freeze()
            store.views.append(self._saved)

    def close(self) -> Records | None:
        """Ends a freeze, and returns the records that were saved for it."""
        if self._saved is None:
            return None
        self.store.views = [saved for saved in self.store.views if saved is not self._saved]
        return self._saved.records

    def keys(self, start: bytes, end: bytes) -> Work[tuple[KeyIndex, int]]:
        """Returns the keys in a range, and the number of changed keys that had to be examined for it, which only other states have."""
        keys = self.index.slice(start, end)
        yield OPERATION_EFFORT + len(keys) // SLICED_KEYS_PER_EFFORT
        return keys, 0

    def record(self, key: bytes) -> bytes | None:
        """Returns the record of a key, or None if the key does not exist."""
        if self._saved is None:
            return self.store.records.get(key)
        return self.records([key])[0] if key in self.index else None

    def records(self, keys: list[bytes]) -> list[bytes]:
        """Returns the records of keys that are in `index`."""
        shards = self.store.records.shards
        if self._saved is None:
            return [shards[hash(key) & SHARD_MASK][key] for key in keys]
        replaced = self._saved.records.shards
        return [replaced[at := hash(key) & SHARD_MASK].get(key) or shards[at][key] for key in keys]

    def changes_after(self, revision: int) -> Iterator[list[Event]]:
        """Yields the changes between `revision` and the view's revision in order, in batches."""
        for segment in self.store.history.segments_after(revision) if self._saved is None else self.segments:
            if not segment or last_revision(segment) <= revision:
                continue
            events = events_of(segment)  # The last segment can grow during a pause.
            yield from batches(events[bisect_right(events, revision, key=_revision) : bisect_right(events, self.revision, key=_revision)])


class Past:
    """The states of some ranges at earlier revisions. One pass over the history serves any number of ranges and revisions."""

    def __init__(self, view: View, ranges: Iterable[tuple[bytes, bytes]], revisions: Iterable[int]) -> None:
        self._view = view
        self._bounds = _union(ranges)
        self._revisions = sorted(set(revisions))
        self.revision = self._revisions[0]
        """The revision whose state this object shows. It can be set to any of the revisions."""
        self.changed_count = 0
        self._runs: list[list[bytes]] = []
        """The keys in the ranges that have changed since the oldest of the revisions, in sorted runs."""
        self._changes: defaultdict[int, dict[bytes, tuple[Event, ...]]] = defaultdict(dict)
        """For each changed key, its first change after each of the revisions. It is sharded for the same reason as `Records`."""
        self._created_or_deleted: set[int] = set()
        """A filter of bounded size that holds a short hash of each such key. Keys that were only updated are in every state."""

    def add(self, events: list[Event]) -> int:
        """Takes the next changes from the history, and returns how many of them are in the ranges."""
        bounds, revisions, run = self._bounds, self._revisions, []
        relevant = [event for event in events if bisect_right(bounds, event[1]) & 1]
        for event in relevant:
            revision, key, record, previous = event
            if record is None or previous is None:
                self._created_or_deleted.add(hash(key) & FILTER_MASK)
            changes = self._changes[hash(key) & SHARD_MASK]
            if (known := changes.get(key)) is None:
                changes[key] = (event,)
                run.append(key)
            elif _revision(known[-1]) <= revisions[bisect_left(revisions, revision) - 1]:
                changes[key] = (*known, event)
        if run:
            self._runs.append(sorted(run))
            self.changed_count += len(run)
        return len(relevant)

    def record(self, key: bytes) -> bytes | None:
        for revision, _, _, previous in self._changes[hash(key) & SHARD_MASK].get(key, ()):
            if revision > self.revision:
                return previous
        return self._view.record(key)

    def records(self, keys: list[bytes]) -> list[bytes]:
        unchanged = [key for key in keys if key not in self._changes[hash(key) & SHARD_MASK]]
        current = dict(zip(unchanged, self._view.records(unchanged), strict=True))
        return [record for key in keys if (record := current.get(key) or self.record(key))]

    def keys(self, start: bytes, end: bytes) -> Work[tuple[KeyIndex, int]]:
        keys, changed_count = yield from self._view.keys(start, end)
        for run in self._runs:
            changed = run[bisect_left(run, start) : bisect_left(run, end) if end else None]
            keys.correct([key for key in changed if hash(key) & FILTER_MASK in self._created_or_deleted], self.record)
            changed_count += len(changed)
            yield 1 + (2 + len(self._revisions) // 32) * len(changed)
        return keys, changed_count

    def free(self) -> Work[None]:
        while self._runs:
            yield len(self._runs.pop()) // 8
        for shard in range(SHARD_MASK + 1) if self.changed_count > SHARD_MASK else ():
            self._changes.pop(shard, None)
            yield self.changed_count // SHARD_MASK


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
