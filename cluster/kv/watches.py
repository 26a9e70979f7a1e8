"""Server-side watches, which deliver every change to a range exactly once and in order, starting at a given revision.

Events are never skipped silently. A watcher is a cursor into the store's history and does not buffer events. A watcher that has caught up
is called synced, and receives changes as they are applied. A watcher whose sink is full is paused for as long as necessary, and then
catches up from the history. If that part of the history has been compacted, the watch ends with Compacted. A slow client therefore affects
only its own watch.

This module uses no sockets and no clock. The caller invokes `advance` after applying each batch of log entries, and repeats the call as
long as it returns True. Events are delivered in batches. A batch is the packed array [revision, events], and means that all changes up to
`revision` have been delivered. An event is [revision, key, record or nil, previous record or nil]. Every node sends the events of a
revision in the same order, so a client can resume in the middle of a revision by skipping the events that it has seen.
`decoding.decode_batch` decodes a batch.

Synced watchers of the same range form an audience. A new change is matched against audiences instead of watchers, and the watchers that
get the same changes are passed the same batch object, which is encoded once.

A client resumes from the revision of its last batch. If the watched keys do not change, that revision could be evicted from the history. To
prevent this, `report_progress` sends an empty batch to every watcher that has not been sent the current revision.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import NamedTuple, Protocol

from quorate.cluster.kv.encoding import NIL, pack_pairs
from quorate.cluster.kv.history import Event, event_size
from quorate.cluster.kv.history_search import SegmentSearch
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.store import pack
from quorate.cluster.kv_api.commands import prefix, single
from quorate.cluster.kv_api.limits import (
    WATCH_BYTES_MAX,
    WATCH_EVENTS_MAX,
    WATCH_SCAN_MAX,
    WATCHERS_MAX,
)
from quorate.cluster.kv_api.results import LimitReached
from quorate.errors import Compacted, QuorateError

PROGRESS_PER_HISTORY = 4
"""The number of progress reports that are sent while new events replace the entire history once. With four reports, a disconnected client
can still resume until three quarters of the history has been overwritten.
"""
PROGRESS_BATCHES_MAX = 500
"""The maximum number of empty batches that one call of `advance` sends. Sending this many takes about 1 ms."""
BYTES_PER_SCANNED_CHANGE = 50
"""The size of the events that can be delivered in the time that it takes to scan one change."""


class Sink(Protocol):
    """The destination of a watcher's event batches. A sink must not call back into the `WatchHub`."""

    def deliver(self, batch: bytes) -> bool:
        """Accepts a batch. Returns False to pause further deliveries until `Watcher.resume` is called."""

    def end(self, error: QuorateError) -> None:
        """Ends the watch with an error. No more batches follow."""


class Watcher:
    """One watch, created by WatchHub.watch."""

    __slots__ = ("_hub", "blocked", "cursor", "end", "reported", "sink", "skip", "start", "synced", "with_previous")

    def __init__(self, hub: "WatchHub", start: bytes, end: bytes, cursor: int, sink: Sink, with_previous: bool) -> None:
        self._hub = hub
        self.start = start
        self.end = end
        self.cursor = cursor
        """The revision up to which all changes have been delivered."""
        self.skip = 0
        """The number of events that have already been delivered from a partly delivered revision. That revision is later than `cursor`."""
        self.reported = cursor
        """The revision of the last batch that was sent. The client would resume from this revision."""
        self.sink = sink
        self.with_previous = with_previous
        self.synced = False
        self.blocked = False

    def __repr__(self) -> str:
        state = "blocked" if self.blocked else "synced" if self.synced else "behind"
        return f"<Watcher {self.start!r}..{self.end!r} at {self.cursor}+{self.skip} {state}>"

    def resume(self) -> None:
        """Resumes deliveries to a sink that was full. The caller must call `WatchHub.advance` soon after this method."""
        self._hub._resume(self)

    def progress(self) -> None:
        """Requests a progress report. Once the watcher has caught up, it receives a batch even if there are no events. The caller must call
        `WatchHub.advance` soon after this method.
        """
        self._hub._request_progress(self)

    def cancel(self) -> None:
        """Stops all deliveries without calling the sink's `end`."""
        self._hub._cancel(self)


class _Batch(NamedTuple):
    """An encoded batch, with the values that a watcher's `cursor` and `skip` attributes have once the batch is delivered."""

    data: bytes
    cursor: int
    skip: int


class WatchHub:
    """Delivers changes to all watchers of one state machine on one node."""

    def __init__(self, machine: KeyValueMachine) -> None:
        self._machine = machine
        self._seen = machine.revision
        """The revision up to which all caught-up watchers have received every change."""
        self._watchers: dict[Watcher, None] = {}
        """All watchers, as an ordered set, so that a simulation sends batches in the same order in every run."""
        self._index = _WatcherIndex()
        self._behind: deque[Watcher] = deque()
        """The lagging watchers that are ready to catch up from the history. Each watcher appears at most once."""
        self._searches: dict[int, SegmentSearch] = {}
        """The searches of the history's segments, keyed by the identity of the segment. Each progress report discards them, so that they
        do not keep evicted segments in memory.
        """
        self._progress_requests: dict[Watcher, None] = {}
        self._progress_revision = 0
        """The revision of the last progress report. Every caught-up watcher has either received at least this revision or is queued in
        `_idle` to receive it.
        """
        self._idle: dict[Watcher, None] = {}
        self._unreported_count = self._unreported_bytes = 0
        """The number and size of the events added to the history since `_progress_revision`."""

    def __len__(self) -> int:
        return len(self._watchers)

    def watch(self, start: bytes, end: bytes, from_revision: int, sink: Sink, *, previous: bool = False) -> Watcher:
        """Creates a watcher for [start, end). An empty `end` means no upper bound.

        If `from_revision` is 0, only future changes are delivered. If this node has not reached `from_revision` yet, the watcher waits for
        it. Raises Compacted if the revision has been compacted, and LimitReached if there are already WATCHERS_MAX watchers.
        """
        machine = self._machine
        if len(self._watchers) >= WATCHERS_MAX:
            raise LimitReached(f"this node has reached its limit of {WATCHERS_MAX} watchers")
        if 0 < from_revision <= machine.history.compacted:
            raise _compacted(from_revision, machine.history.compacted)
        watcher = Watcher(self, start, end, from_revision - 1 if from_revision else machine.revision, sink, previous)
        self._watchers[watcher] = None
        self._behind.append(watcher)
        return watcher

    def advance(self) -> bool:
        """Delivers a bounded amount of pending events. Returns True if work remains and the caller should call again in the next loop
        iteration.
        """
        if not self._watchers:
            self._behind.clear()
            self._searches.clear()
            self._seen = self._machine.revision
            return False
        if self._machine.revision != self._seen:
            self._fan_out()
        self._catch_up()
        self._send_requested_progress()
        if self._idle:
            self._report_to_idle()
        return bool(self._behind or self._idle)

    @property
    def has_progress(self) -> bool:
        """True if the store has changed since progress was last reported."""
        return self._seen > self._progress_revision

    @property
    def is_progress_urgent(self) -> bool:
        """True if the revision in the last progress report is about to be evicted from the history, or has already been compacted."""
        history = self._machine.history
        return (
            self._unreported_count * PROGRESS_PER_HISTORY >= history.limits.changes_max
            or self._unreported_bytes * PROGRESS_PER_HISTORY >= history.limits.bytes_max
            or self._progress_revision < min(history.compacted, self._seen)
        )

    def report_progress(self) -> None:
        """Schedules a progress report for every watcher that has not been sent the current revision. A lagging watcher receives the report
        once it has caught up.

        The caller must call `advance` soon afterwards.
        """
        self._progress_revision = revision = self._seen
        self._unreported_count = self._unreported_bytes = 0
        self.release_searches()
        self._idle.update((watcher, None) for watcher in self._watchers if watcher.synced and watcher.reported < revision)

    def release_searches(self) -> None:
        """Frees the search indexes, which keep evicted history in memory. A caller that never reports progress must call it regularly."""
        self._searches.clear()

    def _fan_out(self) -> None:
        """Delivers new changes to the watchers that have caught up."""
        history, revision = self._machine.history, self._machine.revision
        seen, self._seen = self._seen, revision
        if revision < seen:
            self._end_after_rollback(revision)
        if revision < seen or seen < history.compacted:
            # The state was replaced by a snapshot, or more changes were applied at once than the history retains. Every watcher has to
            # catch up from the history.
            for watcher in self._index.clear():
                watcher.cursor = max(watcher.cursor, seen)
                self._fall_behind(watcher)
            return
        matched: dict[_Audience, list[Event]] = {}
        for event in history.since(seen):
            self._unreported_count += 1
            self._unreported_bytes += event_size(event)
            for audience in self._index.matching(event[1]):
                matched.setdefault(audience, []).append(event)
        # Different ranges can match the same events, such as a key and a prefix of that key.
        recipients: dict[tuple[int, ...], tuple[list[Event], list[Watcher]]] = {}
        for audience, events in matched.items():
            recipients.setdefault(tuple(map(id, events)), (events, []))[1].extend(audience.watchers)
        for events, watchers in recipients.values():
            self._broadcast(watchers, events, seen, revision)

    def _broadcast(self, watchers: list[Watcher], events: list[Event], seen: int, revision: int) -> None:
        """Delivers the same events, which happened after `seen` and up to `revision`, to synced watchers."""
        first = events[0][0]
        by_format: tuple[list[Watcher], list[Watcher]] = [], []
        for watcher in watchers:
            if watcher.cursor < first:
                by_format[watcher.with_previous].append(watcher)
            # A watcher that starts at a future revision gets only some of the events.
            elif not self._deliver(watcher, [event for event in events if event[0] > watcher.cursor], revision):
                self._unsync(watcher)
        for with_previous, ready in zip((False, True), by_format, strict=True):
            for batch in _batches(events, revision, seen, 0, with_previous) if ready else ():
                if full := self._send(batch, ready):
                    for watcher in full:
                        self._unsync(watcher)
                    ready = [watcher for watcher in ready if watcher.synced]

    def _end_after_rollback(self, revision: int) -> None:
        """Ends the watches that have delivered changes that no longer exist. With the log shipping engine, a failover can roll back changes
        that were already applied, and their revisions are then reused for other changes.
        """
        self._progress_revision = min(self._progress_revision, revision)
        for watcher in [watcher for watcher in self._watchers if watcher.cursor > revision]:
            self._cancel(watcher)
            watcher.sink.end(_rolled_back(revision))

    def _catch_up(self) -> None:
        """Delivers changes from the history to one lagging watcher after another, until WATCH_SCAN_MAX changes have been
        scanned in total. Delivered events count by their size.
        """
        scanned = 0
        for _ in range(len(self._behind)):
            if scanned >= WATCH_SCAN_MAX:
                return
            watcher = self._behind.popleft()
            if watcher not in self._watchers or watcher.blocked:
                continue
            history = self._machine.history
            if watcher.cursor < history.compacted:
                self._cancel(watcher)
                watcher.sink.end(_compacted(watcher.cursor + 1, history.compacted))
                continue
            events, upto, cost = self._read(watcher)
            scanned += cost + sum(map(event_size, events)) // BYTES_PER_SCANNED_CHANGE
            if not self._deliver(watcher, events, upto):
                self._fall_behind(watcher)
            elif watcher.cursor >= self._seen:
                watcher.synced = True
                self._index.add(watcher)
                if watcher.reported < self._progress_revision:
                    self._idle[watcher] = None
            else:
                self._behind.append(watcher)

    def _read(self, watcher: Watcher) -> tuple[list[Event], int, int]:
        """Returns the watcher's undelivered changes, the revision up to which they are complete, and the number of changes scanned."""
        found: list[Event] = []
        cost, upto = 0, watcher.cursor
        for segment in self._machine.history.segments_after(watcher.cursor):
            if cost >= WATCH_SCAN_MAX:
                return found[watcher.skip :], upto, cost
            search = self._searches.get(id(segment)) or self._searches.setdefault(id(segment), SegmentSearch(segment))
            events, search_cost = search.find(watcher.start, watcher.end, watcher.cursor)
            cost += search_cost
            for event in events:
                if len(found) >= WATCH_EVENTS_MAX and event[0] != found[-1][0]:
                    return found[watcher.skip :], found[-1][0], cost
                found.append(event)
            upto = segment[-1][0]
        return found[watcher.skip :], max(self._machine.revision, watcher.cursor), cost

    def _deliver(self, watcher: Watcher, events: list[Event], upto: int) -> bool:
        """Delivers events in batches. Returns False as soon as the sink is full."""
        upto = max(upto, watcher.cursor)
        for batch in _batches(events, upto, watcher.cursor, watcher.skip, watcher.with_previous):
            if self._send(batch, (watcher,)):
                return False
        watcher.cursor, watcher.skip = upto, 0
        return True

    def _send(self, batch: _Batch, watchers: Iterable[Watcher]) -> list[Watcher]:
        """Delivers one batch to the watchers, and returns those whose sink is now full."""
        data, cursor, skip = batch
        full = []
        for watcher in watchers:
            watcher.cursor = watcher.reported = cursor
            watcher.skip = skip
            if not watcher.sink.deliver(data):
                watcher.blocked = True
                full.append(watcher)
        return full

    def _send_requested_progress(self) -> None:
        """Sends a progress report to each watcher that has requested one and has caught up."""
        for watcher in [watcher for watcher in self._progress_requests if watcher.synced]:
            del self._progress_requests[watcher]
            self._deliver_progress(watcher)

    def _report_to_idle(self) -> None:
        for watcher in list(islice(self._idle, PROGRESS_BATCHES_MAX)):
            del self._idle[watcher]
            if watcher.synced and watcher.reported < self._seen:
                self._deliver_progress(watcher)

    def _deliver_progress(self, watcher: Watcher) -> None:
        assert watcher.synced, watcher
        watcher.reported = watcher.cursor = max(watcher.cursor, self._seen)
        if not watcher.sink.deliver(_empty_batch(watcher.cursor)):
            watcher.blocked = True
            self._unsync(watcher)

    def _unsync(self, watcher: Watcher) -> None:
        self._index.remove(watcher)
        self._fall_behind(watcher)

    def _fall_behind(self, watcher: Watcher) -> None:
        watcher.synced = False
        if not watcher.blocked:
            self._behind.append(watcher)

    def _resume(self, watcher: Watcher) -> None:
        if watcher.blocked and watcher in self._watchers:
            watcher.blocked = False
            self._behind.append(watcher)

    def _request_progress(self, watcher: Watcher) -> None:
        if watcher in self._watchers:
            self._progress_requests[watcher] = None

    def _cancel(self, watcher: Watcher) -> None:
        self._watchers.pop(watcher, None)
        self._progress_requests.pop(watcher, None)
        self._idle.pop(watcher, None)
        if watcher.synced:
            self._index.remove(watcher)
            watcher.synced = False


class _Audience:
    """The synced watchers of one range."""

    __slots__ = ("watchers",)

    def __init__(self) -> None:
        self.watchers: dict[Watcher, None] = {}


class _WatcherIndex:
    """An index of the audiences. The audience of a single key or a prefix is found by lookup, and other ranges are scanned linearly."""

    def __init__(self) -> None:
        self._prefixes: dict[int, dict[bytes, _Audience]] = {}
        """The audiences of prefixes, keyed by prefix length and then by prefix."""
        self._keys: dict[bytes, _Audience] = {}
        self._ranges: dict[bytes, dict[bytes, _Audience]] = {}
        """The audiences of other ranges, keyed by the end of the range and then by its start."""

    def matching(self, key: bytes) -> list[_Audience]:
        found = [self._keys[key]] if key in self._keys else []
        for length, prefixes in self._prefixes.items():
            if (audience := prefixes.get(key[:length])) is not None:
                found.append(audience)
        for end, starts in self._ranges.items():
            if not end or key < end:
                for start, audience in starts.items():
                    if start <= key:
                        found.append(audience)
        return found

    def add(self, watcher: Watcher) -> None:
        self._table(watcher).setdefault(watcher.start, _Audience()).watchers[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        table, start = self._table(watcher), watcher.start
        del table[start].watchers[watcher]
        if table[start].watchers:
            return
        del table[start]
        if table or table is self._keys:
            return
        if table is self._prefixes.get(len(start)):
            del self._prefixes[len(start)]
        else:
            del self._ranges[watcher.end]

    def clear(self) -> list[Watcher]:
        """Removes and returns all watchers."""
        tables = [self._keys, *self._prefixes.values(), *self._ranges.values()]
        self._keys, self._prefixes, self._ranges = {}, {}, {}
        return [watcher for table in tables for audience in table.values() for watcher in audience.watchers]

    def _table(self, watcher: Watcher) -> dict[bytes, _Audience]:
        """Returns the table in which the start of the watcher's range identifies its audience."""
        start, end = watcher.start, watcher.end
        if (start, end) == single(start):
            return self._keys
        if (start, end) == prefix(start):
            return self._prefixes.setdefault(len(start), {})
        return self._ranges.setdefault(end, {})


def _batches(events: list[Event], upto: int, cursor: int, skip: int, with_previous: bool) -> Iterator[_Batch]:
    """Splits the events that follow the position (`cursor`, `skip`) into batches. The events are complete up to the revision `upto`."""
    position = 0
    while position < len(events):
        stop = _batch_end(events, position)
        part, revision = events[position:stop], events[stop - 1][0]
        if stop == len(events):
            cursor, skip = upto, 0
        elif events[stop][0] != revision:
            cursor, skip = revision, 0
        else:
            # The previous batch may have ended within the same revision.
            cursor, skip = revision - 1, sum(event[0] == revision for event in part) + (skip if cursor == revision - 1 else 0)
        yield _Batch(_encoded(part, cursor, with_previous), cursor, skip)
        position = stop


def _batch_end(events: list[Event], position: int) -> int:
    """Returns the end index of the batch that starts at `position`. The batch respects the size limits but has at least one event."""
    size = 0
    last = min(len(events), position + WATCH_EVENTS_MAX)
    for at in range(position, last):
        size += event_size(events[at])
        if size > WATCH_BYTES_MAX and at > position:
            return at
    return last


@lru_cache(maxsize=1)
def _empty_batch(revision: int) -> bytes:
    """Returns an empty batch. It is cached so that it is encoded only once for all idle watchers."""
    return _encoded([], revision, False)


def _encoded(events: list[Event], revision: int, with_previous: bool) -> bytes:
    parts: list[bytes] = []
    for at, key, record, previous in events:
        before = previous if with_previous else None
        parts.append(b"\x94" + pack(at) + pack(key) + (record or NIL) + (before or NIL))
    head: bytes = b"\x92" + pack(revision)
    return head + pack_pairs(parts)


def _rolled_back(revision: int) -> Compacted:
    message = (
        f"this node rolled back to revision {revision}, so the later changes that this watch received were lost; read the "
        "current state and start a new watch"
    )
    return Compacted(message, revision=revision + 1)


def _compacted(wanted: int, compacted: int) -> Compacted:
    message = (
        f"revision {wanted} has been compacted, and the oldest revision that can be watched is {compacted + 1}; read the "
        "current state and start a new watch"
    )
    return Compacted(message, revision=compacted + 1)
