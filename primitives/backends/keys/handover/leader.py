"""Tracks the wait queues of locks, semaphores and elections in a key-value state machine, and reports when a contender is admitted.

A contender is admitted (acquires the lock) when its key is committed and enough older contenders have either deleted their keys or
announced their release to the leader. These events are never undone, so a notification is correct even if this node is no longer the
leader.

The tracker's state is not replicated. The next leader rebuilds the queues from the keys, and if an announcement is lost, the next holder
merely waits until the release is committed. The work per change does not depend on the queue's length.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.store import fields
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import KeyValue
from quorate.errors import BadRequest, LeaseNotFound
from quorate.primitives.backends.interface import DELETED, PREFIX, QueueState
from quorate.primitives.backends.waiter import DESCRIPTION_START, contender_of

_PREFIX = PREFIX.encode()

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

    def append(self, key: bytes, description: bytes, token: int) -> None:
        contender = contender_of(description, token)
        self.waiting[key] = _Member(token, max(1, contender.permits), contender.is_shared)
        self._exclusive_count += not contender.is_shared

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

    def admit(self) -> list[bytes]:
        """Admits the waiters that can now acquire the lock, and returns their keys."""
        keys = []
        while self.waiting:
            key, member = next(iter(self.waiting.items()))
            if not member.is_released:
                if self._exclusive_holder_count if member.is_shared else self._holder_count >= member.permits:
                    break
                self._holder_count += 1
                self._exclusive_holder_count += not member.is_shared
                keys.append(key)
            self.admitted[key] = self.waiting.pop(key)
        return keys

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
        queue.append(item.key, item.value, item.create_revision)
        descriptions[item.key] = item.value
    queue.admit()
    return queue.state(revision, key, descriptions.__getitem__)


class TurnTracker:
    """Tracks the wait queues of locks and notifies waiters when they acquire a lock.

    A queue is tracked from the time a client subscribes to it or queries it until the queue is empty. The tracker does no work while no
    queue is tracked.
    """

    def __init__(self, machine: KeyValueMachine) -> None:
        self._machine = machine
        self._subscribers: dict[int, Notify] = {}
        """The subscriber callbacks, keyed by lease ID."""
        self._queues: dict[bytes, LockQueue] = {}
        self._revision = 0
        """The revision up to which changes have been processed."""

    def subscribe(self, lease: int, notify: Notify) -> tuple[int, list[bytes]]:
        """Subscribes to notifications about all current and future contenders whose keys are attached to a lease.

        Returns a pair: the current revision and the keys of the current contenders.
        """
        found = self._machine.leases.get(lease)
        if found is None:
            raise LeaseNotFound(f"lease {lease} has expired, was revoked, or was never granted")
        self.advance()
        if (replaced := self._subscribers.pop(lease, None)) is not None:
            # If this request is a late duplicate from an abandoned connection, the client still uses the replaced subscription and must be
            # notified that it has ended.
            replaced()
        keys = sorted(key for key in found.keys if _is_contender(key, self._description(key)))
        for key in keys:
            member = self._queue(_prefix_of(key)).admitted.get(key)
            if member is not None:
                notify(key, member.token)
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
        if queue is not None:
            queue.release(key)
            self._admit(queue)

    def describe(self, prefix: bytes, key: bytes) -> QueueState:
        """Returns the state of the wait queue under `prefix`, from the point of view of the contender that owns `key`."""
        if not prefix.startswith(_PREFIX) or _prefix_of(prefix) != prefix:
            raise BadRequest(
                f"prefix must start with {PREFIX!r} and end with a NUL byte, and must contain no other NUL byte, got {prefix!r:.100}"
            )
        self.advance()
        return self._queue(prefix).state(self._revision, key, self._description)

    def advance(self) -> None:
        """Updates the tracked queues with the key changes that have been applied since the last call."""
        history = self._machine.history
        seen, self._revision = self._revision, self._machine.revision
        if seen == self._revision or not (self._subscribers or self._queues):
            return
        if not history.compacted <= seen < self._revision:
            self.end()
            return
        changed: dict[bytes, None] = {}
        for revision, key, record, previous in history.since(seen):
            if key.startswith(_PREFIX) and self._on_change(revision, key, record, previous):
                changed[_prefix_of(key)] = None
        for prefix in changed:
            queue = self._queue(prefix)
            self._admit(queue)
            if not queue:
                self._queues.pop(prefix, None)

    def end(self) -> None:
        """Ends all subscriptions, which causes the clients to subscribe again."""
        for notify in self._subscribers.values():
            notify()
        self._subscribers.clear()
        self._queues.clear()

    def _on_change(self, revision: int, key: bytes, record: bytes | None, previous: bytes | None) -> bool:
        """Processes one key change. Returns True if the key's queue must be checked for waiters that can now acquire the lock."""
        queue = self._queues.get(_prefix_of(key))
        description, created, _, _, lease = fields(record) if record is not None else (b"", 0, 0, 0, 0)
        if not description or not lease:
            if previous is not None and (queue is None or key in queue.waiting):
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
            queue.append(key, description, created)
        else:
            # A key with an empty value was overwritten. It belongs in the middle of the queue, so the queue must be rebuilt.
            del self._queues[_prefix_of(key)]
        return True

    def _queue(self, prefix: bytes) -> LockQueue:
        """Returns the queue with this prefix, and reads it from the store if it is not being tracked."""
        queue = self._queues.get(prefix)
        if queue is None:
            queue = LockQueue()
            for created, key, description in self._contenders(prefix):
                queue.append(key, description, created)
            if queue:
                self._queues[prefix] = queue
                self._admit(queue)
        return queue

    def _contenders(self, prefix: bytes) -> list[tuple[int, bytes, bytes]]:
        """Returns the create revision, key and description of each contender, oldest first."""
        store, found = self._machine.store, []
        for key in store.index.ascending(*commands.prefix(prefix)):
            description, created, _, _, lease = fields(store.records[key])
            if description and lease:
                found.append((created, key, description))
        return sorted(found)

    def _admit(self, queue: LockQueue) -> None:
        for key in queue.admit():
            _, token, _, _, lease = fields(self._machine.store.records[key])
            if lease in self._subscribers:
                self._subscribers[lease](key, token)

    def _description(self, key: bytes) -> bytes:
        return fields(self._machine.store.records[key])[0]


def _is_contender(key: bytes, value: bytes) -> bool:
    """Returns True if the key belongs to a lock contender. The check is needed because other primitives attach keys to the same leases."""
    return key.startswith(_PREFIX) and value.startswith(DESCRIPTION_START) and b"\0" in key


def _prefix_of(key: bytes) -> bytes:
    """Returns the prefix of the wait queue that contains `key`."""
    return key[: key.find(b"\0") + 1]
