"""The files of the write-ahead log: numbered segments of a fixed size, and spare files that become future segments.

A segment is either filled with zeros in advance or recycled from an old segment. This halves the cost of a sync, because the file system
does not have to journal the allocation of new disk blocks.

A segment gets its final file name only after its header is durable, so every segment file has a header. Old batches in a recycled file have
lower sequence numbers than the one in the new header, so they are never mistaken for new batches.
"""

import os
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from quorate.cluster.storage.errors import DamagedLog, NewerFormat
from quorate.cluster.storage.files import File, Files, make_directory

MAGIC = b"QUORWAL\n"
FORMAT = 1
SEGMENT_BYTES = 64 << 20
# The first segment of a new log is small, so that a new node does not have to write 64 MiB of zeros before it can start.
FIRST_SEGMENT_BYTES = 4 << 20
# The smallest useful segment size, which fits the header and one or two batches.
SEGMENT_BYTES_MIN = 4096
# Zeros are written and synced in slices of this size, so that a log batch never waits for more than one slice.
ZERO_BYTES = 1 << 20
# The maximum number of spare files: one for the next segment, and one that has just been recycled. Any further files are deleted.
SPARES_MAX = 2

# The segment header: magic bytes, format version, size, salt, segment number, first sequence number and checksum of the previous batch.
# A CRC of these fields follows.
HEADER = Struct("<8sIIQQQI")
CHECKSUM = Struct("<I")
HEADER_BYTES = 64

PREFIX, SPARE_PREFIX, SUFFIX = "segment-", "spare-", ".wal"
# The prefix of a segment that is created on demand and has not been renamed yet. Such a file is deleted after a crash.
NEXT_PREFIX = "next-"


class SegmentHeader(NamedTuple):
    """The header of a segment.

    `salt` is a random value that identifies the log. `first` is the sequence number of the segment's first batch, and `seed` is the
    checksum of the preceding batch. `size` is the size of the file when it was created, or 0 if an earlier release created it.
    """

    salt: int
    number: int
    first: int
    seed: int
    size: int = 0

    def encode(self) -> bytes:
        head = HEADER.pack(MAGIC, FORMAT, min(self.size, 0xFFFFFFFF), self.salt, self.number, self.first, self.seed)
        return (head + CHECKSUM.pack(crc32(head))).ljust(HEADER_BYTES, b"\0")

    @staticmethod
    def decode(data: bytes, path: str) -> SegmentHeader:
        if len(data) < HEADER_BYTES:
            raise DamagedLog(path, 0, f"the file has only {len(data)} bytes, which is too short for a segment header")
        magic, version, size, salt, number, first, seed = HEADER.unpack_from(data)
        if magic != MAGIC or CHECKSUM.unpack_from(data, HEADER.size)[0] != crc32(data[: HEADER.size]):
            raise DamagedLog(path, 0, "the segment header is corrupt")
        if version > FORMAT:
            raise NewerFormat(path, version, FORMAT)
        return SegmentHeader(salt, number, first, seed, size)


class Segments:
    """The directory that contains the log's segments and spare files.

    `prepare` and `recycle` are called from a single background thread. All other methods are called from the log thread.
    """

    def __init__(self, files: Files, directory: str, segment_bytes: int = SEGMENT_BYTES) -> None:
        assert segment_bytes >= SEGMENT_BYTES_MIN, segment_bytes
        self.files = files
        self.directory = directory
        self.segment_bytes = segment_bytes
        self._spares: list[str] = []
        self._spare_count = 0

    def path(self, number: int) -> str:
        return os.path.join(self.directory, f"{PREFIX}{number:010d}{SUFFIX}")

    def numbers(self) -> list[int]:
        """Returns the numbers of the existing segments in ascending order. As a side effect, existing spare files are
        registered for reuse.
        """
        make_directory(self.files, self.directory)
        self._spares.clear()
        for name in self.files.list(self.directory):
            if not name.endswith(SUFFIX):
                continue
            if name.startswith(SPARE_PREFIX):
                self._adopt(os.path.join(self.directory, name))
            elif name.startswith(NEXT_PREFIX):
                self.files.remove(os.path.join(self.directory, name))
        return self._named()

    @property
    def spare_count(self) -> int:
        return len(self._spares)

    def open(self, number: int) -> File:
        return self.files.open(self.path(number))

    def activate(self, header: SegmentHeader, needed: int) -> File:
        """Durably creates a segment file with the given header. The `needed` argument is the minimum number of bytes to allocate after the
        header.
        """
        size = max(self.segment_bytes if header.number > 1 else min(FIRST_SEGMENT_BYTES, self.segment_bytes), needed + HEADER_BYTES)
        if self._spares and size <= self.segment_bytes and header.number > 1:
            path = self._spares.pop(0)
        else:
            # Writing tens of megabytes of zeros would block the log. A segment created on demand is therefore allocated but not
            # zero-filled, which makes its syncs slower.
            path = self._make(f"{NEXT_PREFIX}{header.number:010d}{SUFFIX}", size, zeros=header.number == 1)
        file = self.files.open(path)
        file.write_synced((header._replace(size=size).encode(),), 0)
        file.path = self.path(header.number)
        self.files.rename(path, file.path)
        self.files.sync_directory(self.directory)
        return file

    def prepare(self) -> None:
        """Creates a spare segment unless one exists. This is slow, and must not run on the log thread."""
        if not self._spares:
            self._spares.append(self._make(self._spare_name(), self.segment_bytes, zeros=True))

    def recycle(self, below: int) -> None:
        """Recycles or removes all segments whose numbers are less than the given limit (`below`).

        Recovery would treat a gap between segments as damage. Segments are therefore freed durably and in ascending order, starting with
        any segments that an earlier call failed to free.
        """
        for number in self._named():
            if number < below:
                self._free(number)

    def _free(self, number: int) -> None:
        path = self.path(number)
        if len(self._spares) < SPARES_MAX and self._fits(path):
            spare = os.path.join(self.directory, self._spare_name())
            self.files.rename(path, spare)
            self.files.sync_directory(self.directory)
            self._spares.append(spare)
        else:
            self.files.remove(path)
            self.files.sync_directory(self.directory)

    def _named(self) -> list[int]:
        stems = [name[len(PREFIX) : -len(SUFFIX)] for name in self.files.list(self.directory) if name.startswith(PREFIX)]
        return sorted(int(stem) for stem in stems if stem.isdecimal())

    def _make(self, name: str, size: int, *, zeros: bool) -> str:
        path = os.path.join(self.directory, name)
        file = self.files.create(path)
        try:
            self.files.sync_directory(self.directory)
            file.allocate(size)  # This detects a full disk before any write to this segment is acknowledged.
            for offset in range(0, size if zeros else 0, ZERO_BYTES):
                file.write_synced((bytes(min(ZERO_BYTES, size - offset)),), offset)
            file.sync()
        except OSError:
            self._discard(path)
            raise
        finally:
            file.close()
        return path

    def _discard(self, path: str) -> None:
        """Removes an unfinished spare file. Errors are ignored, because the caller raises the original error."""
        try:
            self.files.remove(path)
        except OSError:
            return

    def _spare_name(self) -> str:
        """Returns an unused name for a spare file.

        The log thread must not call this method, because the log thread and the background thread could then pick the same name.
        """
        while True:
            self._spare_count += 1
            name = f"{SPARE_PREFIX}{self._spare_count:04d}{SUFFIX}"
            if not self.files.exists(os.path.join(self.directory, name)):
                return name

    def _adopt(self, path: str) -> None:
        """Reuses a spare file from the previous run, or removes the file if it is incomplete."""
        if len(self._spares) < SPARES_MAX and self._fits(path):
            self._spares.append(path)
        else:
            self.files.remove(path)

    def _fits(self, path: str) -> bool:
        file = self.files.open(path)
        try:
            return file.size() == self.segment_bytes
        finally:
            file.close()
