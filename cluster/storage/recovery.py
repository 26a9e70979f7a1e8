"""Recovers the log by following the chain of batches from the oldest segment, and checks that the chain ends at a valid point.

A crash can leave the last batch partly written. Such a torn batch is truncated and reported. Any other defect is treated as damage, and the
node does not use the log, because a node that forgets what it acknowledged breaks the guarantees that other nodes rely on. The following
defects count as damage: a bad batch followed by a valid batch, a missing segment, a shortened file, a gap in the sequence numbers, and an
end position that differs from the position recorded at a clean shutdown. Other damage to the end of the log looks like a crash here, and is
found by the high-water marks (high_water.py).

Data that can be read back is not necessarily durable. After a failed sync, Linux marks the pages clean and might keep their contents. A
restarted process then reads data from the page cache that is not on the disk, and no later sync writes that data (Rebello et al., "Can
Applications Recover from fsync Failures?", USENIX ATC 2020). Recovery therefore rewrites and syncs the last batch before it treats anything
as durable. Rewriting one batch is enough, because each batch is synced before the next batch is written.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from quorate.cluster.storage.errors import DamagedLog, LogFailed
from quorate.cluster.storage.records import read_records
from quorate.cluster.storage.segments import HEADER_BYTES, SegmentHeader, Segments
from quorate.cluster.storage.wal import ALIGNMENT, BATCH_HEADER, HEAD, MARKER, LogPosition, aligned, batch_checksum


@dataclass(frozen=True, slots=True)
class TornTail:
    """A batch at the end of the log that was only partly written when the machine or process stopped. It was never reported as durable."""

    path: str
    offset: int
    sequence: int


@dataclass(frozen=True, slots=True)
class Recovery:
    """The result of recovery: the position for the next write, the oldest segment, and the truncated tail, if any."""

    position: LogPosition
    oldest: int
    batch_count: int
    torn: TornTail | None
    cut_off: DamagedLog | None = None
    """The damage if the newest file was shortened into its batches. A node must not use such a log, but a backup of the rest is useful."""


@dataclass(slots=True)
class _Chain:
    """The progress of recovery, which is the point up to which the chain of batches has been verified."""

    salt: int
    sequence: int
    checksum: int
    batch_count: int = 0
    last_offset: int = 0
    """The offset of the last batch in the most recently read segment, or 0 if that segment has no batches."""


Replay = Callable[[int, memoryview], None]
"""A callback that is called for each batch in order, with the segment number and the body of the batch."""


def create_log(segments: Segments, salt: int) -> Recovery:
    """Creates a new log in an empty directory. The 64-bit salt must be unique to this log."""
    segments.activate(SegmentHeader(salt, 1, 1, 0), 0).close()
    return Recovery(LogPosition(salt, 1, HEADER_BYTES, 0, 0), 1, 0, None)


def recover_log(segments: Segments, numbers: list[int], replay: Replay, clean: LogPosition | None) -> Recovery:
    """Reads and verifies all segments, and passes each batch to `replay`.

    `clean` is the end position that was recorded at a clean shutdown, or None if the shutdown was not clean.
    """
    chain: _Chain | None = None
    torn: TornTail | None = None
    data = b""
    end = HEADER_BYTES
    for position, number in enumerate(numbers):
        path = segments.path(number)
        if number != numbers[0] + position:
            raise DamagedLog(segments.path(numbers[0] + position), 0, f"this segment is missing, but the later segment {path} exists")
        data = _read(segments, number)
        header = SegmentHeader.decode(data[:HEADER_BYTES], path)
        chain = _check_header(header, number, path, chain)
        end = _read_batches(data, number, chain, replay)
        if number == numbers[-1]:
            torn = _check_tail(data, path, end, chain, clean)
        elif chain.sequence + 1 != _next_header(segments, number + 1).first:
            raise DamagedLog(
                path, end, f"batch {chain.sequence + 1} is missing or corrupt, but the later segment {segments.path(number + 1)} exists"
            )
    assert chain is not None, "no segments"
    found = Recovery(LogPosition(chain.salt, numbers[-1], end, chain.sequence, chain.checksum), numbers[0], chain.batch_count, torn)
    if clean is None and _is_cut_off(data, end, header, is_torn=torn is not None):
        return replace(found, cut_off=DamagedLog(path, end, f"the file was shortened to {len(data)} bytes, so batches may be missing"))
    _make_durable(segments, numbers, data, chain.last_offset, end, is_torn=torn is not None)
    return found


def without_leftovers(segments: Segments, numbers: list[int], reached_sequence: int) -> list[int]:
    """Returns the numbers without those of segments that the log has freed. A second copy over a first one leaves such files behind.

    The highest numbers could be the leftovers instead, from an earlier log or from a copy that has run elsewhere. Nothing is therefore
    dropped unless all segments belong to one log, and the directory is known to have got past the dropped ones.
    """
    headers: dict[int, SegmentHeader] = {}
    for number in numbers:
        with suppress(DamagedLog):
            headers[number] = _next_header(segments, number)
    if len({header.salt for header in headers.values()}) == 1:
        with suppress(ValueError):
            for number in reversed(headers):
                records = (record for body in read_bodies(segments, number) for record in read_records(body))
                if oldest := max((record.oldest or 0 for record in records), default=0):
                    is_past = oldest in headers and headers[oldest].first <= reached_sequence
                    return numbers[numbers.index(oldest) :] if is_past else numbers
    return numbers


def _is_cut_off(data: bytes, end: int, header: SegmentHeader, *, is_torn: bool) -> bool:
    """Returns True if the batches run into the end of a shortened file. A crash cannot cause this, because a file never grows."""
    if is_torn:
        _, length, *_ = BATCH_HEADER.unpack_from(data, end)
        return len(data) < (header.size or end + BATCH_HEADER.size + length)
    return len(data) < min(header.size, end + BATCH_HEADER.size)


def read_bodies(segments: Segments, number: int) -> list[memoryview]:
    """Returns the bodies of the batches in a segment. This function does not check for damage, so use it only after recovery."""
    data = _read(segments, number)
    header = SegmentHeader.decode(data[:HEADER_BYTES], segments.path(number))
    bodies: list[memoryview] = []
    _read_batches(data, number, _Chain(header.salt, header.first - 1, header.seed), lambda _, body: bodies.append(body))
    return bodies


def _read(segments: Segments, number: int) -> bytes:
    file = segments.open(number)
    try:
        return file.read(0, file.size())
    finally:
        file.close()


def _next_header(segments: Segments, number: int) -> SegmentHeader:
    path = segments.path(number)
    try:
        file = segments.open(number)
    except FileNotFoundError:
        raise DamagedLog(path, 0, "this segment is missing, but later segments exist") from None
    try:
        return _check_number(SegmentHeader.decode(file.read(0, HEADER_BYTES), path), number, path)
    finally:
        file.close()


def _check_number(header: SegmentHeader, number: int, path: str) -> SegmentHeader:
    if header.number != number:
        raise DamagedLog(path, 0, f"the file name does not match the header, which identifies this file as segment {header.number}")
    return header


def _check_header(header: SegmentHeader, number: int, path: str, chain: _Chain | None) -> _Chain:
    _check_number(header, number, path)
    if chain is None:
        return _Chain(header.salt, header.first - 1, header.seed)
    if header.salt != chain.salt:
        raise DamagedLog(path, 0, "this segment belongs to another log")
    if (header.first, header.seed) != (chain.sequence + 1, chain.checksum):
        raise DamagedLog(
            path,
            0,
            f"this segment does not continue the previous segment: expected batch {chain.sequence + 1} with a matching "
            f"checksum, found batch {header.first}",
        )
    return chain


def _read_batches(data: bytes, number: int, chain: _Chain, replay: Replay) -> int:
    """Replays the valid batches of one segment, and returns the offset after the last valid batch."""
    view = memoryview(data)
    offset = HEADER_BYTES
    chain.last_offset = 0
    while offset + BATCH_HEADER.size <= len(data):
        marker, length, sequence, seed, checksum = BATCH_HEADER.unpack_from(data, offset)
        start = offset + BATCH_HEADER.size
        if marker != MARKER or sequence != chain.sequence + 1 or seed != chain.checksum or start + length > len(data):
            break
        body = view[start : start + length]
        if batch_checksum(data[offset : offset + HEAD.size], body, chain.salt) != checksum:
            break
        replay(number, body)
        chain.sequence, chain.checksum = sequence, checksum
        chain.batch_count += 1
        chain.last_offset = offset
        offset = aligned(start + length)
    return offset


def _check_tail(data: bytes, path: str, end: int, chain: _Chain, clean: LogPosition | None) -> TornTail | None:
    """Checks the data after the last valid batch, and returns a `TornTail` if a partly written batch follows.

    A crash can tear only the very last batch, so any other defect raises `DamagedLog`.
    """
    later = _later_batch(data, end, chain)
    if later is not None:
        raise DamagedLog(path, end, f"batch {chain.sequence + 1} is corrupt, but there is a valid later batch at offset {later}")
    if clean is not None and (clean.salt, clean.sequence, clean.checksum) != (chain.salt, chain.sequence, chain.checksum):
        raise DamagedLog(
            path, end, f"the log ends with batch {chain.sequence}, but it ended with batch {clean.sequence} at the last clean shutdown"
        )
    if end + BATCH_HEADER.size > len(data):
        return None
    marker, _, sequence, _, _ = BATCH_HEADER.unpack_from(data, end)
    # Old batches in a recycled segment have lower sequence numbers, so they are not mistaken for a torn tail.
    if marker == MARKER and sequence == chain.sequence + 1:
        return TornTail(path, end, sequence)
    return None


def _later_batch(data: bytes, end: int, chain: _Chain) -> int | None:
    """Searches the rest of the segment for a valid batch that is newer than the last verified batch, and returns the batch's offset.

    The search starts after the offset given by `end`. The result is None if there is no such batch. Batches left over in a recycled segment
    have lower sequence numbers and are ignored.
    """
    view = memoryview(data)
    offset = data.find(MARKER, end)
    while offset >= 0 and offset + BATCH_HEADER.size <= len(data):
        _, length, sequence, _, checksum = BATCH_HEADER.unpack_from(data, offset)
        start = offset + BATCH_HEADER.size
        if offset % ALIGNMENT == 0 and sequence > chain.sequence and start + length <= len(data):
            head = data[offset : offset + HEAD.size]
            if batch_checksum(head, view[start : start + length], chain.salt) == checksum:
                return offset
        offset = data.find(MARKER, offset + 1)
    return None


def _make_durable(segments: Segments, numbers: list[int], data: bytes, last_offset: int, end: int, *, is_torn: bool) -> None:
    """Makes all recovered data durable.

    `data` is the content of the last segment. `last_offset` is the offset of the last batch in that segment, or 0 if the segment has no
    batches.
    """
    path = segments.directory
    try:
        for number in numbers:
            path = segments.path(number)
            file = segments.open(number)
            try:
                if number == numbers[-1]:
                    if is_torn:
                        # Erase the header, so that the torn batch is reported only once and not at every start.
                        file.write((bytes(BATCH_HEADER.size),), end)
                    if last_offset:
                        # The same bytes go to the same offset, so a power cut during this write cannot damage a durable batch.
                        file.write((data[last_offset:end],), last_offset)
                # Syncing every segment is cheap if nothing is unsynced. It is needed because an earlier release relied on RWF_DSYNC even on
                # file systems that ignore the flag.
                file.sync()
            finally:
                file.close()
        segments.files.sync_directory(segments.directory)
    except OSError as problem:
        raise LogFailed(path, problem) from None
