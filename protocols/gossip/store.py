"""A leaderless replicated store: any replica may be written, and replicas converge once they have exchanged state.

The store consists of cells, which are its smallest replicated items. Of two versions of a cell, the greater one wins regardless of the
order of arrival. Merging is therefore idempotent and independent of order (the cells form a join semilattice).

There are three data types:

- A map has one cell per key. The later write wins (last writer wins).
- A counter has one cell per writer, which holds that writer's running sum. The counter's value is the total over all writers.
- A set has one cell for each element and each writer that added it. The later addition wins, and a removal overrides only the additions
  that it has seen (OR-set).

"Later" refers to a hybrid logical clock: the timestamp of a write is greater than every timestamp that the writer has seen, and at least
the writer's wall clock. A replica that has just started, and has seen nothing, therefore still overrides earlier writes.

Two stores are compared in two ways. A digest lists, for each writer, the timestamp up to which a store has all of that writer's writes, so
the other store sends only newer writes (Scuttlebutt). A two-level Merkle tree with `LEAVES` leaves shows whether and where the stores
differ. The hashes also find differences that digests miss. For example, a replica never forwards a write that a newer write has replaced.
If that replica fails before it forwards the newer write, a peer can lack both writes although the peer's digest is up to date.

A cell without a value is a tombstone. It is kept for `TOMBSTONE_TTL_S` seconds, which should be long enough for every replica to receive
it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from hashlib import blake2b

from quorate.protocols.core import Message

LEAVES = 256
HASH_BYTES = 8
TOMBSTONE_TTL_S = 86_400
"""How long a tombstone is kept. A replica that was disconnected for longer may resurrect deleted items."""
DELTA_BYTES_MAX = 1 << 20
"""The maximum size of the store items (`Cell`) in one exchange. The rest are sent in the next exchange, a second later."""
COUNT_MAX = 1 << 62
"""The maximum absolute value of the sum that one writer may add to one counter. The sum has to fit in 64 bits."""
UPDATES_MAX = 10_000
"""The maximum number of changes that are queued for broadcast. Any further changes are replicated later, when two stores are compared."""

Digest = tuple[tuple[int, int], ...]
"""A summary of a store, as sorted (writer, Lamport timestamp) pairs. Each pair means that the store has all writes that the writer made up
to the timestamp.
"""


class Kind(IntEnum):
    MAP = 1
    COUNTER = 2
    SET = 3


type Table = dict[bytes, dict[int, Cell]]
"""The cells of one map, counter or set, by key and owner."""


@dataclass(frozen=True, slots=True)
class Cell(Message):
    """One version of a replicated item, which is a map entry, one writer's share of a counter, or one writer's addition to a set."""

    kind: Kind
    name: str
    """The name of the map, counter or set."""
    key: bytes
    """The key in a map, or the element of a set."""
    owner: int
    """The writer that incremented the counter or added the element. It is 0 in a map."""
    rank: int
    """The Lamport timestamp of the write. For a removal from a set, it is the timestamp of the addition that is removed."""
    stamp: int
    writer: int
    value: bytes | int | None
    """The value, or None for a tombstone."""
    age_s: int = 0
    """The age of a tombstone, in seconds."""

    @property
    def order(self) -> tuple[int, bool, int, int]:
        return self.rank, self.value is None, self.stamp, self.writer


class GossipStore:
    """One replica of the store. `writer` must be a number that no other replica uses or has ever used."""

    def __init__(self, writer: int, wall_clock: Callable[[], int] = int) -> None:
        self._wall_clock = wall_clock
        self.writer = writer
        self.updates: list[Cell] = []
        """The item versions that this replica has recently written or merged. The caller broadcasts them and clears the list."""
        self.size_bytes = 0
        """The total size of all keys and values, including tombstones."""
        self._now_s = 0
        self._stamp = 0
        self._tables: dict[tuple[Kind, str], Table] = {}
        self._leaves: list[dict[tuple[Kind, str, bytes, int], Cell]] = [{} for _ in range(LEAVES)]
        self._hashes = [0] * LEAVES
        self._reached: dict[int, int] = {}
        self._removed_s: dict[tuple[Kind, str, bytes, int], int] = {}

    def __repr__(self) -> str:
        return f"<Store {sum(map(len, self._leaves))} cells, {len(self._removed_s)} of them removed>"

    # --- Operations ---

    def put(self, name: str, key: bytes, value: bytes | None) -> None:
        """Sets a key in a map. A value of None removes the key."""
        stamp = self._next_stamp()
        self._write(Cell(Kind.MAP, name, key, 0, stamp, stamp, self.writer, value))

    def entries(self, name: str) -> Iterator[tuple[bytes, bytes]]:
        """Yields the keys and values of a map."""
        for key, cells in self._table(Kind.MAP, name).items():
            value = cells[0].value
            if isinstance(value, bytes):
                yield key, value

    def entry(self, name: str, key: bytes) -> bytes | None:
        cell = self._table(Kind.MAP, name).get(key, {}).get(0)
        return cell.value if cell is not None and isinstance(cell.value, bytes) else None

    def add(self, name: str, amount: int) -> None:
        """Adds to a counter. Raises OverflowError if this writer's total would exceed `COUNT_MAX`."""
        own = self._table(Kind.COUNTER, name).get(b"", {}).get(self.writer)
        added = amount + (own.value if own is not None and isinstance(own.value, int) else 0)
        if abs(added) > COUNT_MAX:
            raise OverflowError(
                f"cannot add {amount:,} to counter {name!r:.80}: this process's total would be {added:,}, but it must be "
                f"between -{COUNT_MAX:,} and {COUNT_MAX:,}"
            )
        stamp = self._next_stamp()
        self._write(Cell(Kind.COUNTER, name, b"", self.writer, stamp, stamp, self.writer, added))

    def total(self, name: str) -> int:
        """Returns the value of a counter."""
        return sum(cell.value for cell in self._table(Kind.COUNTER, name).get(b"", {}).values() if isinstance(cell.value, int))

    def include(self, name: str, element: bytes) -> None:
        """Adds an element to a set."""
        stamp = self._next_stamp()
        self._write(Cell(Kind.SET, name, element, self.writer, stamp, stamp, self.writer, b""))

    def exclude(self, name: str, element: bytes) -> None:
        """Removes an element from a set. Only the additions that this replica has seen are undone, so a concurrent addition keeps the
        element in the set.
        """
        for cell in list(self._table(Kind.SET, name).get(element, {}).values()):
            if cell.value is not None:
                self._write(replace(cell, stamp=self._next_stamp(), writer=self.writer, value=None))

    def elements(self, name: str) -> Iterator[bytes]:
        """Yields the elements of a set."""
        for element in self._table(Kind.SET, name):
            if self.has_element(name, element):
                yield element

    def has_element(self, name: str, element: bytes) -> bool:
        return any(cell.value is not None for cell in self._table(Kind.SET, name).get(element, {}).values())

    # --- Anti-entropy ---

    @property
    def root(self) -> int:
        """The root hash of the store's Merkle tree. Two stores with the same contents have the same root hash."""
        return hash_of(self.hashes()) if any(self._hashes) else 0

    def hashes(self) -> bytes:
        """Returns the concatenated hashes of all leaves of the Merkle tree, or an empty byte string if the store is empty."""
        return b"".join(leaf.to_bytes(HASH_BYTES, "big") for leaf in self._hashes) if any(self._hashes) else b""

    def digest(self) -> Digest:
        return tuple(sorted(self._reached.items()))

    def merge(self, cell: Cell) -> bool:
        """Merges a `Cell` from another replica. Returns True if the store changed."""
        cell_id = cell.kind, cell.name, cell.key, cell.owner
        address = hash_of(f"{cell.kind}/{cell.name}/{cell.owner}/".encode() + cell.key)
        leaf = address % LEAVES
        known = self._leaves[leaf].get(cell_id)
        if known is not None and cell.order <= known.order:
            return False
        if cell.value is None and cell.age_s >= TOMBSTONE_TTL_S:
            return False
        self._stamp = max(self._stamp, cell.stamp)
        self._leaves[leaf][cell_id] = cell
        self._tables.setdefault((cell.kind, cell.name), {}).setdefault(cell.key, {})[cell.owner] = cell
        self.size_bytes += _size(cell) - (_size(known) if known is not None else 0)
        self._hashes[leaf] ^= _version_hash(address, cell) ^ (_version_hash(address, known) if known is not None else 0)
        if cell.value is None:
            self._removed_s[cell_id] = self._now_s - cell.age_s
        else:
            self._removed_s.pop(cell_id, None)
        if len(self.updates) < UPDATES_MAX:
            self.updates.append(cell)
        return True

    def missing(self, digest: Digest, hashes: bytes) -> tuple[Digest, tuple[Cell, ...]]:
        """Compares this store with another store's digest and hashes.

        Returns a pair: the digest that the other store will have after the exchange, and the items to send to it.
        """
        own, size = self.hashes(), HASH_BYTES
        offsets = range(0, LEAVES * size, size)
        differing = [leaf for leaf, at in zip(self._leaves, offsets) if hashes[at : at + size] != own[at : at + size]]
        if digest == self.digest():
            cells = [cell for leaf in differing for cell in leaf.values()]
            return digest, self._with_ages(cells[: _count_within(cells, DELTA_BYTES_MAX)])
        reached = dict(digest)
        cells = [cell for leaf in differing for cell in leaf.values() if cell.stamp > reached.get(cell.writer, 0)]
        cells.sort(key=lambda cell: cell.stamp)
        count = _count_within(cells, DELTA_BYTES_MAX)
        if count == len(cells):
            return self.digest(), self._with_ages(cells)
        return tuple((writer, min(stamp, cells[count].stamp - 1)) for writer, stamp in self.digest()), self._with_ages(cells[:count])

    def reach(self, reached: Digest) -> None:
        """Advances this store's digest. For each (writer, timestamp) pair, the store must have merged all writes that the writer made up to
        that timestamp.
        """
        for writer, stamp in reached:
            self._reached[writer] = max(stamp, self._reached.get(writer, 0))

    def collect(self, now_s: int) -> None:
        """Advances time, drops expired tombstones, and forgets writers that have no items left in the store."""
        self._now_s = now_s
        old = [cell_id for cell_id, removed_s in self._removed_s.items() if now_s - removed_s >= TOMBSTONE_TTL_S]
        for cell_id in old:
            self._forget(cell_id)
        if old:
            writers = {cell.writer for leaf in self._leaves for cell in leaf.values()}
            self._reached = {writer: stamp for writer, stamp in self._reached.items() if writer in writers}

    def _forget(self, cell_id: tuple[Kind, str, bytes, int]) -> None:
        kind, name, key, owner = cell_id
        del self._removed_s[cell_id]
        leaf = hash_of(f"{kind}/{name}/{owner}/".encode() + key) % LEAVES
        self.size_bytes -= _size(self._leaves[leaf].pop(cell_id))
        table = self._tables[kind, name]
        del table[key][owner]
        if not table[key]:
            del table[key]
        if not table:
            del self._tables[kind, name]

    def _with_ages(self, cells: Iterable[Cell]) -> tuple[Cell, ...]:
        """Returns the cells with the age of each tombstone filled in, so that all replicas drop a tombstone at about the same time."""
        return tuple(cell if cell.value is not None else replace(cell, age_s=self._age_s(cell)) for cell in cells)

    def _age_s(self, cell: Cell) -> int:
        return self._now_s - self._removed_s[cell.kind, cell.name, cell.key, cell.owner]

    def _table(self, kind: Kind, name: str) -> Table:
        return self._tables.get((kind, name), {})

    def _next_stamp(self) -> int:
        self._stamp = max(self._stamp + 1, self._wall_clock())
        return self._stamp

    def _write(self, cell: Cell) -> None:
        changed = self.merge(cell)
        assert changed, cell
        self._reached[self.writer] = cell.stamp


def covers(digest: Digest, other: Digest) -> bool:
    """Returns True if a store with the first digest has all writes that the other digest lists."""
    reached = dict(digest)
    return all(stamp <= reached.get(writer, 0) for writer, stamp in other)


def hash_of(data: bytes) -> int:
    """Returns a hash that is the same in every process."""
    return int.from_bytes(blake2b(data, digest_size=HASH_BYTES).digest(), "big")


def _version_hash(address: int, cell: Cell) -> int:
    """Returns the hash of one version of an item. The timestamp and the writer identify a write, so the value is not hashed.

    A tombstone counts as absent, because replicas do not all drop it at the same moment.
    """
    return 0 if cell.value is None else hash_of(f"{address}/{cell.stamp}/{cell.writer}".encode())


def _count_within(cells: Sequence[Cell], bytes_max: int) -> int:
    """Returns how many cells from the start of the list fit in `bytes_max`. The result is at least one, so that every exchange makes
    progress.
    """
    total_bytes = 0
    for count, cell in enumerate(cells):
        total_bytes += _size(cell)
        if count and total_bytes > bytes_max:
            return count
    return len(cells)


def _size(cell: Cell) -> int:
    return len(cell.name) + len(cell.key) + (len(cell.value) if isinstance(cell.value, bytes) else 8) + 64
