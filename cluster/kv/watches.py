"""Server-side watches, which deliver every change to a range exactly once and in order, starting at a given revision.

Events are never skipped silently. A watcher is a position in the store's history and does not buffer events. It waits while its connection
has no room, and ends with Compacted if the history no longer has its next event by then.

The hub scans each new change once, and only wakes the audiences that the change may concern. Reading, encoding and sending are the work of
each connection's sink, which takes turns with all other work of the node. A client with expensive watches therefore delays only itself.

A client resumes from the revision of its last batch. If the watched keys do not change, that revision could be evicted from the history. To
prevent this, `report_progress` sends an empty batch to every watcher that has not been sent the current revision.
"""

from abc import abstractmethod
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import chain, islice, takewhile
from typing import Any, Final

from mypy_extensions import mypyc_attr

from quorate.cluster.kv.encoding import NIL, pack_pairs
from quorate.cluster.kv.history import Event, event_size
from quorate.cluster.kv.history_search import HistorySearch, Position, SegmentSearch
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.store import pack
from quorate.cluster.kv_api.commands import prefix, single
from quorate.cluster.kv_api.limits import WATCH_BYTES_MAX, WATCH_SCAN_MAX, WATCHERS_MAX
from quorate.cluster.kv_api.results import LimitReached
from quorate.errors import Compacted, Overloaded, QuorateError, Unavailable

WATCHES_PER_USER_MAX = WATCHERS_MAX // 2
"""The maximum number of watches per user, so that one user cannot exhaust the node's limit."""
WATCHER_BYTES: Final = 1_024
"""The memory of an ordinary watcher. A watcher counts once more against the limits for each time that its bounds take this much."""
PROGRESS_PER_HISTORY: Final = 4
"""The number of progress reports while new events replace the history once. A client can resume until three quarters are overwritten."""
VISITS_MAX = 100
"""The number of watchers that one step wakes, cancels or notifies of progress."""
DELIVERY_COST, BYTES_PER_SCANNED_CHANGE = 8, 50
"""The cost of serving one watcher, in scanned changes, and the size of the events that can be sent in the time of one scanned change."""
STEM_BYTES_MAX = 256
"""The length to which stems are cut. Each distinct length costs the hub one lookup for each change."""
_ADVICE: Final = "read the current state and start a new watch"


class Batch:
    """Consecutive events, after which all changes up to `revision` have been delivered. Watchers at the same position share the object."""

    __slots__ = ("encodings", "events", "position", "revision", "size")

    def __init__(self, events: list[Event], position: Position) -> None:
        self.events, self.position, self.revision = events, position, position[0]
        self.size = WATCHER_BYTES + sum(map(event_size, events))
        self.encodings: dict[Hashable, Any] = {}

    def encoded(self, with_previous: bool) -> bytes:
        """Returns the packed array [revision, events], in which an event is [revision, key, record or nil, previous record or nil]."""
        data: bytes | None = self.encodings.get(with_previous)
        if data is None:
            rows = [b"\x94" + pack(at) + pack(key) + (new or NIL) + ((with_previous and old) or NIL) for at, key, new, old in self.events]
            data = self.encodings[with_previous] = b"\x92" + pack(self.revision) + pack_pairs(rows)
        return data


class Watcher:
    """One watch of [start, end). An empty `end` means no upper bound."""

    __slots__ = ("audience", "end", "id", "is_synced", "position", "reported", "start", "user", "with_previous")

    def __init__(self, id: int, start: bytes, end: bytes, *, previous: bool = False, user: bytes = b"") -> None:
        self.id, self.start, self.end, self.with_previous, self.user = id, start, end, previous, user
        self.audience: _Audience
        self.position: Position = 0, 0, 0
        self.reported = 0
        """The revision of the last batch that was sent, from which the client would resume, or -1 if the client has asked for a batch."""
        self.is_synced = False
        """True if the watcher has caught up. Its position then stays unchanged until its audience is woken."""


class _Audience:
    """The watchers of one sink that watch the same key, or ranges whose keys all begin with the same stem."""

    __slots__ = ("is_key", "rollback_count", "since", "sink", "stem", "unserved", "until", "watchers", "woken_at")

    def __init__(self, sink: Sink, is_key: bool, stem: bytes, rollback_count: int) -> None:
        self.sink, self.is_key, self.stem, self.rollback_count = sink, is_key, stem, rollback_count
        self.watchers: dict[Watcher, None] = {}
        self.unserved: list[Watcher] = []
        """The watchers that have yet to read the changes from `since` to `until`."""
        self.since = self.until = 0, 0, 0
        self.woken_at: Position | None = None
        """The position from which all watchers read in their next round."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Sink:
    """The watchers of one connection or stream, whose work is charged to `owner`. A subclass sends their events."""

    def __init__(self, hub: WatchHub, owner: Hashable = None) -> None:
        self.hub, self.owner = hub, owner
        self.watchers: dict[int, Watcher] = {}
        self.cost = 0
        """The work of the current step, in scanned changes. A subclass adds the cost of its copies."""
        self.exclusive: Watcher | None = None
        """While a subclass sets this attribute, no other watcher is served, and this watcher also gets the batches without events."""
        self._audiences: dict[tuple[bool, bytes, int], _Audience] = {}
        self._due: OrderedDict[_Audience | Watcher, None] = OrderedDict()
        self._refused: OrderedDict[Watcher, None] = OrderedDict()
        self._is_full = self._is_closed = False

    @abstractmethod
    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        """Sends a batch. If there is no room, it returns False without copying anything, and arranges for `resume` to be called."""

    @abstractmethod
    def end(self, watcher: Watcher, error: QuorateError) -> None:
        """Reports that a watch has ended with an error."""

    def flush(self) -> None:
        """Is called after each step."""

    def watch(self, watcher: Watcher, from_revision: int, known_count: int = 0) -> None:
        """Starts a watcher at a past or future revision, or at the next one for 0. The first `known_count` events are left out."""
        hub, start, end = self.hub, watcher.start, watcher.end
        if not hub.is_following:
            hub.advance()
        if from_revision and from_revision <= hub.machine.history.compacted:
            raise _compacted(from_revision, hub.machine.history.compacted)
        hub.add(watcher)
        self.watchers[watcher.id] = watcher
        watcher.reported = from_revision - 1 if from_revision else hub.machine.revision
        watcher.position = watcher.reported, 0, known_count
        is_key, other = (start, end) == single(start), start if (start, end) == prefix(start) else end
        stem = start if is_key else bytes(one for one, _ in takewhile(lambda pair: pair[0] == pair[1], zip(start[:STEM_BYTES_MAX], other)))
        if (name := (is_key, stem, len(hub.rollbacks))) not in self._audiences:
            self._audiences[name] = _Audience(self, *name)
            hub.index.add(self._audiences[name])
        watcher.audience = self._audiences[name]
        watcher.audience.watchers[watcher] = None
        self.wake(watcher)

    def cancel(self, watcher: Watcher) -> None:
        """Stops all deliveries to a watcher without calling `end`."""
        audience, watcher.is_synced = watcher.audience, False
        del self.watchers[watcher.id], audience.watchers[watcher]
        self._due.pop(watcher, None)
        self._refused.pop(watcher, None)
        self.hub.remove(watcher)
        self.cost += WATCH_SCAN_MAX // VISITS_MAX
        if not audience.watchers:
            del self._audiences[audience.is_key, audience.stem, audience.rollback_count]
            self.hub.index.remove(audience)

    def close(self) -> None:
        """Stops all deliveries, and cancels the watchers in steps. All closed sinks together count as one owner."""
        self._is_closed, self.exclusive, self.owner = True, None, Sink
        self.wake()

    def resume(self) -> None:
        """Continues after `deliver` has found no room."""
        self._is_full = False
        self.wake()

    def wake(self, due: _Audience | Watcher | None = None) -> None:
        if due is not None:
            self._due[due] = None
        if self not in self.hub.busy:
            self.hub.busy.add(self)
            self.hub.schedule(self._step, self.owner)

    def refresh(self, watcher: Watcher) -> None:
        """Serves a watcher although it has no new events, so that it reports its progress."""
        if self.hub.is_current(watcher):
            watcher.position, watcher.is_synced = max(watcher.position, self.hub.scanned), False
            self.wake(watcher)

    @property
    def is_current(self) -> bool:
        """True if all watchers are known to have been sent every change up to the store's revision."""
        hub, audiences = self.hub, self._audiences.values()
        if self._due or self._refused or hub.scanned[0] != hub.machine.revision:
            return False
        return not hub.woken or (len(audiences) <= WATCH_SCAN_MAX and all(map(hub.index.is_waiting, audiences)))

    def _step(self) -> None:
        hub, self.cost = self.hub, 0
        if not hub.is_following:
            hub.advance()
        while self.cost < WATCH_SCAN_MAX:
            self.cost += DELIVERY_COST
            if self._is_closed and self.watchers:
                self.cancel(self.watchers.setdefault(*self.watchers.popitem()))  # Iterating would pass all deleted slots again.
            elif self.exclusive is not None:
                if self._is_full:
                    break
                self._due.pop(self.exclusive, None)
                self._refused.pop(self.exclusive, None)
                self._serve([self.exclusive])
            elif self._refused and not self._is_full:
                self._serve([self._refused.popitem(last=False)[0]])
            elif not self._due:
                break
            elif not isinstance(due := self._due.popitem(False)[0], _Audience):
                self._serve([due])
            else:
                if due.woken_at and not due.unserved:
                    due.since, due.until, due.woken_at, due.unserved = due.woken_at, hub.scanned, None, [*due.watchers][::-1]
                    if due.watchers:
                        hub.index.wait(due)
                self._serve(due.unserved, due.since)
                if due.unserved or due.woken_at:
                    self._due[due] = None
        has_more = self.cost >= WATCH_SCAN_MAX
        hub.busy.remove(self)
        self.flush()
        if has_more:
            self.wake()
        elif not hub.busy:
            hub.release()

    def _serve(self, watchers: list[Watcher], since: Position | None = None) -> None:
        """Sends one batch each to watchers of one audience, and removes them from the list. With `since`, it serves only synced ones."""
        hub, start, end, position = self.hub, None, None, None
        while watchers:
            watcher = watchers.pop()
            if since is None or watcher.is_synced:
                if watcher.position != position or watcher.start != start or watcher.end != end:
                    start, end, position = watcher.start, watcher.end, watcher.position
                    first = since if since and since > position else position
                    if (hub.rollbacks or first[0] < hub.search.compacted) and (error := hub.problem(watcher, first)):
                        self.cancel(watcher)
                        return self.end(watcher, error)
                    batch = hub.read(self, start, end, first)
                    is_last = batch.position >= hub.scanned and not batch.position[2]
                if batch.events or self.exclusive or (is_last and watcher.reported < hub.progress_revision):
                    if not self._is_full and self.deliver(watcher, batch):
                        watcher.reported = batch.revision
                        if watcher not in hub.watchers:
                            return None
                    else:
                        self._is_full = True
                        if batch.events or self.exclusive or watcher.reported < 0:
                            watcher.position, watcher.is_synced, self._refused[watcher] = first, False, None
                            return None
                watcher.position, watcher.is_synced = batch.position, is_last
                if not is_last or self.exclusive:
                    watcher.is_synced, self._due[watcher] = False, None
                    return None
            self.cost += DELIVERY_COST
            if self.cost >= WATCH_SCAN_MAX:
                break
        return None


class WatchHub:
    """Wakes the watchers of one state machine. `schedule` is `Scheduler.add`, and `counts` has the node's watches by user and in total."""

    def __init__(
        self, machine: KeyValueMachine, schedule: Callable[[Callable[[], None], Hashable], None], counts: Counter[bytes | None]
    ) -> None:
        self.machine, self.schedule, self._counts = machine, schedule, counts
        self.watchers: dict[Watcher, None] = {}
        self.index = _Index()
        self.scanned = self._end = machine.revision, 0, 0
        self.woken: deque[tuple[Position, Iterator[_Audience]]] = deque()
        """The audiences that have left the index but whose sinks do not know it yet."""
        self.busy: set[Sink | WatchHub] = set()
        """The owners of the scheduled steps."""
        self.rollbacks: list[int] = []
        """The revisions to which failovers of the log shipping engine have reset the store. Later revisions are then reused."""
        self.progress_revision = self._unreported_count = self._unreported_bytes = 0
        self._unreported: list[Watcher] = []
        self.search = HistorySearch(machine.history)
        self._dropped: list[SegmentSearch] = []
        self._batches: dict[tuple[bytes, bytes, Position], Batch] = {}
        self._batch_bytes = 0

    def __len__(self) -> int:
        return len(self.watchers)

    def add(self, watcher: Watcher) -> None:
        if self._counts[None] >= WATCHERS_MAX:
            raise LimitReached(f"this node has reached its limit of {WATCHERS_MAX} watches")
        if watcher.user and self._counts[watcher.user] >= WATCHES_PER_USER_MAX:
            raise Overloaded(f"this user has reached the limit of {WATCHES_PER_USER_MAX} watches per node")
        self.watchers[watcher] = None
        self._count(watcher, 1)

    def remove(self, watcher: Watcher) -> None:
        del self.watchers[watcher]
        self._count(watcher, -1)

    def _count(self, watcher: Watcher, sign: int) -> None:
        for account in None, watcher.user:
            self._counts[account] += sign * (1 + (len(watcher.start) + len(watcher.end)) // WATCHER_BYTES)

    @property
    def is_following(self) -> bool:
        """False if the store has changed since the last call of `advance`."""
        store = self.machine.store
        return store.revision == self._end[0] and store.history is self.search.history

    def advance(self) -> None:
        """Does one step of the hub's work, and schedules the others. It must be called after the store has changed."""
        if not self.is_following:
            self._follow()
        if not self.watchers or self.scanned[0] < self.search.compacted:
            self._wake_all()
        elif self.scanned < self._end:
            if deletion := self.search.skip_deletion(self.scanned, self.index.stem_count):
                bounds, position = deletion
                concerned = self.index.take_range(*bounds)
            else:
                events, position = self.search.scan(self.scanned, WATCH_SCAN_MAX // (1 + len(self.index.lengths)))
                self._unreported_count += len(events)
                self._unreported_bytes += sum(map(event_size, events))
                concerned = self.index.take({event[1] for event in events})
            for audiences in concerned:
                self.woken.append((self.scanned, iter(audiences)))
            self.scanned = position or self._end
        count = 0
        while self.woken and count < VISITS_MAX:
            position, woken = self.woken.popleft()
            for audience in islice(woken, VISITS_MAX - count):
                audience.woken_at, count = position, count + 1
                audience.sink.wake(audience)
            if count == VISITS_MAX:
                self.woken.append((position, woken))
        for _ in range(min(VISITS_MAX, len(self._unreported))):
            if (watcher := self._unreported.pop()).reported < self.progress_revision:
                watcher.audience.sink.refresh(watcher)
        del self._dropped[-2:]
        if self.woken or self._unreported or self.scanned < self._end:
            self._schedule()
        self.release()

    def _follow(self) -> None:
        store, previous = self.machine.store, self._end
        if store.history is not self.search.history:
            self._dropped += self.search.segments
            self.search.segments.clear()
            self.search.history.before_discarding.clear()
            self.search = HistorySearch(store.history)
        self.search.update()
        self._end, self._batches, self._batch_bytes = (store.revision, 0, 0), {}, 0
        if self._end < previous:
            self.rollbacks.append(store.revision)
            self.progress_revision = min(self.progress_revision, store.revision)
            self._wake_all()

    def _wake_all(self) -> None:
        if self.watchers:
            self.woken.append((self.scanned, self.index.take_all()))
        self.scanned = self._end

    def _schedule(self) -> None:
        if self not in self.busy:
            self.busy.add(self)
            self.schedule(self._step, self)

    def _step(self) -> None:
        self.busy.remove(self)
        self.advance()

    def release(self) -> None:
        """Frees the batches and the compacted changes that no scheduled step needs."""
        if not self.busy:
            self._batches, self._batch_bytes = {}, 0
        if self.search.compacted != self.search.history.compacted:
            self._dropped += self.search.compact(is_in_use=bool(self.busy))
        if self._dropped:
            self._schedule()

    def read(self, sink: Sink, start: bytes, end: bytes, position: Position) -> Batch:
        batch = self._batches.get((start, end, position))
        if batch is None:
            events, reached, cost = self.search.read(start, end, position)
            sink.cost += cost + 4 * len(events)
            reached, batch = reached or max(self._end, (position[0], 0, 0)), next(reversed(self._batches.values()), None)
            # Different ranges can match the same events, such as a key and a prefix of that key.
            if batch is None or batch.position != reached or batch.events != events:
                batch = Batch(events, reached)
            if self._batch_bytes > WATCH_BYTES_MAX:
                self._batches, self._batch_bytes = {}, 0
            self._batches[start, end, position] = batch
            self._batch_bytes += batch.size
        return batch

    def problem(self, watcher: Watcher, position: Position) -> QuorateError | None:
        """Returns the reason why a watcher cannot continue at a position, if there is one."""
        if rollbacks := self.rollbacks[watcher.audience.rollback_count :]:
            message = f"this node rolled back to revision {(revision := min(rollbacks))}"
            if watcher.position <= (revision, 0, 0):
                return Unavailable(message)
            return Compacted(f"{message}, so the later changes that this watch received were lost; {_ADVICE}", revision=revision + 1)
        return _compacted(position[0] + 1, self.machine.history.compacted) if position[0] < self.search.compacted else None

    def is_current(self, watcher: Watcher) -> bool:
        """Returns True if the watcher has been sent all of its events among the scanned changes."""
        return watcher.is_synced and watcher.position >= watcher.audience.until and self.index.is_waiting(watcher.audience)

    @property
    def is_progress_urgent(self) -> bool:
        """True if the revision in the last progress report is about to be evicted from the history, or has already been compacted."""
        history = self.search.history
        return (
            self._unreported_count * PROGRESS_PER_HISTORY >= history.limits.changes_max
            or self._unreported_bytes * PROGRESS_PER_HISTORY >= history.limits.bytes_max
            or self.progress_revision < history.compacted
        )

    def report_progress(self) -> None:
        """Schedules an empty batch for every watcher that has not been sent the scanned revision, unless a report is still running."""
        if self.scanned[0] > self.progress_revision and not self._unreported:
            self.progress_revision, self._unreported_count, self._unreported_bytes = self.scanned[0], 0, 0
            self._unreported = list(self.watchers)
            self._schedule()


class _Index:
    """The audiences that wait for a change. An audience leaves when it is woken, so a busy one costs the hub nothing."""

    def __init__(self) -> None:
        self.lengths: Counter[int] = Counter()
        """The number of audiences of ranges for each length of the stem."""
        self._tables: list[dict[bytes, dict[_Audience, None]]] = [{}, {}]
        """The waiting audiences of ranges and those of single keys."""

    def add(self, audience: _Audience) -> None:
        if not audience.is_key:
            self.lengths[len(audience.stem)] += 1
        self.wait(audience)

    def remove(self, audience: _Audience) -> None:
        table, stem = self._tables[audience.is_key], audience.stem
        table.setdefault(stem, {}).pop(audience, None)
        if not table[stem]:
            del table[stem]
        if not audience.is_key and (count := self.lengths.pop(len(stem)) - 1):
            self.lengths[len(stem)] = count

    def wait(self, audience: _Audience) -> None:
        self._tables[audience.is_key].setdefault(audience.stem, {})[audience] = None

    def is_waiting(self, audience: _Audience) -> bool:
        return audience in self._tables[audience.is_key].get(audience.stem, ())

    def take(self, keys: set[bytes]) -> list[Iterable[_Audience]]:
        """Removes and returns the audiences that the keys may concern, in an order that does not depend on hashes."""
        stems, singles = self._tables
        found: list[Iterable[_Audience]] = list(map(singles.pop, sorted(singles.keys() & keys)))
        for length in sorted(self.lengths, reverse=True) if stems else ():
            keys = {key[:length] for key in keys}
            found += map(stems.pop, sorted(stems.keys() & keys))
        return found

    @property
    def stem_count(self) -> int:
        """The number of stems and single keys that `take_range` examines."""
        return sum(map(len, self._tables))

    def take_range(self, start: bytes, end: bytes) -> list[Iterable[_Audience]]:
        """Removes and returns the audiences that the keys in [start, end) may concern."""
        found = [table.pop(stem) for table in self._tables for stem in list(table) if start <= stem and (not end or stem < end)]
        stems, _ = self._tables
        found += [stems.pop(start[:length], {}) for length in sorted(self.lengths)]
        return [chain.from_iterable(found)]

    def take_all(self) -> Iterator[_Audience]:
        tables, self._tables = self._tables, [{}, {}]
        return _drained(tables)


def _drained(tables: list[dict[bytes, dict[_Audience, None]]]) -> Iterator[_Audience]:
    for table in tables:
        while table:
            yield from table.popitem()[1]


def _compacted(wanted: int, compacted: int) -> Compacted:
    message = f"revision {wanted} has been compacted, and the oldest revision that can be watched is {compacted + 1}; {_ADVICE}"
    return Compacted(message, revision=compacted + 1)
