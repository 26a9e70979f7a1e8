"""Stages the changes of one write. The store is unchanged until every check has passed, and then changes at once for its readers.

A bulk deletion is too large for one step. It removes its keys from a copy-on-write index of the draft's own. The commit builds the history
segments in steps, replaces the store's index in one step, and then frees the records in further steps.
"""

from collections.abc import Iterable
from itertools import chain

from quorate.cluster.kv.history import EVENT_OVERHEAD, Segment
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
        self._bulk: list[KeyIndex] = []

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
            self._bulk.append(index.slice(*bounds))
            index.cut(*bounds)
            return
        self._bulk.append(keys)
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
        store, changes, revision = self._store, self.changes, self._store.revision + 1
        segments: list[tuple[Segment, int]] = []
        for keys in batches(chain.from_iterable(each.drain() for each in self._bulk), BULK_KEYS):
            if keys := [key for key in keys if key not in changes] if changes else keys:
                records = self.view.records(keys)
                size = EVENT_OVERHEAD * len(keys) + sum(map(len, keys)) + sum(map(len, records))
                segments.append(([(revision, key, None, record) for key, record in zip(keys, records, strict=True)], size))
            yield BULK_KEYS
        if segments:
            self.view.index.correct(changes, store.records.get)  # `write` expects the index to show whether these keys existed.
            store.hide(self.view.index, segments)
        store.write(changes.items(), revision)
        yield from store.sweep([segment for segment, _ in segments])

    def _size(self, keys: Iterable[bytes]) -> int:
        return sum([len(self.record(key) or b"") for key in keys])
