"""The write-ahead log, which is a sequence of batches. Each batch is one disk write, and is durable before the next batch is written.

A batch consists of a header (marker, length, sequence number, seed, CRC) and a body. The seed is the CRC of the previous batch, so the
batches form a chain. The CRC is initialized with a random salt that is unique to the log. The salt prevents stray bytes, or batches of
another log, from being accepted as a batch.

Recovery sees either all of a batch or none of it, however many records were merged into the batch. Only the last batch can be torn, because
batch n+1 is not written until batch n is durable.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from quorate.cluster.storage.files import Buffer
from quorate.cluster.storage.segments import HEADER_BYTES, SegmentHeader, Segments

MARKER: Final = b"QBAT"
# The batch header without its CRC: marker, body length, sequence number and CRC of the previous batch. The CRC covers these fields and the
# body.
HEAD: Final = Struct("<4sIQI")
BATCH_HEADER: Final = Struct("<4sIQII")
# Checksums are computed in slices of this size, because zlib releases the GIL for inputs above 5 KiB. Reacquiring the GIL can cost the log
# thread milliseconds.
CHECKSUM_SLICE: Final = 5000
# A buffer above this size is not sliced. Its checksum takes so long that other threads should get the GIL in the meantime.
CHECKSUM_LOCKED_MAX: Final = 64 << 10
ALIGNMENT: Final = 8
# A batch's length field has 32 bits, and no batch should ever come close to that limit.
BATCH_BYTES_MAX: Final = 1 << 30


class LogPosition(NamedTuple):
    """The end of a log, given as the sequence number and checksum of the last batch, and the location of the next batch."""

    salt: int
    segment: int
    offset: int
    sequence: int
    checksum: int


def batch_checksum(head: bytes, body: Buffer, salt: int) -> int:
    """Returns the CRC of one batch. `head` is the batch header without its CRC, packed with `HEAD`."""
    return crc32(body, crc32(head, salt & 0xFFFFFFFF))


def aligned(offset: int) -> int:
    return (offset + ALIGNMENT - 1) & -ALIGNMENT


class Wal:
    """Appends batches to the log. An instance must be used by only one thread at a time, and must not be used again after it has raised
    `OSError`.
    """

    def __init__(self, segments: Segments, position: LogPosition) -> None:
        self._segments = segments
        self._file = segments.open(position.segment)
        self._file_size = self._file.size()
        self._salt = position.salt
        self._offset = position.offset
        self.segment = position.segment
        self.sequence = position.sequence
        self.checksum = position.checksum

    @property
    def position(self) -> LogPosition:
        return LogPosition(self._salt, self.segment, self._offset, self.sequence, self.checksum)

    @property
    def is_half_full(self) -> bool:
        """True if the current segment is more than half full, which means that the next segment should be prepared."""
        return self._offset * 2 > self._file_size

    @property
    def path(self) -> str:
        return self._file.path

    def append(self, pieces: list[Buffer], size: int) -> None:
        """Writes one batch of `size` bytes, and makes it durable before returning. Starts a new segment first if the batch does not fit."""
        assert 0 < size <= BATCH_BYTES_MAX, size
        if self._offset + BATCH_HEADER.size + size > self._file_size:
            self.roll(BATCH_HEADER.size + size)
        head = HEAD.pack(MARKER, size, self.sequence + 1, self.checksum)
        checksum = _checksum(pieces, crc32(head, self._salt & 0xFFFFFFFF))
        header = BATCH_HEADER.pack(MARKER, size, self.sequence + 1, self.checksum, checksum)
        self._file.write_synced((header, *pieces), self._offset)
        self._offset = aligned(self._offset + BATCH_HEADER.size + size)
        self.sequence += 1
        self.checksum = checksum

    def close(self) -> None:
        self._file.close()

    def roll(self, needed: int) -> None:
        """Switches to the next segment. Everything in the current segment is already durable."""
        header = SegmentHeader(self._salt, self.segment + 1, self.sequence + 1, self.checksum)
        file = self._segments.activate(header, needed)
        self._file.close()
        self._file, self._file_size = file, file.size()
        self._offset = HEADER_BYTES
        self.segment += 1


def _checksum(pieces: Sequence[Buffer], checksum: int) -> int:
    for piece in pieces:
        size = len(piece)
        if size <= CHECKSUM_SLICE or size > CHECKSUM_LOCKED_MAX:
            checksum = crc32(piece, checksum)
        else:
            view = memoryview(piece)
            for start in range(0, size, CHECKSUM_SLICE):
                checksum = crc32(view[start : start + CHECKSUM_SLICE], checksum)
    return checksum
