"""The multi-version store. It holds the records, the key index, the history, and the revision counter that orders all writes.

A write is an atomic set of changes with one new revision. Callers validate first and then write, so a write cannot fail. A write that
changes nothing does not create a revision.

A record is the packed array [value, create_revision, mod_revision, version], with the lease ID as a fifth element if the key has a lease.
The first byte therefore shows whether there is a lease. This format uses one compact object per key. The garbage collector never visits
that object, a get copies it into the response unchanged, and a snapshot can share it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from msgpack import Packer, unpackb

from quorate.cluster.kv.deletions import Deletion
from quorate.cluster.kv.history import EVENT_OVERHEAD, SEGMENT_BYTES, SEGMENT_EVENTS, History, event_size
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.leases import Lease, Leases
from quorate.cluster.kv.locks import Locks, Rules
from quorate.cluster.kv.records import KEYS_FREED_PER_STEP, SHARD_MASK, Records
from quorate.cluster.kv.work import Work, batches
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.kv_api.limits import Refusal
from quorate.cluster.wire.stored_messages import StoredMessage

HAS_LEASE: Final = 0x95
"""The first byte of a record that has a lease. This byte is the msgpack header of a five-element array."""

Fields = tuple[bytes, int, int, int, int]
"""An unpacked record: (value, create revision, mod revision, version, lease ID)."""

COPIED_BYTES_MAX: Final = 4_096
"""The size of a record above which skipping its value is faster than copying it."""

DELETIONS_MAX = 16
"""The number of bulk deletions that can be freed in the background at a time. Beyond it, the log waits for the smallest one."""

_BIN_8: Final = 0xC4
"""The msgpack header of a byte string whose length takes one byte. The next two headers are for lengths of two and four bytes."""
_EMPTY_VALUE: Final = bytes((_BIN_8, 0))

packer = Packer(autoreset=True, use_bin_type=True)
pack: Callable[[object], bytes] = packer.pack


def fields(record: bytes) -> Fields:
    """Unpacks a record."""
    row = unpackb(record)
    return row[0], row[1], row[2], row[3], row[4] if record[0] == HAS_LEASE else 0


def value_span(record: bytes) -> tuple[int, int]:
    """Returns the positions in a record at which its value starts and ends."""
    start = 2 + (1 << (record[1] - _BIN_8))
    return start, start + int.from_bytes(record[2:start])


def without_value(record: bytes) -> bytes:
    """Returns a copy of a record with an empty value."""
    _, stop = value_span(record)
    return record[:1] + _EMPTY_VALUE + record[stop:]


def metadata(record: bytes) -> Fields:
    """Unpacks a record for a caller that does not use the value. A large value is not copied."""
    return fields(record if len(record) <= COPIED_BYTES_MAX else without_value(record))


def lease_of(record: bytes) -> int:
    """Returns the lease ID of a record, or 0 if the record has no lease."""
    return metadata(record)[4] if record[0] == HAS_LEASE else 0


def make_record(value: bytes, revision: int, old: bytes | None, lease: int) -> bytes:
    """Returns the record that results from a put at `revision`. `old` is the key's previous record."""
    if old is None:
        created, version = revision, 1
    else:
        _, created, _, version, _ = metadata(old)
        version += 1
    return pack((value, created, revision, version, lease) if lease else (value, created, revision, version))


class SavedRecords:
    """The original records of keys that were replaced or deleted after a `View` was frozen. A record is saved only if the view has
    not read it yet.
    """

    __slots__ = ("read", "records", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.read = b""
        """The last key that the view has read. The initial value is empty, and sorts before every valid key."""
        self.records = Records()

    def keep(self, key: bytes, record: bytes) -> None:
        if key > self.read:
            self.records.shards[hash(key) & SHARD_MASK].setdefault(key, record)


class Store:
    """The key-value state of one replica. Replicas that have applied the same log have equal stores."""

    def __init__(self, rules: Rules | None = None) -> None:
        self.revision = 0
        self.records = Records()
        self.index = KeyIndex()
        self.history = History()
        self.leases = Leases()
        self.locks = Locks(rules)
        self.byte_count = 0
        """The total size of all keys and records, including those of `deletions`."""
        self.version = limits.NEWEST_VERSION
        """The version of the state machine that the log prescribes."""
        self.views: list[SavedRecords] = []
        """The original records that the store has saved for each frozen `View`."""
        self.deletions: list[Deletion] = []
        """The bulk deletions that are still being freed, oldest first."""
        self.in_background: Callable[[Work[None]], None] | None = None
        """Schedules the freeing of a bulk deletion. If it is None, the deleting command does that work."""

    def lease(self, id: int, number: int = 0) -> Lease:
        """Returns a lease. If it does not exist, this method raises a Refusal that carries `number`."""
        if (lease := self.leases.get(id)) is None:
            raise Refusal(codes.LEASE_NOT_FOUND, StoredMessage.LEASE_NOT_FOUND.format(id=id), number)
        if self.deletions:
            self.keys_of(lease)
        return lease

    def lease_to_attach(self, id: int, key_count: int = 0) -> Lease:
        """Returns a lease. Raises a Refusal unless it exists and has room for `key_count` more keys."""
        lease = self.lease(id, id)
        if key_count and len(lease.keys) + key_count > (limit := limits.LEASE_KEYS_MAX):
            raise Refusal(codes.LIMIT_REACHED, StoredMessage.LEASE_FULL.format(id=id, limit=limit), limit)
        return lease

    def keys_of(self, lease: Lease) -> set[bytes]:
        """Returns the keys of a lease, after detaching the dead ones."""
        if newer := [each for each in self.deletions if each.revision > lease.pruned_revision]:
            lowest, highest = min(each.lowest for each in newer), max(each.highest for each in newer)
            for key in [key for key in lease.keys if lowest <= key <= highest and key not in self.index]:
                self.leases.detach(key, lease.id)
            lease.pruned_revision = self.revision
        return lease.keys

    def put_each(self, puts: Iterable[Sequence[Any]]) -> None:
        """Applies plain put commands, [PUT, key, value], and gives each its own revision.

        This method is a faster, specialized version of `write`. Nearly all writes pass through its loop, so it works on local variables.
        """
        if self.deletions:
            puts = list(puts)
            self._displace_dead([key for _, key, _ in puts])
        shards, views, history = self.records.shards, self.views, self.history
        revision, grown_bytes, tail, tail_bytes = self.revision, 0, history.tail, history.tail_bytes
        for _, key, value in puts:
            revision += 1
            shard = shards[hash(key) & SHARD_MASK]
            old = shard.get(key)
            if old is None:
                record = shard[key] = pack((value, revision, revision, 1))
                self.index.add(key)
                size = len(key) + len(record)
                grown_bytes += size
            else:
                unpacked = unpackb(old)
                record = shard[key] = pack((value, unpacked[1], revision, unpacked[3] + 1))
                if views or old[0] == HAS_LEASE:
                    self._release(key, old)
                grown_bytes += len(record) - len(old)
                size = len(key) + len(record) + len(old)
            tail.append((revision, key, record, old))
            tail_bytes += EVENT_OVERHEAD + size
            if len(tail) >= SEGMENT_EVENTS or tail_bytes >= SEGMENT_BYTES:
                history.tail_bytes = tail_bytes
                history.seal()
                tail, tail_bytes = history.tail, 0
        self.revision, history.tail_bytes = revision, tail_bytes
        self.byte_count += grown_bytes

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], revision: int) -> None:
        """Applies changes at `revision`. Each is a pair of a key and its new record, or None to delete it. A key can appear only once."""
        if self.deletions:
            changes = list(changes)
            self._displace_dead([key for key, _ in changes])
        history = self.history
        for key, record in changes:
            shard = self.records.shards[hash(key) & SHARD_MASK]
            old = shard.get(key)
            if old is not None:
                self._release(key, old)
                self.byte_count -= len(key) + len(old)
            elif record is None:
                continue
            else:
                self.index.add(key)
            if record is None:
                del shard[key]
                self.index.remove(key)
            else:
                shard[key] = record
                self.byte_count += len(key) + len(record)
                if record[0] == HAS_LEASE:
                    self.leases.attach(key, lease_of(record))
            history.tail.append(event := (revision, key, record, old))
            history.tail_bytes += event_size(event)
            self.revision = revision
        if len(history.tail) >= SEGMENT_EVENTS or history.tail_bytes >= SEGMENT_BYTES:
            history.seal()

    def publish(self, deletion: Deletion, index: KeyIndex, changes: dict[bytes, bytes | None]) -> Work[None]:
        """Applies a bulk deletion and the other changes of its revision in the first step. `index` has the keys that it leaves."""
        index.correct(changes, self.records.get)  # `write` expects the index to show whether these keys existed.
        for segment in deletion.segments:
            self.history.add_bulk(segment, 0)
        self.revision = deletion.revision
        self.index = self.records.visible = index
        self.deletions.append(deletion)
        self.write(changes.items(), deletion.revision)
        if self.in_background is not None:
            self.in_background(self._finish(deletion))
        if self.in_background is None or len(self.deletions) > DELETIONS_MAX:
            yield from self._finish(min(self.deletions, key=lambda each: len(each.segments)))

    def take_dead(self, keys: list[bytes], revision: int) -> list[bytes]:
        """Removes and returns the dead records of keys that were deleted at or before `revision`."""
        shards = self.records.shards
        records = [shards[hash(key) & SHARD_MASK].pop(key) for key in keys]
        views = [view for view in self.views if view.revision < revision]
        for key, record in zip(keys, records, strict=True) if views or self.leases.key_count else ():
            for view in views:
                view.keep(key, record)
            if record[0] == HAS_LEASE:
                self.leases.detach_dead(key, lease_of(record))
        return records

    def finish_deletions(self) -> Work[None]:
        """Frees all dead records, after which the sizes of the store and its history are exact."""
        while self.deletions:
            yield from self._finish(self.deletions[0])

    def _finish(self, deletion: Deletion) -> Work[None]:
        yield from deletion.free()
        if deletion in self.deletions:
            self.deletions.remove(deletion)
            self.byte_count -= sum(deletion.sizes) - EVENT_OVERHEAD * deletion.key_count
            self.history.set_bulk_sizes(deletion.revision, deletion.sizes)
            if not self.deletions:
                self.records.visible = None

    def _displace_dead(self, keys: list[bytes]) -> None:
        """Hands the dead records of keys that are about to be written to their deletions."""
        for key in keys:
            if key in self.records.shards[hash(key) & SHARD_MASK] and key not in self.index:
                [record] = self.take_dead([key], self.deletions[-1].revision)
                for deletion in self.deletions:
                    deletion.keep(key, record)

    def free(self) -> Iterator[None]:
        """Frees the memory of a store that is no longer used. The work is done in steps, because freeing millions of keys at once would
        block the node.
        """
        for _ in self.finish_deletions():  # Readers of the history may still hold their segments.
            yield
        if self.views:
            return  # A snapshot of this store is still being written.
        yield from self.records.free()
        for _ in batches(self.index.drain(), KEYS_FREED_PER_STEP):
            yield
        yield from self.history.free()

    def _release(self, key: bytes, old: bytes) -> None:
        """Saves a record that is being replaced or deleted for the open views, and detaches its key from its lease."""
        for view in self.views:
            view.keep(key, old)
        if old[0] == HAS_LEASE:
            self.leases.detach(key, lease_of(old))
