"""The in-memory log: the entries after the last compacted index, and how many of them are durable.

The log maintains these invariants for every engine:

- An index is durable only once the batch that wrote its *current* entry has been synced. A truncation at index i limits every in-flight
  batch to index i, so the late sync of a batch whose entries were overwritten makes nothing durable. This is the ABA problem between
  truncation and in-flight writes.
- Entries are contiguous, and their terms never decrease.

Entries are stored in blocks, which are freed one at a time after a compaction. Freeing a million entries at once would take 0.1 s and delay
every request.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import islice

from quorate.protocols.core import Entry
from quorate.protocols.shared.log.packing import HEADER_SIZE

BLOCK_BITS = 10
BLOCK_ENTRIES = 1 << BLOCK_BITS
"""The number of entries in a block. Freeing one block takes about 0.1 ms."""
MESSAGE_ENTRIES_MAX = 4 * BLOCK_ENTRIES
"""The number of entries that are read for one message. Packing or unpacking them takes a few milliseconds."""
_POSITION = BLOCK_ENTRIES - 1
"""The mask for the low bits of an index, which are its position within a block."""
_ABSENT = Entry(0, 0, 0, 0, b"")
"""A placeholder that pads the first block when the log begins in the middle of that block."""


class Log:
    """The in-memory log, which holds the entries from index `base` + 1 to index `last`. A snapshot covers all entries up to `base`."""

    __slots__ = ("_blocks", "_dropped", "_first_block", "base", "base_term", "durable", "last", "pending", "written")

    def __init__(self, base: int = 0, base_term: int = 0, entries: Sequence[Entry] = ()) -> None:
        """Creates a log from recovered `entries`, which count as durable."""
        self.base = base
        self.base_term = base_term
        self.last = base
        self._dropped: list[list[Entry]] = []
        """The dropped blocks whose memory `free` has not released yet."""
        self._begin(base + 1)
        self._append(entries)
        self.written = self.last
        """The highest index that has been handed to storage."""
        self.durable = self.last
        self.pending: deque[tuple[int, int]] = deque()
        """The write batches in flight, as (serial number, last index that the batch makes durable). The list is sorted by both values."""
        assert all(entry.index == index for index, entry in enumerate(entries, base + 1)), self

    def __repr__(self) -> str:
        return f"<Log {self.base + 1}..{self.last} durable={self.durable} written={self.written}>"

    @property
    def first(self) -> int:
        """The lowest index that can still be read."""
        return self.base + 1

    @property
    def last_term(self) -> int:
        return self._blocks[-1][-1].term if self.last > self.base else self.base_term

    @property
    def entries(self) -> list[Entry]:
        """All entries, as a new list."""
        return self.slice(self.base + 1, self.last)

    def term_at(self, index: int) -> int | None:
        """Returns the term of the entry at `index`, or None if that entry has been compacted or does not exist yet."""
        if index == self.base:
            return self.base_term
        return self.get(index).term if self.base < index <= self.last else None

    def get(self, index: int) -> Entry:
        assert self.base < index <= self.last, (self, index)
        return self._blocks[(index >> BLOCK_BITS) - self._first_block][index & _POSITION]

    def slice(self, low: int, high: int) -> list[Entry]:
        """Returns the entries from `low` to `high` inclusive. The list is empty if high < low."""
        assert self.base < low and high <= self.last, (self, low, high)
        if high < low:
            return []
        blocks, start, end = self._blocks, low & _POSITION, (high & _POSITION) + 1
        at, last = (low >> BLOCK_BITS) - self._first_block, (high >> BLOCK_BITS) - self._first_block
        if at == last:
            return blocks[at][start:end]
        found = blocks[at][start:]
        for block in blocks[at + 1 : last]:
            found += block
        found += blocks[last][:end]
        return found

    def slice_bytes(self, low: int, bytes_max: int) -> list[Entry]:
        """Returns the entries for one message, starting at index `low`. They fit in `bytes_max` when packed, unless there is only one."""
        assert self.base < low <= self.last, (self, low)
        found: list[Entry] = []
        size, at, start = 0, (low >> BLOCK_BITS) - self._first_block, low & _POSITION
        for block in islice(self._blocks, at, at + MESSAGE_ENTRIES_MAX // BLOCK_ENTRIES):
            for end in range(start, len(block)):
                size += HEADER_SIZE + len(block[end].data)
                if size > bytes_max and (found or end > start):
                    found += block[start:end]
                    return found
            found += block[start:] if start else block
            start = 0
        return found

    def add(self, term: int, origin: int, kind: int, data: bytes) -> Entry:
        """Appends one new entry. This is the leader's hot path."""
        index = self.last + 1
        entry = Entry(index, term, origin, kind, data)
        if not index & _POSITION:
            self._blocks.append([])
        self._blocks[-1].append(entry)
        self.last = index
        return entry

    def extend(self, entries: Sequence[Entry]) -> None:
        """Appends entries that were received from another node."""
        assert entries[0].index == self.last + 1, (self, entries[0])
        assert entries[0].term >= self.last_term, (self, entries[0])
        self._append(entries)
        assert entries[-1].index == self.last, (self, entries[-1])

    def _begin(self, index: int) -> None:
        """Empties the log, so that the next entry to be appended gets the given index."""
        position = index & _POSITION
        self._blocks: list[list[Entry]] = [[_ABSENT] * position] if position else []
        """The blocks of entries. All but the last are full, and a block is added only when the previous one is full.

        The position of an index within its block does not depend on where the log begins.
        """
        self._first_block = index >> BLOCK_BITS
        """The number of the first block. An index is in block number `index >> BLOCK_BITS`."""

    def _append(self, entries: Sequence[Entry]) -> None:
        blocks, position, count = self._blocks, (self.last + 1) & _POSITION, len(entries)
        if position and position + count <= BLOCK_ENTRIES:
            blocks[-1] += entries
        else:
            done = 0
            if position:
                done = BLOCK_ENTRIES - position
                blocks[-1] += entries[:done]
            blocks += [list(entries[start : start + BLOCK_ENTRIES]) for start in range(done, count, BLOCK_ENTRIES)]
        self.last += count

    def truncate(self, index: int) -> list[Entry]:
        """Removes and returns all entries above `index`."""
        assert self.base <= index < self.last, (self, index)
        dropped = self.slice(index + 1, self.last)
        at, position = ((index + 1) >> BLOCK_BITS) - self._first_block, (index + 1) & _POSITION
        if position:
            del self._blocks[at][position:]
            at += 1
        del self._blocks[at:]
        self.last = index
        self.written = min(self.written, index)
        self.durable = min(self.durable, index)
        self.clip(index)
        return dropped

    def clip(self, index: int) -> None:
        """Caps the in-flight write batches at the given index, so that their completion marks no higher entry as durable. The higher
        entries are about to be replaced.
        """
        self.pending = deque((serial, min(last, index)) for serial, last in self.pending)

    def unwritten(self) -> list[Entry]:
        """Returns the entries that have not been added to a write batch yet."""
        return self.slice(self.written + 1, self.last)

    def mark_written(self, serial: int) -> None:
        """Records that all unwritten entries have been added to the write batch with the given serial number."""
        if self.last > self.written:
            self.written = self.last
            self.pending.append((serial, self.last))

    def synced(self, serial: int) -> bool:
        """Records that all write batches up to the given serial number are durable. Returns True if the durable index advanced."""
        pending, before = self.pending, self.durable
        while pending and pending[0][0] <= serial:
            # A batch can end below `base` if a snapshot was installed while the batch was in flight.
            self.durable = max(self.durable, min(pending.popleft()[1], self.last))
        return self.durable > before

    def compact(self, index: int) -> None:
        """Drops all entries up to `index`. Their memory is released later by `free`."""
        assert self.base <= index <= self.durable, (self, index)
        term = self.term_at(index)
        assert term is not None, (self, index)
        first = (index + 1) >> BLOCK_BITS
        count = first - self._first_block
        self._dropped += self._blocks[:count]
        del self._blocks[:count]
        if position := (index + 1) & _POSITION:
            # The dropped entries in the first block can be a megabyte each, so they are also freed later.
            self._dropped.append(self._blocks[0][:position])
            self._blocks[0][:position] = [_ABSENT] * position
        self._first_block = first
        self.base, self.base_term = index, term

    @property
    def is_freeing(self) -> bool:
        """True if `free` still has memory to release."""
        return bool(self._dropped)

    def free(self) -> None:
        """Releases the memory of one block of dropped entries, if there is one."""
        if self._dropped:
            self._dropped.pop()

    def reset(self, index: int, term: int) -> None:
        """Discards all entries and restarts the log after a durable snapshot."""
        self._dropped += self._blocks
        self._begin(index + 1)
        self.base, self.base_term = index, term
        self.last = self.written = self.durable = index
        self.pending.clear()

    def keep_from(self, index: int, entries_max: int, bytes_max: int) -> int:
        """Returns the index up to which the log may be compacted while keeping a margin of entries below `index`.

        The margin is at most `entries_max` entries and at most `bytes_max` bytes.
        """
        low = max(self.base, index - entries_max)
        size = 0
        for at in range(index, low, -1):
            size += HEADER_SIZE + len(self.get(at).data)
            if size > bytes_max:
                return at
        return low

    def first_of_term(self, index: int) -> int:
        """Returns the first index in the log that has the same term as `index`. Terms never decrease, so a binary search finds it."""
        term = self.term_at(index)
        assert term is not None, (self, index)
        return self.first + bisect_left(range(self.first, self.last + 1), term, key=lambda at: self.get(at).term)

    def last_at_most(self, term: int, index: int) -> int:
        """Returns the last index whose (term, index) is at most the given pair, or `base` if there is none."""
        return self.base + bisect_right(range(self.first, self.last + 1), (term, index), key=lambda at: (self.get(at).term, at))

    def last_of_term(self, term: int, at_most: int) -> int | None:
        """Returns the last index up to `at_most` whose term is `term`, or None if there is none."""
        end = max(self.base, min(at_most, self.last))
        found = self.base + bisect_right(range(self.first, end + 1), term, key=lambda at: self.get(at).term)
        if found > self.base and self.get(found).term == term:
            return found
        return self.base if found == self.base and self.base_term == term and at_most >= self.base else None
