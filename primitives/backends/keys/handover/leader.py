"""Tracks the wait queues of locks, semaphores and elections in a key-value state machine, and reports when a contender is admitted.

A contender is admitted (acquires the lock) when its key is committed and enough older contenders have either deleted their keys or
announced their release to the leader. These events are never undone, so a notification is correct even if this node is no longer the
leader.

The tracker's state is not replicated. The next leader rebuilds the queues from the keys, and if an announcement is lost, the next holder
merely waits until the release is committed. The work per change does not depend on the queue's length.

The tracker does one piece of work after another, each in steps. The store can therefore be ahead of the queues, which is safe because a
contender that is missing from the store has left for good.
"""

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import islice
from operator import itemgetter

from quorate.cluster.kv.history import event_size, may_concern
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.store import fields
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import KeyValue
from quorate.errors import BadRequest, LeaseNotFound
from quorate.primitives.backends.interface import DELETED, PREFIX, QueueState
from quorate.primitives.backends.waiter import DESCRIPTION_START, contender_of

_PREFIX = PREFIX.encode()
_LOCK_KEYS = commands.prefix(_PREFIX)
STEP_BYTES, KEY_COST = 64_000, 1_000
"""The work of one step, and that of handling one key apart from its value, in bytes of values that could be parsed in the same time."""

type Work[T] = Generator[int, None, T]
"""A computation that yields the cost of each part. Two of them must not overlap, which `TurnTracker.submit` ensures."""

Notify = Callable[..., None]
"""A subscriber's callback, which is called in one of three ways.

- `notify(key, token)` reports that the key's contender has acquired the lock.
- `notify(key, DELETED)` reports that the key has left the queue.
- `notify()` reports that the subscription has ended.
"""


@dataclass(slots=True)
class _Member:
    token: int
    permits: int
    is_shared: bool
    is_released: bool = False

    @classmethod
    def of(cls, description: bytes, token: int) -> _Member:
        contender = contender_of(description, token)
        return cls(token, max(1, contender.permits), contender.is_shared)


class LockQueue:
    """The wait queue of one lock. It contains the holders and waiters, oldest first."""

    def __init__(self) -> None:
        self.admitted: OrderedDict[bytes, _Member] = OrderedDict()
        self.waiting: OrderedDict[bytes, _Member] = OrderedDict()
        self._exclusive_count = 0
        self._holder_count = 0
        """The number of admitted contenders that have not announced their release."""
        self._exclusive_holder_count = 0

    def __len__(self) -> int:
        return len(self.admitted) + len(self.waiting)

    def __contains__(self, key: bytes) -> bool:
        return key in self.admitted or key in self.waiting

    def append(self, key: bytes, member: _Member) -> None:
        self.waiting[key] = member
        self._exclusive_count += not member.is_shared

    def release(self, key: bytes) -> None:
        """Stops counting a contender as a holder. The contender stays in the queue until its key is deleted."""
        member = self.admitted.get(key) or self.waiting.get(key)
        if member is not None and not member.is_released:
            member.is_released = True
            if key in self.admitted:
                self._holder_count -= 1
                self._exclusive_holder_count -= not member.is_shared

    def remove(self, key: bytes) -> None:
        self.release(key)
        member = self.admitted.pop(key, None) or self.waiting.pop(key, None)
        if member is not None:
            self._exclusive_count -= not member.is_shared

    def admit(self) -> Iterator[tuple[bytes, _Member]]:
        """Admits and yields the waiters that can now acquire the lock, including those that have already announced their release."""
        while self.waiting:
            key, member = next(iter(self.waiting.items()))
            if not member.is_released:
                if self._exclusive_holder_count if member.is_shared else self._holder_count >= member.permits:
                    break
                self._holder_count += 1
                self._exclusive_holder_count += not member.is_shared
            self.admitted[key] = self.waiting.pop(key)
            yield key, member

    def state(self, revision: int, key: bytes, description_of: Callable[[bytes], bytes]) -> QueueState:
        first = next(iter(self.admitted), None)
        if first is None:
            return QueueState(revision)
        token = self.admitted[key].token if key in self.admitted else 0
        return QueueState(revision, len(self), self._exclusive_count, first, description_of(first), self.admitted[first].token, token)


def state_of(items: Iterable[KeyValue], revision: int, key: bytes) -> QueueState:
    """Computes the state of a queue from the list of all its contenders, which must be sorted oldest first."""
    queue, descriptions = LockQueue(), {}
    for item in items:
        queue.append(item.key, _Member.of(item.value, item.create_revision))
        descriptions[item.key] = item.value
    list(queue.admit())
    return queue.state(revision, key, descriptions.__getitem__)


class TurnTracker:
    """Tracks the wait queues of locks and notifies waiters when they acquire a lock.

    A queue is tracked from the time a client subscribes to it or queries it until the queue is empty. The tracker does no work while no
    queue is tracked.
    """

    def __init__(self, machine: KeyValueMachine, schedule: Callable[[Callable[[], None], Hashable], None]) -> None:
        self._schedule = schedule
        self._work: deque[Work[None]] = deque()
        self._machine = machine
        self._subscribers: dict[int, Notify] = {}
        """The subscriber callbacks, keyed by lease ID."""
        self._queues: dict[bytes, LockQueue] = {}
        self._revision = 0
        """The revision up to which changes have been processed."""

    def submit(self, work: Work[None]) -> None:
        """Runs `work` after all earlier work. If there is none, its first step runs at once."""
        self._work.append(work)
        if len(self._work) == 1:
            self._step()

    def _step(self) -> None:
        cost = 0
        while self._work:
            for part_cost in self._work[0]:
                if (cost := cost + KEY_COST + part_cost) >= STEP_BYTES:
                    self._schedule(self._step, self)
                    return
            self._work.popleft()
            if not self._work and self._revision != self._machine.revision:
                self._work.append(self._catch_up())

    def subscribe(self, lease: int, notify: Notify) -> Work[tuple[int, list[bytes]]]:
        """Subscribes to notifications about all current and future contenders whose keys are attached to a lease.

        Returns a pair: the current revision and the keys of the current contenders.
        """
        yield from self._catch_up()
        found = self._machine.leases.get(lease)
        if found is None:
            raise LeaseNotFound(f"lease {lease} has expired, was revoked, or was never granted")
        if (replaced := self._subscribers.pop(lease, None)) is not None:
            # If this request is a late duplicate from an abandoned connection, the client still uses the replaced subscription and must be
            # notified that it has ended.
            replaced()
        keys = []
        for key in sorted(found.keys):
            description = self._description(key)
            if _is_contender(key, description):
                member = (yield from self._queue(_prefix_of(key))).admitted.get(key)
                if member is None or self._lease_of(key, member):
                    keys.append(key)
                    if member is not None:
                        notify(key, member.token)
            yield len(description)
        self._subscribers[lease] = notify
        return self._revision, keys

    def unsubscribe(self, lease: int, notify: Notify) -> None:
        """Ends a subscription, unless a newer subscription has already replaced it."""
        if self._subscribers.get(lease) is notify:
            del self._subscribers[lease]

    def announce(self, key: bytes) -> None:
        """Records that the key's holder has released the lock and is about to delete the key."""
        self.advance()
        queue = self._queues.get(_prefix_of(key))
        # A busy tracker drops the announcement. If it were handled later, the key might belong to a new contender.
        if queue is not None and not self._work:
            queue.release(key)
            self.submit(self._admit(queue))

    def describe(self, prefix: bytes, key: bytes) -> Work[QueueState]:
        """Returns the state of the wait queue under `prefix`, from the point of view of the contender that owns `key`."""
        if not prefix.startswith(_PREFIX) or _prefix_of(prefix) != prefix:
            raise BadRequest(
                f"prefix must start with {PREFIX!r} and end with a NUL byte, and must contain no other NUL byte, got {prefix!r:.100}"
            )
        yield from self._catch_up()
        return (yield from self._queue(prefix)).state(self._revision, key, self._description)

    def advance(self) -> None:
        """Updates the tracked queues with the key changes that have been applied since the last call."""
        if not self._work and self._revision != self._machine.revision and (self._subscribers or self._queues):
            self.submit(self._catch_up())

    def _catch_up(self) -> Work[None]:
        history = self._machine.history
        seen, self._revision = self._revision, self._machine.revision
        if seen == self._revision or not (self._subscribers or self._queues):
            return
        if not history.compacted <= seen < self._revision:
            yield from self._end()
            return
        changed: dict[bytes, None] = {}
        segments = [segment for segment in reversed(history.segments_after(seen)) if may_concern(segment, *_LOCK_KEYS)]
        while segments:
            segment = segments.pop()
            events = segment[bisect_right(segment, seen, key=itemgetter(0)) :]
            for event in [event for event in events if event[1].startswith(_PREFIX) and event[0] <= self._revision]:
                if self._on_change(*event):
                    changed[_prefix_of(event[1])] = None
                yield event_size(event)
            yield len(events) * KEY_COST // 32
        for prefix in changed:
            queue = yield from self._queue(prefix)
            yield from self._admit(queue)
            if not queue:
                self._queues.pop(prefix, None)
            yield 0

    def end(self) -> None:
        """Ends all subscriptions, which causes the clients to subscribe again."""
        self.submit(self._end())

    def _end(self) -> Work[None]:
        for lease in list(self._subscribers):
            if (notify := self._subscribers.pop(lease, None)) is not None:
                notify()
            yield 0
        while self._queues:
            queue = self._queues.popitem()[1]
            while queue:
                (queue.waiting or queue.admitted).popitem()
                yield 0

    def _on_change(self, revision: int, key: bytes, record: bytes | None, previous: bytes | None) -> bool:
        """Processes one key change. Returns True if the key's queue must be checked for waiters that can now acquire the lock."""
        queue = self._queues.get(_prefix_of(key))
        description, created, _, _, lease = _fields(record)
        if not description or not lease:
            if previous is not None and (queue is None or key not in queue.admitted):
                description, _, _, _, lease = fields(previous)
                if lease in self._subscribers and _is_contender(key, description):
                    self._subscribers[lease](key, DELETED)
            if queue is not None:
                queue.remove(key)
            return queue is not None
        if queue is None:
            return lease in self._subscribers and _is_contender(key, description)
        if key in queue:
            return False
        if created == revision:
            queue.append(key, _Member.of(description, created))
        else:
            # A key with an empty value was overwritten. It belongs in the middle of the queue, so the queue must be rebuilt.
            del self._queues[_prefix_of(key)]
        return True

    def _queue(self, prefix: bytes) -> Work[LockQueue]:
        """Returns the queue with this prefix, and reads it from the store if it is not being tracked."""
        queue = self._queues.get(prefix)
        if queue is None:
            queue, contenders = LockQueue(), (yield from self._contenders(prefix))
            while contenders:
                queue.append(*heappop(contenders)[1:])
                yield 0
            if queue:
                self._queues[prefix] = queue
                yield from self._admit(queue)
        return queue

    def _contenders(self, prefix: bytes) -> Work[list[tuple[int, bytes, _Member]]]:
        """Returns the contenders as a heap, ordered by their create revisions. Those after `_revision` are left to `_catch_up`."""
        found: list[tuple[int, bytes, _Member]] = []
        start, end = commands.prefix(prefix)
        while keys := list(islice(self._machine.store.index.slice(start, end), STEP_BYTES // KEY_COST)):
            for key in keys:
                description, created, _, _, lease = _fields(self._machine.store.records.get(key))
                if description and lease and created <= self._revision:
                    heappush(found, (created, key, _Member.of(description, created)))
                yield len(description)
            start = keys[-1] + b"\0"
        return found

    def _admit(self, queue: LockQueue) -> Work[None]:
        for key, member in queue.admit():
            if not (lease := self._lease_of(key, member)):
                queue.remove(key)  # The subscriber is notified when the deletion is processed.
            elif lease in self._subscribers and not member.is_released:
                self._subscribers[lease](key, member.token)
            yield len(self._machine.store.records.get(key) or b"")

    def _lease_of(self, key: bytes, member: _Member) -> int:
        """Returns the lease of a contender, or 0 if the store no longer has the contender."""
        _, created, _, _, lease = _fields(self._machine.store.records.get(key))
        return lease if created == member.token else 0

    def _description(self, key: bytes) -> bytes:
        return _fields(self._machine.store.records.get(key))[0]


def _fields(record: bytes | None) -> tuple[bytes, int, int, int, int]:
    return fields(record) if record is not None else (b"", 0, 0, 0, 0)


def _is_contender(key: bytes, value: bytes) -> bool:
    """Returns True if the key belongs to a lock contender. The check is needed because other primitives attach keys to the same leases."""
    return key.startswith(_PREFIX) and value.startswith(DESCRIPTION_START) and b"\0" in key


def _prefix_of(key: bytes) -> bytes:
    """Returns the prefix of the wait queue that contains `key`."""
    return key[: key.find(b"\0") + 1]
