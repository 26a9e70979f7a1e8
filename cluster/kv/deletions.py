"""Bulk deletions that have been published, but whose records are still in the store's dictionary.

The key index alone decides which keys exist, so a deletion is published without visiting its keys. Their records are then dead, and move to
the history in the background. Invariant: whoever needs a part of that work first does that part itself, so no result depends on progress.

- A reader of the history moves the records of the segment that it reads.
- A write moves the dead record of its own key.
- A user of a lease detaches the dead keys of that lease.
- A query for the store's size finishes all deletions.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple

from quorate.cluster.kv.history import EVENT_OVERHEAD, Bounds, BulkSegment, Event
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.records import SHARD_MASK, Records
from quorate.cluster.kv.work import OPERATION_EFFORT, STEP_EFFORT, Work


class DeletedKeys(NamedTuple):
    """The keys that one operation deletes, and their range if it is a range deletion."""

    keys: KeyIndex
    bounds: Bounds | None


class _Run(NamedTuple):
    """The keys `chunk[start:stop]`. Even copying the references to a million keys would hold up the log for too long."""

    chunk: list[bytes]
    start: int
    stop: int
    bounds: Bounds | None


class Deletion:
    """The bulk deletions of one revision. `take` removes dead records from the store, and returns them."""

    def __init__(self, revision: int, take: Callable[[list[bytes], int], list[bytes]]) -> None:
        self.revision, self._take = revision, take
        self.segments: deque[BulkSegment] = deque()
        """The segments that `free` has not reached yet."""
        self.sizes: list[int] = []
        """The size of each segment, which is 0 until its records have been moved."""
        self.key_count = 0
        self.lowest = self.highest = b""
        self._displaced: Records | None = None

    def plan(self, parts: list[DeletedKeys], excluded: Collection[bytes], segment_keys: int) -> Work[None]:
        """Divides the keys into segments, and only then leaves out the excluded ones. The division is part of the snapshot format."""
        ordered = sorted(excluded)
        for divided in _divided(parts, segment_keys):
            runs = []
            for run in divided:
                lowest, highest = run.chunk[run.start], run.chunk[run.stop - 1]
                self.lowest, self.highest = min(self.lowest or lowest, lowest), max(self.highest, highest)
                if bisect_left(ordered, lowest) == bisect_right(ordered, highest):
                    runs.append(run)
                else:
                    kept = [key for key in run.chunk[run.start : run.stop] if key not in excluded]
                    runs.append(_Run(kept, 0, len(kept), run.bounds))
                    yield len(kept) // 8
            if count := sum([run.stop - run.start for run in runs]):
                bounds = runs[0].bounds if runs[0].bounds == runs[-1].bounds else None
                self.segments.append(BulkSegment(self.revision, count, bounds, partial(self._move, runs, len(self.sizes))))
                self.sizes.append(0)
                self.key_count += count
            yield OPERATION_EFFORT * len(runs)

    def keep(self, key: bytes, record: bytes) -> None:
        """Notes a dead record that a write has displaced. If this deletion needs a record of the key, it is the first such record."""
        if self.lowest <= key <= self.highest:
            if self._displaced is None:
                self._displaced = Records()
            self._displaced.shards[hash(key) & SHARD_MASK].setdefault(key, record)

    def free(self) -> Work[None]:
        """Moves the remaining records. Several callers can share this work."""
        yield STEP_EFFORT  # Publishing has used up the current step.
        while self.segments:
            yield len(self.segments.popleft().events())
        for _ in () if self._displaced is None else self._displaced.free():
            yield STEP_EFFORT

    def _move(self, runs: list[_Run], segment_index: int) -> list[Event]:
        keys, revision = [key for run in runs for key in run.chunk[run.start : run.stop]], self.revision
        if self._displaced is None:
            records = self._take(keys, revision)
        else:
            displaced = [self._displaced.shards[hash(key) & SHARD_MASK].pop(key, None) for key in keys]
            taken = iter(self._take([key for key, record in zip(keys, displaced, strict=True) if not record], revision))
            records = [record or next(taken) for record in displaced]
        self.sizes[segment_index] = EVENT_OVERHEAD * len(keys) + sum(map(len, keys)) + sum(map(len, records))
        return [(revision, key, None, record) for key, record in zip(keys, records, strict=True)]


def _divided(parts: list[DeletedKeys], key_count: int) -> Iterator[list[_Run]]:
    """Yields the keys in groups of `key_count`. The last group can be smaller or empty."""
    runs, room = [], key_count
    for keys, bounds in parts:
        for chunk in keys.chunks:
            stop = 0
            while stop < len(chunk):
                start, stop = stop, min(len(chunk), stop + room)
                runs.append(_Run(chunk, start, stop, bounds))
                if not (room := room - (stop - start)):
                    yield runs
                    runs, room = [], key_count
    yield runs
