"""Ranges read as queues: the keys that have a lease and a value, in the order in which they were created. Locks are such queues.

The rule: the answer depends on the records alone. The order of a queue that was read lately is kept, and brought up to date from the
history where that is less work than reading its keys again. So joining a busy lock does not read all who wait for it.
"""

from quorate.cluster.kv.answers import EMPTY_RANGE, Answer, pack_pair, pack_pairs
from quorate.cluster.kv.store import Store, fields, pack

VERSION = 2
"""Of the commands, from which on the flag QUEUE_ENDS counts."""
KEYS_MIN, KEYS_MAX = 3, 2_000
"""Ranges outside these are listed as without the flag: a shorter one costs less so, and a longer one is to meet the limits of a reply."""
KEPT_MAX = 64
"""Queues whose order is kept: those read last."""

Order = dict[bytes, int]
"""Key: its create revision. The oldest first, and those of one revision by key."""


class Queues:
    """Of one store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._kept: dict[tuple[bytes, bytes], tuple[int, Order]] = {}
        """By range: a revision, and the order at that revision."""

    def ends(self, start: bytes, end: bytes) -> Answer | None:
        """The answer of a range with the first and the last of the queue, and its length as the total. None if it is to be listed."""
        store = self._store
        key_count = store.index.count(start, end)
        if not key_count:  # a lock without rivals: the listing would count again
            return EMPTY_RANGE
        if not KEYS_MIN <= key_count <= KEYS_MAX:
            return None
        revision, order = self._kept.pop((start, end), (-1, {}))
        if revision < store.history.compacted or not self._update(order, start, end, revision, key_count):
            order = self._read(start, end)
        if len(self._kept) >= KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        self._kept[start, end] = store.revision, order
        keys = [next(iter(order)), next(reversed(order))] if len(order) > 1 else order
        return 5, pack(len(order)) + pack(False) + pack_pairs([pack_pair(key, store.records[key]) for key in keys])

    def _read(self, start: bytes, end: bytes) -> Order:
        found = sorted([(_joined_at(self._store.records[key]), key) for key in self._store.index.ascending(start, end)])
        return {key: created for created, key in found if created}

    def _update(self, order: Order, start: bytes, end: bytes, revision: int, changes_max: int) -> bool:
        """False if there were more changes since the revision, or if a key has come in elsewhere than at the end."""
        for count, (_, key, record, _) in enumerate(self._store.history.since(revision)):
            if count >= changes_max:
                return False
            if key < start or (end and key >= end):
                continue
            created = _joined_at(record)
            if created != order.get(key):
                order.pop(key, None)
                if created:
                    last_key, last_created = next(reversed(order.items()), (b"", 0))
                    if (created, key) < (last_created, last_key):
                        return False
                    order[key] = created
        return True


def _joined_at(record: bytes | None) -> int:
    """The create revision of a key that is in the queue, else 0."""
    if record is None:
        return 0
    value, created, _, _, lease = fields(record)
    return created if value and lease else 0
