"""Encodes log records, and replays a group's records to rebuild its persistent state.

A record is one group's part of a batch. It consists of a header, the group's name, a snapshot reference (`mark`), the voting state
(`promise`), and the entries as the engine encoded them. The snapshot reference identifies the snapshot after which the group's log starts.
The voting state is specific to the engine, for example Raft's term and vote. A control record belongs to no group, and identifies the
oldest segment that is still needed.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from operator import lt
from struct import Struct, error
from typing import Final

from quorate.cluster.wire.codec import decode, unpack_value
from quorate.protocols.core import Entry, Recovered, Snapshot
from quorate.protocols.shared.log import unpack

# The record header: total length, flags, name length, reserved, serial number, truncation index, first index, last index, length of the
# snapshot reference, and length of the voting state.
HEADER: Final = Struct("<IBBHQQQQII")
HAS_MARK, HAS_TRUNCATE, HAS_PROMISE, HAS_ENTRIES, IS_CONTROL = 1, 2, 4, 8, 16
NAME_BYTES_MAX: Final = 255


@dataclass(slots=True)
class Record:
    """One group's part of one batch, as read from the log."""

    group: str
    mark: bytes | None
    truncate: int | None
    promise: bytes | None
    first: int
    last: int
    entries: bytes
    oldest: int | None = None
    """In a control record, the number of the oldest segment that is still needed. Earlier segments might already have been deleted."""


def pack_head(
    name: bytes, serial: int, mark: bytes | None, truncate: int | None, promise: bytes | None, first: int, last: int, size: int
) -> bytes:
    """Encodes a record without its entries, which the caller appends unchanged. `size` is the length of the encoded entries in bytes."""
    flags = 0
    mark_size = promise_size = 0
    if mark is not None:
        flags, mark_size = HAS_MARK, len(mark)
    if truncate is not None:
        flags |= HAS_TRUNCATE
    if promise is not None:
        flags, promise_size = flags | HAS_PROMISE, len(promise)
    if size:
        flags |= HAS_ENTRIES
    length = HEADER.size + len(name) + mark_size + promise_size + size
    head = HEADER.pack(length, flags, len(name), 0, serial, truncate or 0, first, last, mark_size, promise_size) + name
    if mark is None and promise is None:
        return head
    return b"".join((head, mark or b"", promise or b""))


def pack_control(oldest: int) -> bytes:
    return HEADER.pack(HEADER.size, IS_CONTROL, 0, 0, oldest, 0, 0, 0, 0, 0)


def read_records(body: memoryview) -> Iterator[Record]:
    """Yields the records of one batch.

    Raises `ValueError` if the record lengths are inconsistent. The batch checksum normally detects such corruption first.
    """
    position, end = 0, len(body)
    while position < end:
        try:
            length, flags, name_size, _, serial, truncate, first, last, mark_size, promise_size = HEADER.unpack_from(body, position)
        except error:
            raise ValueError(f"the record header at byte {position} is truncated; the batch has only {end} bytes") from None
        if position + length > end or HEADER.size + name_size + mark_size + promise_size > length:
            raise ValueError(f"the record at byte {position} extends beyond the end of its batch, which has {end} bytes")
        name_end = position + HEADER.size + name_size
        mark_end = name_end + mark_size
        promise_end = mark_end + promise_size
        yield Record(
            group=bytes(body[position + HEADER.size : name_end]).decode(),
            mark=bytes(body[name_end:mark_end]) if flags & HAS_MARK else None,
            truncate=truncate if flags & HAS_TRUNCATE else None,
            promise=bytes(body[mark_end:promise_end]) if flags & HAS_PROMISE else None,
            first=first,
            last=last,
            entries=bytes(body[promise_end : position + length]),
            oldest=serial if flags & IS_CONTROL else None,
        )
        position += length


@dataclass(slots=True)
class Run:
    """The encoded entries of one record. The `last` field is the index of the last entry that is still valid."""

    first: int
    last: int
    blob: bytes


class Fold:
    """Rebuilds one group's persistent state from its records, which must be added oldest first.

    Decoding is deferred until all records have been added, so that entries that are no longer valid can be skipped. A snapshot reference
    with index 0 (`core.NOTHING`) cancels the previous snapshot reference.
    """

    def __init__(self) -> None:
        self.mark: bytes | None = None
        self.promise: bytes | None = None
        self._mark_index = 0
        self._runs: list[Run] = []

    def add(self, record: Record) -> None:
        if record.mark is not None:
            self.mark = record.mark
            self._mark_index = unpack_value(Snapshot, record.mark).index
            self._runs = [run for run in self._runs if run.last > self._mark_index]
        if record.truncate is not None:
            self.clip(record.truncate)
        if record.promise is not None:
            self.promise = record.promise
        if record.entries and record.last > self._mark_index:
            self._runs.append(Run(record.first, record.last, record.entries))

    def entries(self) -> list[Entry]:
        """Returns the entries in index order. A later entry replaces an earlier one with the same index."""
        entries: list[Entry] = []
        for run in self._runs:
            part = unpack(run.blob)
            if run.first <= self._mark_index or part[-1].index != run.last:
                part = [entry for entry in part if self._mark_index < entry.index <= run.last]
            entries += part
        indexes = [entry.index for entry in entries]
        if all(map(lt, indexes, indexes[1:])):
            return entries  # Most engines write entries in order.
        by_index = {entry.index: entry for entry in entries}
        return [by_index[index] for index in sorted(by_index)]

    def recovered(self) -> Recovered:
        return Recovered(
            promise=None if self.promise is None else decode(self.promise),
            snapshot=None if self._mark_index == 0 or self.mark is None else unpack_value(Snapshot, self.mark),
            entries=self.entries(),
        )

    def clip(self, index: int) -> None:
        """Drops all entries above `index`."""
        self._runs = [run for run in self._runs if run.first <= index]
        for run in self._runs:
            run.last = min(run.last, index)
