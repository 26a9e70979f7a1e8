"""Checks that the log of a running node is still the log that its next start would read.

Writes to an open file keep succeeding after the file has been deleted, renamed, replaced or hidden by a mount, so `TailGuard` looks the
newest segment up by its path. `verify_segment` reads a whole segment back.
"""

from collections.abc import Generator
from contextlib import closing
from errno import EMFILE, ENFILE, ENOMEM
from threading import RLock
from zlib import crc32

from quorate.clock import perf_counter_ns
from quorate.cluster.storage.errors import DamagedLog
from quorate.cluster.storage.files import File
from quorate.cluster.storage.segments import HEADER_BYTES, SegmentHeader, Segments
from quorate.cluster.storage.wal import BATCH_HEADER, HEAD, MARKER, LogPosition, aligned, batch_checksum

Steps = Generator[int]
"""A verification that yields the cost of each step in bytes, and raises `StorageError` or `OSError` if the file is damaged."""

STEP_BYTES = 512 << 10
BATCH_COST_BYTES = 1 << 10
"""The cost of a batch in addition to its size. It limits how long a step with many small batches holds the GIL."""
CHECK_PAUSE_FACTOR = 500
"""After a check, the log thread skips the checks for this many times as long as the check took, so they use at most 0.2 % of its time."""
SHORTAGES = (EMFILE, ENFILE, ENOMEM)
"""The errors that say nothing about the state of a file."""


class LogReplaced(OSError):
    """The path of the newest segment no longer leads to the data that this process wrote."""


class TailGuard:
    """Watches the segment that is being written. If `is_paced` is False, every write is checked, which keeps simulations deterministic."""

    def __init__(self, segments: Segments, end: LogPosition, *, is_paced: bool) -> None:
        self._segments = segments
        self._pause_factor = CHECK_PAUSE_FACTOR if is_paced else 0
        self._lock = RLock()
        self._due_ns = 0
        self._file: File | None = None
        self._watch(end, 0)

    def _watch(self, end: LogPosition, size: int) -> None:
        self.close()
        self._file = self._segments.open(end.segment)  # While the file is open, no other file can get its inode number.
        self._stamp = self._segments.files.stamp(self._file.path)
        self._last = self._sample = end, size
        """The end and the size of the last batch, and of the batch that was the last one at the previous check."""

    @property
    def end(self) -> LogPosition:
        """The end of the last durable batch. Any thread may read it."""
        return self._last[0]

    def wrote(self, end: LogPosition, size: int) -> None:
        """Notes a durable batch of `size` bytes before it is acknowledged, and checks the segment if a check is due."""
        if end.segment != self._last[0].segment:
            with self._lock:
                self.check()
                self._watch(end, size)
            return
        self._last = end, size
        if (started_ns := perf_counter_ns()) >= self._due_ns:
            self.check()
            self._due_ns = started_ns + (perf_counter_ns() - started_ns) * self._pause_factor

    def check(self) -> None:
        """Raises `LogReplaced` if the segment has been displaced or has lost data, and `OSError` if it is unreadable."""
        with self._lock:
            if self._file is None:
                return
            try:
                stamp = self._segments.files.stamp(self._file.path)
            except FileNotFoundError, NotADirectoryError:
                raise LogReplaced("the file was deleted, renamed or unmounted while the node was running") from None
            first = self._stamp = self._stamp or stamp
            if stamp and first and (stamp.identity != first.identity or stamp.size < first.size):
                raise LogReplaced("the file was replaced or truncated while the node was running")
            # The batch that was just written would be present even in an older copy that has overwritten the file.
            (end, size), self._sample = self._sample, self._last
            if size:
                header = self._file.read(end.offset - aligned(BATCH_HEADER.size + size), BATCH_HEADER.size)
                *_, sequence, _, checksum = BATCH_HEADER.unpack(header.ljust(BATCH_HEADER.size))
                if (sequence, checksum) != (end.sequence, end.checksum):
                    raise LogReplaced("the file was overwritten while the node was running")

    def close(self) -> None:
        """Ends the checks. This must not be called in a forked child, where the lock might be held forever."""
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None


def verify_segment(segments: Segments, number: int, end: LogPosition) -> Steps:
    """Checks that a segment contains an unbroken chain of batches that leads to the next segment, or to the `end` of the log."""
    with closing(segments.open(number)) as file:
        header, size = SegmentHeader.decode(file.read(0, HEADER_BYTES), file.path), file.size()
        last, last_checksum = end.sequence, end.checksum
        if number < end.segment:
            with closing(segments.open(number + 1)) as later:
                following = SegmentHeader.decode(later.read(0, HEADER_BYTES), later.path)
            last, last_checksum = following.first - 1, following.seed
        offset, previous, cost, data = HEADER_BYTES, header.seed, 0, memoryview(b"")
        for expected in range(header.first, last + 1):
            if len(data) < BATCH_HEADER.size:
                data = memoryview(file.read_uncached(offset, STEP_BYTES).ljust(BATCH_HEADER.size))
            marker, length, sequence, seed, checksum = BATCH_HEADER.unpack_from(data)
            length += BATCH_HEADER.size
            if (marker, sequence, seed) != (MARKER, expected, previous) or offset + length > size:
                raise DamagedLog(file.path, offset, f"batch {expected} is missing or corrupt")
            previous = batch_checksum(bytes(data[: HEAD.size]), data[BATCH_HEADER.size : length], end.salt)
            for start in range(len(data), length, STEP_BYTES):
                previous = crc32(file.read_uncached(offset + start, min(STEP_BYTES, length - start)), previous)
            if previous != checksum:
                raise DamagedLog(file.path, offset, f"batch {expected} is corrupt")
            offset, data, cost = offset + aligned(length), data[aligned(length) :], cost + length + BATCH_COST_BYTES
            if cost >= STEP_BYTES:
                yield cost
                cost = 0
        if (header.salt, header.number, previous) != (end.salt, number, last_checksum):
            raise DamagedLog(file.path, 0, "this is not the segment that the node wrote")
    yield cost
