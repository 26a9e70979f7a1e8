"""The log in memory: what follows the last dropped index, and how much of it is durable.

Rules kept here, for every engine that uses it:
- an index is durable only when the batch that wrote *this* entry was synced. A truncation at i clips every batch still
  in flight to i, so that the late sync of a batch that was overwritten meanwhile makes nothing durable (the ABA of
  truncation against writes in flight);
- entries are contiguous, and their terms never fall.

Entries stand in blocks, which are freed one at a time after a compaction: to free the entries of a whole log at once would take
0.1 s for a million of them, and every request would wait for that.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import islice

from quorate.protocols.core import Entry
from quorate.protocols.shared.log.packing import HEADER_SIZE

BLOCK_BITS = 10
BLOCK_ENTRIES = 1 << BLOCK_BITS
"""Of one block: freed in about 0.1 ms."""
_POSITION = BLOCK_ENTRIES - 1
"""The low bits of an index, which are its position in its block."""
_ABSENT = Entry(0, 0, 0, 0, b"")
"""Fills the first block of a log that begins in the middle of it."""


class Log:
    """Entries base+1 .. last. Everything up to `base` lives in a snapshot."""

    __slots__ = ("_blocks", "_dropped", "_first_block", "base", "base_term", "durable", "last", "pending", "written")

    def __init__(self, base: int = 0, base_term: int = 0, entries: Sequence[Entry] = ()) -> None:
        """`entries` come from a recovered log: they are durable."""
        self.base = base
        self.base_term = base_term
        self.last = base
        self._dropped: list[list[Entry]] = []
        """Blocks that nobody reads any more, until `free` has freed them."""
        self._begin(base + 1)
        self._append(entries)
        self.written = self.last
        """Highest index handed out to be written."""
        self.durable = self.last
        self.pending: deque[tuple[int, int]] = deque()
        """Batches in flight: (serial, last index it makes durable), both ascending."""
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
        """All of them, in a new list."""
        return self.slice(self.base + 1, self.last)

    def term_at(self, index: int) -> int | None:
        """None where the log does not reach: dropped, or not there yet."""
        if index == self.base:
            return self.base_term
        return self.get(index).term if self.base < index <= self.last else None

    def get(self, index: int) -> Entry:
        assert self.base < index <= self.last, (self, index)
        return self._blocks[(index >> BLOCK_BITS) - self._first_block][index & _POSITION]

    def slice(self, low: int, high: int) -> list[Entry]:
        """Entries low .. high, both included; none if high < low."""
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
        """Entries from `low` on that pack into `bytes_max`; at least one."""
        assert self.base < low <= self.last, (self, low)
        found: list[Entry] = []
        size, at, start = 0, (low >> BLOCK_BITS) - self._first_block, low & _POSITION
        for block in islice(self._blocks, at, None):
            for end in range(start, len(block)):
                size += HEADER_SIZE + len(block[end].data)
                if size > bytes_max and (found or end > start):
                    found += block[start:end]
                    return found
            found += block[start:] if start else block
            start = 0
        return found

    def add(self, term: int, origin: int, kind: int, data: bytes) -> Entry:
        """Append one new entry; the hot path of a leader."""
        index = self.last + 1
        entry = Entry(index, term, origin, kind, data)
        if not index & _POSITION:
            self._blocks.append([])
        self._blocks[-1].append(entry)
        self.last = index
        return entry

    def extend(self, entries: Sequence[Entry]) -> None:
        """Append what another node's log holds next."""
        assert entries[0].index == self.last + 1, (self, entries[0])
        assert entries[0].term >= self.last_term, (self, entries[0])
        self._append(entries)
        assert entries[-1].index == self.last, (self, entries[-1])

    def _begin(self, index: int) -> None:
        """No entries, and the next one has this index."""
        position = index & _POSITION
        self._blocks: list[list[Entry]] = [[_ABSENT] * position] if position else []
        """Each but the last is full; an index has the same position in any block. The last one is full before the next is there."""
        self._first_block = index >> BLOCK_BITS
        """The number of the first block: its indexes, less their position, shifted by BLOCK_BITS."""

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
        """Drop everything above `index`; gives what was dropped."""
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
        """The sync of a batch in flight no longer makes anything durable above `index`: other entries will stand there."""
        self.pending = deque((serial, min(last, index)) for serial, last in self.pending)

    def unwritten(self) -> list[Entry]:
        """What no batch holds yet."""
        return self.slice(self.written + 1, self.last)

    def mark_written(self, serial: int) -> None:
        """The batch `serial` holds everything up to the last entry."""
        if self.last > self.written:
            self.written = self.last
            self.pending.append((serial, self.last))

    def synced(self, serial: int) -> bool:
        """All batches up to `serial` are durable. Whether more of the log became durable by it."""
        pending, before = self.pending, self.durable
        while pending and pending[0][0] <= serial:
            # A batch below the base: a snapshot overtook it.
            self.durable = max(self.durable, min(pending.popleft()[1], self.last))
        return self.durable > before

    def compact(self, index: int) -> None:
        """Drop everything up to `index`; `free` gives its memory back."""
        assert self.base <= index <= self.durable, (self, index)
        term = self.term_at(index)
        assert term is not None, (self, index)
        first = (index + 1) >> BLOCK_BITS
        count = first - self._first_block
        self._dropped += self._blocks[:count]
        del self._blocks[:count]
        if position := (index + 1) & _POSITION:
            # The dropped entries of the first block may hold a megabyte each.
            self._dropped.append(self._blocks[0][:position])
            self._blocks[0][:position] = [_ABSENT] * position
        self._first_block = first
        self.base, self.base_term = index, term

    def free(self) -> None:
        """Give back the memory of one block of dropped entries, if there is one."""
        if self._dropped:
            self._dropped.pop()

    def reset(self, index: int, term: int) -> None:
        """Start anew after a snapshot that is durable here."""
        self._dropped += self._blocks
        self._begin(index + 1)
        self.base, self.base_term = index, term
        self.last = self.written = self.durable = index
        self.pending.clear()

    def keep_from(self, index: int, entries_max: int, bytes_max: int) -> int:
        """The lowest index that may be dropped if, up to `index`, a margin of entries and bytes is kept: whichever is less."""
        low = max(self.base, index - entries_max)
        size = 0
        for at in range(index, low, -1):
            size += HEADER_SIZE + len(self.get(at).data)
            if size > bytes_max:
                return at
        return low

    def first_of_term(self, index: int) -> int:
        """The first index here whose term is that of `index`. Terms never fall, so halving finds it."""
        term = self.term_at(index)
        assert term is not None, (self, index)
        return self.first + bisect_left(range(self.first, self.last + 1), term, key=lambda at: self.get(at).term)

    def last_at_most(self, term: int, index: int) -> int:
        """The last index here whose (term, index) is at most that; the base if all are above."""
        return self.base + bisect_right(range(self.first, self.last + 1), (term, index), key=lambda at: (self.get(at).term, at))

    def last_of_term(self, term: int, at_most: int) -> int | None:
        """The last index up to `at_most` whose term is `term`; None if there is none."""
        end = max(self.base, min(at_most, self.last))
        found = self.base + bisect_right(range(self.first, end + 1), term, key=lambda at: self.get(at).term)
        if found > self.base and self.get(found).term == term:
            return found
        return self.base if found == self.base and self.base_term == term and at_most >= self.base else None
