"""An acceptor's votes by slot, and their durability.

This module maintains the following invariants:

- Votes arrive in any order and may leave gaps. A later vote in a slot replaces the earlier one, both in memory and on disk, and truncates
  nothing.
- A vote is durable only once the batch that wrote *that* vote has been synced. Each in-flight batch records its votes with their ballots,
  so the late sync of a replaced vote does not make its replacement durable.
- A chosen value is never written again. It is removed only when a snapshot covers it.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain

from quorate.protocols.core import FAST, PROPOSED_AGAIN, Entry, Kind, first_term
from quorate.protocols.shared.log import packed_size


def proposed_in(entry: Entry | None, ballot: int) -> bool:
    """Returns True if the entry is a vote for a value that was proposed by the leader of the given ballot."""
    return entry is not None and entry.term == ballot and not entry.kind & FAST


BLOCK_BITS = 10
"""The base-2 logarithm of the block size. A block has 1,024 slots, and freeing one block takes about 0.1 ms."""


class Votes:
    """Entries by slot, with one dictionary per block of slots.

    A single dictionary would be copied whenever it grows and would be freed all at once. For a million entries, that takes 0.1 s or more
    and delays every request.
    """

    __slots__ = ("_blocks", "_dropped")

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._blocks: dict[int, dict[int, Entry]] = {}
        self._dropped: list[dict[int, Entry]] = []
        """The dropped blocks whose memory `free` has not released yet."""
        for entry in entries:
            self.put(entry)

    def __iter__(self) -> Iterator[Entry]:
        """Iterates over the entries in no particular order."""
        return chain.from_iterable(block.values() for block in self._blocks.values())

    def get(self, slot: int) -> Entry | None:
        block = self._blocks.get(slot >> BLOCK_BITS)
        return None if block is None else block.get(slot)

    def put(self, entry: Entry) -> None:
        slot = entry.index
        block = self._blocks.get(slot >> BLOCK_BITS)
        if block is None:
            block = self._blocks[slot >> BLOCK_BITS] = {}
        block[slot] = entry

    def slice(self, low: int, high: int) -> list[Entry]:
        """Returns the entries from slot `low` to slot `high` inclusive. Every slot in that range must have an entry."""
        found: list[Entry] = []
        while low <= high:
            block, end = self._blocks[low >> BLOCK_BITS], min(high, low | ((1 << BLOCK_BITS) - 1)) + 1
            found += [block[slot] for slot in range(low, end)]
            low = end
        return found

    def drop(self, index: int) -> None:
        """Drops all slots up to `index`. Their memory is released later by `free`."""
        first = (index + 1) >> BLOCK_BITS
        self._dropped += [self._blocks.pop(number) for number in list(self._blocks) if number < first]
        block = self._blocks.get(first)
        if block is not None:
            for slot in [slot for slot in block if slot <= index]:
                del block[slot]

    @property
    def is_freeing(self) -> bool:
        return bool(self._dropped)

    def free(self) -> None:
        """Releases the memory of one dropped block, if there is one."""
        if self._dropped:
            self._dropped.pop()


class Slots:
    """An acceptor's votes in the slots above `base`. A snapshot covers all slots up to `base`."""

    __slots__ = ("base", "base_term", "changes", "entries", "filled", "fresh", "last", "pending")

    def __init__(self, base: int = 0, base_term: int = 0, entries: Sequence[Entry] = ()) -> None:
        """Creates the slots from recovered `entries`, which count as durable."""
        self.base = base
        self.base_term = base_term
        self.entries = Votes(entries)
        self.last = max((entry.index for entry in entries), default=base)
        """The highest slot with a vote."""
        self.filled = base
        """The last slot before the first gap."""
        self.changes = {entry.index for entry in entries if entry.kind & ~PROPOSED_AGAIN == Kind.CONFIGURATION}
        """The slots whose current value is a configuration."""
        self.fresh: dict[int, Entry] = {}
        """The votes that have not been added to a write batch yet."""
        self.pending: deque[tuple[int, int, list[Entry]]] = deque()
        """The write batches that have not been synced yet, as (serial number, lowest slot, votes)."""
        self._fill()

    def __repr__(self) -> str:
        return f"<Slots {self.base + 1}..{self.filled}..{self.last} durable={self.durable}>"

    @property
    def first(self) -> int:
        """The lowest slot that can still be read."""
        return self.base + 1

    @property
    def durable(self) -> int:
        """The slot up to which every current vote is on disk."""
        waiting = [self.filled + 1, *(lowest for _, lowest, _ in self.pending)]
        if self.fresh:
            waiting.append(min(self.fresh))
        return max(self.base, min(waiting) - 1)

    def get(self, slot: int) -> Entry | None:
        return self.entries.get(slot)

    def term_at(self, slot: int) -> int | None:
        """Returns the ballot in which the slot's value was first proposed, or None if the slot is empty or has been compacted."""
        if slot == self.base:
            return self.base_term
        entry = self.entries.get(slot)
        return None if entry is None else first_term(entry)

    def slice(self, low: int, high: int) -> list[Entry]:
        """Returns the entries from slot `low` to slot `high` inclusive. Every slot in that range must have an entry."""
        assert self.base < low and high <= self.filled, (self, low, high)
        return self.entries.slice(low, high)

    def vote(self, entry: Entry) -> None:
        """Records a vote for the entry in its slot and ballot, replacing any earlier vote in that slot."""
        slot = entry.index
        assert slot > self.base, (self, entry)
        self.entries.put(entry)
        self.fresh[slot] = entry
        if slot > self.last:
            self.last = slot
        if slot == self.filled + 1:
            self._fill()
        if entry.kind & ~PROPOSED_AGAIN == Kind.CONFIGURATION:
            self.changes.add(slot)
        elif self.changes:
            self.changes.discard(slot)

    def vote_all(self, run: list[Entry]) -> None:
        """Records votes for commands in consecutive slots."""
        voted = {entry.index: entry for entry in run}
        assert run and run[0].index > self.base, (self, run)
        for entry in run:
            self.entries.put(entry)
        self.fresh.update(voted)
        self.changes.difference_update(voted)
        self.last = max(self.last, run[-1].index)
        self._fill()

    def _fill(self) -> None:
        while self.entries.get(self.filled + 1) is not None:
            self.filled += 1

    def unwritten(self) -> list[Entry]:
        """Returns the votes that have not been added to a write batch yet, in slot order."""
        fresh = self.fresh
        return [fresh[slot] for slot in sorted(fresh)]

    def mark_written(self, serial: int, entries: list[Entry]) -> None:
        """Records that all unwritten votes have been added to the write batch with the given serial number."""
        if entries:
            self.pending.append((serial, entries[0].index, entries))
            self.fresh.clear()

    def synced(self, serial: int) -> list[Entry]:
        """Records that all write batches up to the given serial number are durable, and returns the votes that have become durable."""
        pending = self.pending
        durable: list[Entry] = []
        while pending and pending[0][0] <= serial:
            durable += pending.popleft()[2]
        return durable

    def compact(self, index: int) -> None:
        """Drops all slots up to `index` from memory."""
        term = self.term_at(index)
        assert term is not None and index <= self.durable, (self, index)
        self._drop(index, term)

    def reset(self, index: int, term: int) -> None:
        """Replaces the slots up to `index` with a durable snapshot. Later votes are kept, because phase 1 must still report them."""
        self._drop(index, term)
        self.fresh = {slot: entry for slot, entry in self.fresh.items() if slot > index}
        self.last = max(self.last, index)
        self.filled = max(self.filled, index)
        self._fill()

    def _drop(self, index: int, term: int) -> None:
        self.entries.drop(index)
        self.changes = {slot for slot in self.changes if slot > index}
        self.base, self.base_term = index, term

    @property
    def is_freeing(self) -> bool:
        return self.entries.is_freeing

    def keep_from(self, index: int, entries_max: int, bytes_max: int) -> int:
        """Returns the slot up to which the log may be compacted while keeping a margin of entries below `index`.

        The margin is at most `entries_max` entries and at most `bytes_max` bytes.
        """
        low = max(self.base, index - entries_max)
        size = 0
        for entry in reversed(self.slice(low + 1, index)):
            size += packed_size(entry)
            if size > bytes_max:
                return entry.index
        return low
