"""The binary encoding of entries. A batch is packed once, and the same blob goes to every follower and to the log on disk.

Each entry consists of a little-endian header (index u64, term u64, origin u64, kind u8, length u32) and its data. A follower writes the
blobs that it receives to its log unchanged, without packing the entries again.
"""

from collections.abc import Sequence
from struct import Struct, error
from typing import Any, Final, cast

from quorate.protocols.core import Entry

HEADER: Final = Struct("<QQQBI")
HEADER_SIZE: Final = HEADER.size


def packed_size(entry: Entry) -> int:
    """Returns the size of an entry in a blob, in bytes. Flow control and the log's size limits use this size."""
    return HEADER_SIZE + len(cast(Any, entry).data)


def pack(entries: Sequence[Entry]) -> bytes:
    header = HEADER.pack
    parts: list[bytes] = []
    for entry in entries:
        data = cast(Any, entry).data  # A custom driver can propose any buffer.
        parts.append(header(entry.index, entry.term, entry.origin, entry.kind, len(data)))
        parts.append(data)
    return b"".join(parts)


def unpack(blob: bytes) -> list[Entry]:
    """Returns the entries in a blob. Raises ValueError if the blob is truncated or malformed."""
    header = HEADER.unpack_from
    entries: list[Entry] = []
    position, end = 0, len(blob)
    try:
        while position < end:
            index, term, origin, kind, length = header(blob, position)
            position += HEADER_SIZE
            data = blob[position : position + length]
            position += length
            entries.append(Entry(index, term, origin, kind, data))
    except error as problem:
        raise ValueError(
            f"the packed entries are truncated: the entry header at byte {position} is incomplete (total size: {end} bytes)"
        ) from problem
    if position != end:
        raise ValueError(f"the packed entries are truncated: the last entry should end at byte {position}, but there are only {end} bytes")
    return entries


class ReceivedBlobs:
    """Holds the encoded entries that were received in one batch of inputs, so that they need not be encoded again. They are kept only as
    long as their indexes are contiguous.
    """

    __slots__ = ("_blobs", "_first", "_last")

    def __init__(self) -> None:
        self._blobs: list[bytes] = []
        self._first = self._last = 0

    def keep(self, blob: bytes, first: int, last: int) -> None:
        """Stores a blob that contains exactly the entries from index `first` to index `last`. If the blob is empty, all stored blobs are
        discarded.
        """
        if not blob or not self._blobs or self._last != first - 1:
            self._blobs.clear()
            self._first = first
        if blob:
            self._blobs.append(blob)
            self._last = last

    def clear(self) -> None:
        self._blobs.clear()

    def take(self, first: int, last: int) -> bytes | None:
        """Returns the entries `first` to `last` exactly as they were received, or None if they have to be packed again."""
        blobs, blob = self._blobs, None
        if blobs and self._first == first and self._last == last:
            blob = blobs[0] if len(blobs) == 1 else b"".join(blobs)
        blobs.clear()
        return blob
