"""Stages the changes of one write. The store is unchanged until every check has passed, and then changes at once for its readers.

A bulk deletion is too large for one step. It removes its keys from a copy-on-write index of the draft's own. The commit replaces the
store's index in one step, and leaves the records to be freed later (see deletions.py).
"""

from collections.abc import Iterable

from quorate.cluster.kv.deletions import DeletedKeys, Deletion
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.store import Store, make_record
from quorate.cluster.kv.views import View
from quorate.cluster.kv.work import Work, batches
from quorate.cluster.kv_api.limits import BULK_BYTES, BULK_KEYS, BULK_VERSION


class Draft:
    """The store together with the uncommitted changes of one write."""

    __slots__ = ("_bulk", "_store", "changes", "view")

    def __init__(self, store: Store) -> None:
        self._store, self.view = store, View(store)
        self.changes: dict[bytes, bytes | None] = {}
        """The new record of each key that is changed individually, or None for a deletion. It overrides the bulk deletions."""
        self._bulk: list[DeletedKeys] = []

    @property
    def has_changes(self) -> bool:
        return bool(self.changes or self._bulk)

    def record(self, key: bytes) -> bytes | None:
        if key in self.changes:
            return self.changes[key]
        return None if self._bulk and key not in self.view.index else self._store.records.get(key)

    def changed(self, start: bytes, end: bytes) -> list[bytes]:
        return [key for key in self.changes if start <= key and (not end or key < end)]

    def keys(self, start: bytes, end: bytes) -> Work[tuple[KeyIndex, int]]:
        (keys, _), changed = (yield from self.view.keys(start, end)), self.changed(start, end)
        for batch in batches(changed) if changed else ():
            keys.correct(batch, self.record)
            yield 3 * len(batch)
        return keys, len(changed)

    def records(self, keys: list[bytes]) -> list[bytes]:
        return self.view.records(keys) if self.changes.keys().isdisjoint(keys) else list(filter(None, map(self.record, keys)))

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        self.changes[key] = make_record(value, self._store.revision + 1, self.record(key), lease)

    def delete(self, keys: KeyIndex, bounds: tuple[bytes, bytes] | None = None) -> Work[None]:
        """Deletes existing keys. If they are all keys of a range, `bounds` is that range. Otherwise the draft must be empty."""
        if self._store.version < BULK_VERSION or (len(self.changes) + len(keys) <= BULK_KEYS and self._size(keys) <= BULK_BYTES):
            self.changes.update(dict.fromkeys(keys))
            yield len(keys)
            return
        if not self._bulk:
            self.view.index = self._store.index.frozen()
        index = self.view.index
        if bounds is not None:
            self.changes.update(dict.fromkeys(self.changed(*bounds)))
            self._bulk.append(DeletedKeys(index.slice(*bounds), bounds))
            index.cut(*bounds)
            return
        self._bulk.append(DeletedKeys(keys, None))
        for batch in batches(keys):
            for key in batch:
                index.remove(key)
            yield 4 * len(batch)

    def commit(self) -> Iterable[int]:
        """Applies the changes in one revision. The caller must iterate over the result, which is the work of any bulk deletions."""
        if self._bulk:
            return self._commit_bulk()
        self._store.write(self.changes.items(), self._store.revision + 1)
        return ()

    def _commit_bulk(self) -> Work[None]:
        store = self._store
        deletion = Deletion(store.revision + 1, store.take_dead)
        yield from deletion.plan(self._bulk, self.changes, BULK_KEYS)
        if deletion.segments:
            yield from store.publish(deletion, self.view.index, self.changes)
        else:
            store.write(self.changes.items(), deletion.revision)

    def _size(self, keys: Iterable[bytes]) -> int:
        return sum([len(self.record(key) or b"") for key in keys])
