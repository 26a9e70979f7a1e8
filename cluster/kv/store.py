"""The multi-version store. It holds the records, the key index, the history, and the revision counter that orders all writes.

A write is an atomic set of changes with one new revision. Callers validate first and then write, so a write cannot fail. A write that
changes nothing does not create a revision.

A record is the packed array [value, create_revision, mod_revision, version], with the lease ID as a fifth element if the key has a lease.
The first byte therefore shows whether there is a lease. This format uses one compact object per key. The garbage collector never visits
that object, a get copies it into the response unchanged, and a snapshot can share it.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgpack import Packer, unpackb

from quorate.cluster.kv.history import EVENT_OVERHEAD, SEGMENT_BYTES, SEGMENT_EVENTS, History
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.leases import Leases
from quorate.cluster.kv.locks import Locks, Rules
from quorate.cluster.kv.records import SHARD_MASK, Records
from quorate.cluster.kv_api.codes import PUT
from quorate.cluster.kv_api.limits import VALUE_BYTES_MAX

HAS_LEASE = 0x95
"""The first byte of a record that has a lease. This byte is the msgpack header of a five-element array."""

Fields = tuple[bytes, int, int, int, int]
"""An unpacked record: (value, create revision, mod revision, version, lease ID)."""

COPIED_BYTES_MAX = 4_096
"""The size of a record above which skipping its value is faster than copying it."""

_BIN_8 = 0xC4
"""The msgpack header of a byte string whose length takes one byte. The next two headers are for lengths of two and four bytes."""
_EMPTY_VALUE = bytes((_BIN_8, 0))

KEYS_FREED_PER_STEP = 2_000
"""The number of keys that `Store.free` frees in one step. A step takes about 0.3 ms."""

packer = Packer(autoreset=True, use_bin_type=True)
pack = packer.pack


def fields(record: bytes) -> Fields:
    """Unpacks a record."""
    unpacked: Fields = unpackb(record, use_list=False)
    return unpacked if record[0] == HAS_LEASE else (*unpacked[:4], 0)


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
    if record[0] != HAS_LEASE:
        return 0
    lease: int = unpackb(record)[4]
    return lease


def make_record(value: bytes, revision: int, old: bytes | None, lease: int) -> bytes:
    """Returns the record that results from a put at `revision`. `old` is the key's previous record."""
    if old is None:
        created, version = revision, 1
    else:
        _, created, _, version, _ = fields(old)
        version += 1
    record: bytes = pack((value, created, revision, version, lease) if lease else (value, created, revision, version))
    return record


class SavedRecords:
    """The original records of keys that were replaced or deleted after a `FrozenView` was created. A record is saved only if the view has
    not read it yet.
    """

    __slots__ = ("read", "records")

    def __init__(self) -> None:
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
        """The total size of all keys and records."""
        self.value_bytes_max = VALUE_BYTES_MAX
        """The size of the largest value that a command can write. The state machine derives it from the log's command version."""
        self.has_rollback_horizon = False
        """True if the log's command version is below `NO_ROLLBACK_HORIZON_VERSION`. The state machine sets it."""
        self.views: list[SavedRecords] = []
        """The original records that the store has saved for each open `FrozenView`."""

    def put(self, key: bytes, value: bytes) -> int:
        """Writes one key without a lease and returns the new revision."""
        self.put_each(((PUT, key, value),))
        return self.revision

    def put_each(self, puts: Iterable[Sequence[Any]]) -> None:
        """Applies plain put commands, [PUT, key, value], and gives each its own revision.

        This method is a faster, specialized version of `write`. Nearly all writes pass through its loop, so it works on local variables.
        """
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
                if old[0] == HAS_LEASE:
                    self.leases.detach(key, unpacked[4])
                if views:
                    for view in views:
                        view.keep(key, old)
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

    def delete(self, key: bytes) -> int:
        """Deletes one key and returns the number of deleted keys (0 or 1). This method is a faster, specialized version of `write`. Its
        speed matters because every lock release is a delete.
        """
        old = self.records.pop(key)
        if old is None:
            return 0
        self.revision += 1
        self.index.remove(key)
        if old[0] == HAS_LEASE:
            self.leases.detach(key, lease_of(old))
        for view in self.views:
            view.keep(key, old)
        size = len(key) + len(old)
        self.byte_count -= size
        history = self.history
        history.tail_bytes += EVENT_OVERHEAD + size
        history.tail.append((self.revision, key, None, old))
        if len(history.tail) >= SEGMENT_EVENTS or history.tail_bytes >= SEGMENT_BYTES:
            history.seal()
        return 1

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> int:
        """Applies changes and returns the resulting revision.

        Each change is a pair of a key and a record. The record must have been built for the next revision, or be None to delete the key. A
        key can appear only once.
        """
        revision = self.revision + 1
        history = self.history
        for key, record in changes:
            old = self.records.get(key)
            if old is None and record is None:
                continue
            self._account(key, record, old)
            history.tail.append((revision, key, record, old))
            self.revision = revision
        if len(history.tail) >= SEGMENT_EVENTS or history.tail_bytes >= SEGMENT_BYTES:
            history.seal()
        return self.revision

    def record_at(self, key: bytes, revision: int) -> bytes | None:
        """Returns a key's record at `revision`. Revision 0 means the current revision."""
        record = self.records.get(key)
        if not revision or revision >= self.revision or (record is not None and fields(record)[2] <= revision):
            return record
        changed, previous = self.history.previous(key, revision)
        return previous if changed else record

    def overlay_at(self, start: bytes, end: bytes, revision: int) -> "Overlay":
        """Finds the keys in a range that have changed since `revision`, and returns the record that each key had at that revision.
        Overlaying these records on the store gives the range's state at that revision.
        """
        return self.history.before(start, end, revision) if 0 < revision < self.revision else {}

    def keys(self, start: bytes, end: bytes, overlay: "Overlay", *, descending: bool = False) -> Iterator[bytes]:
        """Yields the keys in a range in order. The overlay's records take precedence over the store's records."""
        now = self.index.descending(start, end) if descending else self.index.ascending(start, end)
        return merged(now, overlay, descending=descending) if overlay else now

    def free(self) -> Iterator[None]:
        """Frees the memory of a store that is no longer used. The work is done in steps, because freeing millions of keys at once would
        block the node.
        """
        if self.views:
            return  # A snapshot of this store is still being written.
        freed = 0
        for shard in self.records.shards:
            freed += len(shard)
            shard.clear()
            if freed >= KEYS_FREED_PER_STEP:
                freed = 0
                yield
        yield from self.index.free()
        yield from self.history.free()

    def count(self, start: bytes, end: bytes, overlay: "Overlay") -> int:
        """Returns the number of keys in a range. The overlay's records take precedence over the store's records."""
        count = self.index.count(start, end)
        if overlay:
            count += sum((record is not None) - (key in self.records) for key, record in overlay.items())
        return count

    def _account(self, key: bytes, record: bytes | None, old: bytes | None) -> None:
        """Applies one change to the records, the index, the leases and the size counters."""
        if old is None:
            self.index.add(key)
            self.byte_count += len(key)
        else:
            for view in self.views:
                view.keep(key, old)
            self.byte_count -= len(old)
            if old[0] == HAS_LEASE:
                self.leases.detach(key, lease_of(old))
        if record is None:
            del self.records[key]
            self.index.remove(key)
            self.byte_count -= len(key)
        else:
            self.records[key] = record
            self.byte_count += len(record)
            if record[0] == HAS_LEASE:
                self.leases.attach(key, lease_of(record))
        self.history.tail_bytes += EVENT_OVERHEAD + len(key) + len(record or b"") + len(old or b"")


Overlay = dict[bytes, bytes | None]
"""Maps keys to records that override the store's current ones. None means that the key does not exist. Keys that are not in the overlay are
unchanged.
"""


def merged(now: Iterable[bytes], overlay: Overlay, *, descending: bool = False) -> Iterator[bytes]:
    """Merges sorted keys with an overlay. Keys that the overlay marks as missing are omitted, and keys that exist only in the overlay are
    added.
    """
    gone = sorted((key for key, record in overlay.items() if record is not None), reverse=descending)
    position = 0
    for key in now:
        while position < len(gone) and (gone[position] > key if descending else gone[position] < key):
            yield gone[position]
            position += 1
        if position < len(gone) and gone[position] == key:
            position += 1
        if key not in overlay or overlay[key] is not None:
            yield key
    yield from gone[position:]
