"""Reads a key range as a wait queue, as used by distributed locks. The queue consists of the keys that have a lease and a non-empty value,
in creation order.

The result depends only on the records. The order of a recently read queue is cached, and is updated from the history when that is cheaper
than rereading the keys. Joining the queue of a contended lock therefore does not require reading every waiter's key.
"""

from quorate.cluster.kv.encoding import EMPTY_RANGE, PartialResult, pack_pair, pack_pairs
from quorate.cluster.kv.store import Store, fields, pack

VERSION = 2
"""The first command version that supports the QUEUE_ENDS flag."""
KEYS_MIN, KEYS_MAX = 3, 2_000
"""The minimum and maximum number of keys that a range must have for the QUEUE_ENDS flag to take effect. A smaller range is cheaper to list
in full. A larger range is read normally, so that the limits on response size apply.
"""
CACHED_MAX = 64
"""The maximum number of wait queues whose key order is cached. The most recently read queues are kept."""

Order = dict[bytes, int]
"""Maps each key to its create revision. Entries are ordered by revision and then by key."""


class Queues:
    """A cache of the key order of the wait queues in one store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cache: dict[tuple[bytes, bytes], tuple[int, Order]] = {}
        """Maps each range to a pair: a revision, and the queue's order at that revision."""

    def ends(self, start: bytes, end: bytes) -> PartialResult | None:
        """Returns a range result that contains only the first and last keys of the queue. Its `total` is the length of the queue. Returns
        None if the range should be listed normally.
        """
        store = self._store
        key_count = store.index.count(start, end)
        if not key_count:  # The lock is uncontended. A normal listing would count the keys again.
            return EMPTY_RANGE
        if not KEYS_MIN <= key_count <= KEYS_MAX:
            return None
        revision, order = self._cache.pop((start, end), (-1, {}))
        if revision < store.history.compacted or not self._update(order, start, end, revision, key_count):
            order = self._read(start, end)
        if len(self._cache) >= CACHED_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache[start, end] = store.revision, order
        keys = [next(iter(order)), next(reversed(order))] if len(order) > 1 else order
        return 5, pack(len(order)) + pack(False) + pack_pairs([pack_pair(key, store.records[key]) for key in keys])

    def _read(self, start: bytes, end: bytes) -> Order:
        found = sorted([(_queue_revision(self._store.records[key]), key) for key in self._store.index.ascending(start, end)])
        return {key: created for created, key in found if created}

    def _update(self, order: Order, start: bytes, end: bytes, revision: int, changes_max: int) -> bool:
        """Updates the cached key order of a queue from the history. Returns False if the queue must be reread instead. Rereading is
        necessary if there are more than `changes_max` changes, or if a new key would have to be inserted before the end of the queue.
        """
        for count, (_, key, record, _) in enumerate(self._store.history.since(revision)):
            if count >= changes_max:
                return False
            if key < start or (end and key >= end):
                continue
            created = _queue_revision(record)
            if created != order.get(key):
                order.pop(key, None)
                if created:
                    last_key, last_created = next(reversed(order.items()), (b"", 0))
                    if (created, key) < (last_created, last_key):
                        return False
                    order[key] = created
        return True


def _queue_revision(record: bytes | None) -> int:
    """Returns the create revision of a record that belongs in the queue, and 0 for any other record."""
    if record is None:
        return 0
    value, created, _, _, lease = fields(record)
    return created if value and lease else 0
