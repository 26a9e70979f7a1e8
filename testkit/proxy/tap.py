"""Records the delivery of each frame in a ring buffer, on request. The records are used for message sequence diagrams.

Recording neither changes nor delays frames. All memory is allocated up front, so the proxy does not grow while it records. When the buffer
is full, the oldest records are dropped and counted.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator
from typing import Literal, NamedTuple

from quorate.clock import PreciseTiming

KEEP_MAX = 1_000_000
"""The maximum number of records. Each record takes 36 bytes, so the buffer takes at most 36 MB."""
KINDS_MAX = 255
"""The maximum number of distinct frame types. The limit exists because a record stores its type in one byte. Clients can send arbitrary
method names, so they can reach this limit.
"""
OTHER = "other"
HELD, CORRUPTED = 1, 2
UNSIGNED = (1 << 64) - 1
"""A mask that limits a term to 64 bits, because the term in a corrupted message can be any number."""

Fate = Literal["delivered", "dropped", "duplicated", "held", "corrupted", "under way"]


class FrameRecord(NamedTuple):
    """The record of one copy of a frame. If several copies arrive, every copy after the first has its `fate` field set to "duplicated"."""

    link: str
    type: str
    term: int
    number: int
    """The frame's sequence number on its link, counted from the start of the recording."""
    sent_ns: int
    """The time at which the proxy read the frame."""
    arrived_ns: int | None
    """The time at which the frame was written to the destination, or None if it has not been written."""
    fate: Fate


class TappedFrame:
    """A handle with which a `Pipe` updates the record of an in-flight frame. Updates are ignored once the record has been overwritten."""

    __slots__ = ("_position", "_tap")

    def __init__(self, tap: Tap, position: int) -> None:
        self._tap = tap
        self._position = position

    def decided(self, copies: int, *, corrupted: bool = False) -> None:
        """Records how many copies of the frame are expected to arrive."""
        tap = self._tap
        if (slot := tap.slot(self._position)) is not None:
            tap.copies[slot] = copies
            tap.marks[slot] |= CORRUPTED * corrupted

    def held(self) -> None:
        """Records that the frame is held back because the link is cut."""
        if (slot := self._tap.slot(self._position)) is not None:
            self._tap.marks[slot] |= HELD

    def lost(self) -> None:
        """Records that one copy of the frame will not arrive."""
        if (slot := self._tap.slot(self._position)) is not None:
            self._tap.copies[slot] -= 1

    def arrived(self, now_ns: int) -> None:
        tap = self._tap
        if (slot := tap.slot(self._position)) is None:
            return
        if tap.arrived_ns[slot]:
            tap.later_ns.setdefault(self._position, []).append(now_ns)
        else:
            tap.arrived_ns[slot] = now_ns


class Tap:
    """Records the frames on a set of links."""

    def __init__(self, timing: PreciseTiming, keep: int) -> None:
        self._timing = timing
        self._keep = keep
        self._counts: Counter[str] = Counter()
        self._links: dict[str, int] = {}
        self._kinds: dict[str, int] = {OTHER: 0}
        words = bytes(8 * keep)
        self._sent_ns, self.arrived_ns = array("q", words), array("q", words)
        self._terms, self._numbers = array("Q", words), array("Q", words)
        self._link_of, self._kind_of = array("H", bytes(2 * keep)), bytearray(keep)
        self.copies, self.marks = array("b", bytes(keep)), bytearray(keep)
        self.later_ns: dict[int, list[int]] = {}
        """The arrival times of duplicates, by frame position. A dictionary is enough because duplicates are rare."""
        self.count = 0
        """The total number of frames so far, which is also the position of the next frame."""

    def slot(self, position: int) -> int | None:
        """Returns the index in the ring buffer of the frame at the given position, or None if the frame's record has been overwritten."""
        return position % self._keep if position >= self.count - self._keep else None

    def see(self, link: str, kind: str, term: int) -> TappedFrame:
        """Records a frame that has just been read, and returns a handle for updating the record."""
        position, kinds = self.count, self._kinds
        slot = position % self._keep
        self.count += 1
        self._counts[link] += 1
        kind = kind if kind in kinds or len(kinds) < KINDS_MAX else OTHER
        self._link_of[slot] = self._links.setdefault(link, len(self._links))
        self._kind_of[slot] = kinds.setdefault(kind, len(kinds))
        self._terms[slot] = term & UNSIGNED
        self._numbers[slot] = self._counts[link]
        self._sent_ns[slot], self.arrived_ns[slot] = self._timing.now_ns(), 0
        self.copies[slot], self.marks[slot] = 1, 0
        if self.later_ns:
            self.later_ns.pop(position - self._keep, None)
        return TappedFrame(self, position)

    @property
    def missed(self) -> int:
        """The number of frames whose records have been overwritten."""
        return max(0, self.count - self._keep)

    def records(self, from_ns: int, until_ns: int) -> list[FrameRecord]:
        """Returns the records of the frames that were sent in the given interval, in order."""
        kept = range(self.missed, self.count)

        def sent_ns(position: int) -> int:
            return self._sent_ns[position % self._keep]

        first, end = bisect_left(kept, from_ns, key=sent_ns), bisect_right(kept, until_ns, key=sent_ns)
        links, kinds = list(self._links), list(self._kinds)
        return [record for position in kept[first:end] for record in self._records(position, links, kinds)]

    def _records(self, position: int, links: list[str], kinds: list[str]) -> Iterator[FrameRecord]:
        slot = position % self._keep
        link, kind = links[self._link_of[slot]], kinds[self._kind_of[slot]]
        arrivals_ns = [ns for ns in (self.arrived_ns[slot], *self.later_ns.get(position, ())) if ns]
        for copy in range(max(self.copies[slot], 1)):
            arrived_ns = arrivals_ns[copy] if copy < len(arrivals_ns) else None
            fate = self._fate(slot, copy, arrived_ns)
            yield FrameRecord(link, kind, self._terms[slot], self._numbers[slot], self._sent_ns[slot], arrived_ns, fate)

    def _fate(self, slot: int, copy: int, arrived_ns: int | None) -> Fate:
        if not self.copies[slot]:
            return "dropped"
        if copy:
            return "duplicated"
        if self.marks[slot] & HELD:
            return "held"
        if self.marks[slot] & CORRUPTED:
            return "corrupted"
        return "under way" if arrived_ns is None else "delivered"
