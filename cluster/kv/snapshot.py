"""The snapshot format of a store.

A snapshot is a stream of msgpack arrays. It starts with [VERSION, revision, compacted], followed by the history's limits, the leases, the
history segments, the keys with their records, and the state of distributed transactions. Each array, called a slice, holds about 256 KiB.
An end marker holds the number of keys. Equal stores produce identical bytes, because keys are sorted and everything else is in log order.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from quorate.cluster.kv.history import DEFAULT_LIMITS, Event, History, HistoryLimits, event_size
from quorate.cluster.kv.leases import Lease
from quorate.cluster.kv.locks import Branch
from quorate.cluster.kv.records import SHARD_MASK
from quorate.cluster.kv.slices import SLICE_ITEMS, slices_in, slices_of
from quorate.cluster.kv.store import HAS_LEASE, Store, lease_of, pack
from quorate.cluster.kv.views import View
from quorate.cluster.kv.work import batches

VERSION = 1
"""The version of the snapshot format. A reader rejects unknown versions."""

LEASES = 1
HISTORY = 2
HISTORY_END = 3
KEYS = 4
END = 5
PREPARED = 6
OUTCOMES = 7
OWNED_LEASES = 8
"""The type tag of a snapshot array that holds leases with owners. Such an array is written only if a lease has an owner. Leases get owners
only from command version 2.
"""
HISTORY_LIMITS = 9
"""The type tag of the array that holds the history's limits. It is written only if they are not the defaults, which is possible only from
command version 3. It precedes the segments, which would otherwise be evicted while they are restored.
"""
LEASE_CHECKPOINT = 10
"""The type tag of the arrays that hold the leases' clock and recorded expiries. They are possible only from command version 4."""
BULK_END = 11
"""The type tag that ends a history segment of a bulk deletion, which is possible only from command version 4."""


class FrozenView(View):
    """A frozen view that also covers the rest of the store. Until it is closed or garbage collected, every write costs slightly more."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.freeze()
        self.leases = list(store.leases)
        """The store's leases. The view reads only the immutable fields of each lease."""
        self.lease_clock = store.leases.checkpoint_count, store.leases.clock_ms
        self.lease_expiries = store.leases.expiries.copy()
        self.history_limits = store.history.limits
        self.segment_ends = [(BULK_END,) if is_bulk else (HISTORY_END, False) for is_bulk in store.history.are_bulk]
        self.branches = store.locks.branches.copy()
        self.outcomes = store.locks.outcomes.copy()

    def pairs(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields all keys in order, together with their records. This method can be called only once."""
        assert self._saved is not None, self
        replaced, shards = self._saved.records.shards, self.store.records.shards
        for keys in batches(self.index.drain(), SLICE_ITEMS):
            records = [replaced[at := hash(key) & SHARD_MASK].pop(key, b"") or shards[at][key] for key in keys]
            self._saved.read = keys[-1]
            yield from zip(keys, records, strict=True)

    def __del__(self) -> None:
        self.close()


def encoder(store: Store) -> Callable[[], Iterator[bytes]]:
    """Freezes the state of a store and returns a function that encodes it. The function can be called only once."""
    view = FrozenView(store)

    def encode() -> Iterator[bytes]:
        try:
            yield pack((VERSION, view.revision, view.compacted))
            if view.history_limits != DEFAULT_LIMITS:
                yield pack((HISTORY_LIMITS, *view.history_limits))
            for batch in batches(view.leases, SLICE_ITEMS):
                if any(lease.owner for lease in batch):
                    yield pack((OWNED_LEASES, [(lease.id, lease.ttl_ms, lease.granted, lease.owner) for lease in batch]))
                else:
                    yield pack((LEASES, [field for lease in batch for field in (lease.id, lease.ttl_ms, lease.granted)]))
            expiries = iter(view.lease_expiries.items())
            for _ in range(0, len(view.lease_expiries) + 1 if any(view.lease_clock) else 0, SLICE_ITEMS):
                yield pack((LEASE_CHECKPOINT, *view.lease_clock, list(islice(expiries, SLICE_ITEMS))))
            for end in (*view.segment_ends, (HISTORY_END, True)):
                yield from slices_of(HISTORY, view.segments.pop(0), event_size)  # This frees each segment that was compacted meanwhile.
                yield pack(end)
            yield from slices_of(KEYS, view.pairs(), lambda pair: len(pair[1]))
            yield from (pack((PREPARED, id, branch)) for id, branch in view.branches.items())
            yield from (pack((OUTCOMES, rows)) for rows in view.outcomes.rows(SLICE_ITEMS))
            yield pack((END, len(view.index)))
        finally:
            view.close()

    return encode


def restored(store: Store, chunks: Iterable[bytes]) -> Iterator[None]:
    """Restores a snapshot into an empty store, yielding after each step. Raises ValueError if the snapshot is truncated or corrupt, or has
    an unsupported version.
    """
    slices = slices_in(chunks)
    store.revision, compacted = _revisions(next(slices, None))
    store.history = History(compacted)
    segment: list[Event] = []
    ended = False
    for array in slices:
        if ended:
            raise ValueError("the snapshot has data after its end marker")
        match array:
            case [int(kind), list(items)] if kind == LEASES:
                for at in range(0, len(items), 3):
                    store.leases.add(Lease(*items[at : at + 3]))
            case [int(kind), list(items)] if kind == OWNED_LEASES:
                for row in items:
                    store.leases.add(Lease(*row))
            case [int(kind), int(count), int(clock_ms), list(items)] if kind == LEASE_CHECKPOINT:
                store.leases.checkpoint_count, store.leases.clock_ms = count, clock_ms
                store.leases.expiries.update(items)
            case [int(kind), int(changes_max), int(bytes_max)] if kind == HISTORY_LIMITS:
                store.history.limit(HistoryLimits(changes_max, bytes_max))
            case [int(kind), list(items)] if kind == HISTORY:
                segment += zip(*[iter(items)] * 4, strict=True)
            case [int(kind), bool(last)] if kind == HISTORY_END:
                store.history.load(segment, last=last)
                segment = []
            case [int(kind)] if kind == BULK_END:
                store.history.add_bulk(segment, sum(map(event_size, segment)))
                segment = []
            case [int(kind), list(items)] if kind == KEYS:
                _load(store, items)
            case [int(kind), str(id), list(branch)] if kind == PREPARED:
                store.locks.add(id, Branch(*branch))
            case [int(kind), list(outcomes)] if kind == OUTCOMES:
                store.locks.outcomes.extend(*outcomes)
            case [int(kind), int(count)] if kind == END:
                if count != len(store.records):
                    raise ValueError(f"the snapshot contains {len(store.records)} keys, but its end marker specifies {count}")
                ended = True
            case _:
                raise ValueError(f"the snapshot contains an invalid entry: {array!r:.100}")
        yield
    if not ended:
        raise ValueError("the snapshot is truncated")


def renumbered(chunks: Iterable[bytes], revision: int) -> Iterator[bytes]:
    """Rewrites a snapshot to have no history, no lease checkpoints and at least the given revision, without building the store."""
    slices = slices_in(chunks)
    revision = max(revision, _revisions(next(slices, None))[0])
    yield pack((VERSION, revision, revision))
    for array in slices:
        match array:
            case [kind, *_] if kind in (HISTORY, HISTORY_END, BULK_END, LEASE_CHECKPOINT):
                pass
            case _:
                yield pack(array)


def revision_in(chunks: Iterable[bytes]) -> int:
    """Returns the revision of a snapshot."""
    return _revisions(next(slices_in(chunks), None))[0]


def _revisions(head: object) -> tuple[int, int]:
    """Returns the current revision and the compacted revision from a snapshot header."""
    match head:
        case [int(version), int(revision), int(compacted)] if version == VERSION:
            return revision, compacted
        case _:
            raise ValueError(
                f"the snapshot header is invalid or has an unsupported version: expected version {VERSION}, got the header {head!r:.100}"
            )


def _load(store: Store, items: list[bytes]) -> None:
    """Adds one snapshot array of keys and records to the store. Its keys must be greater than all keys loaded so far."""
    keys, records = items[::2], items[1::2]
    store.index.extend(keys)
    store.byte_count += sum(map(len, items))
    shards = store.records.shards
    for key, record in zip(keys, records, strict=True):
        shards[hash(key) & SHARD_MASK][key] = record
        if record[0] == HAS_LEASE:
            store.leases.attach(key, lease_of(record))
