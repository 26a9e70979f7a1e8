"""The slices of a store's snapshot, which are msgpack arrays of a bounded size. snapshot.py defines their contents."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgpack import Unpacker
from msgpack.exceptions import UnpackException

from quorate.cluster.kv.store import pack
from quorate.cluster.kv_api.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

SLICE_BYTES: Final = 262_144
"""The target size of each array in a snapshot. This size and SLICE_ITEMS keep the time to encode or restore one array well below 2 ms."""

SLICE_ITEMS: Final = 1_000
ITEM_WEIGHT: Final = SLICE_BYTES // SLICE_ITEMS

SLICE_BYTES_MAX: Final = SLICE_BYTES + 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX)
"""The size of the largest array that a snapshot reader accepts. It is larger than SLICE_BYTES, because the last item that is added to an
array can take the array over that target size.
"""


def slices_of[Row: tuple[object, ...]](kind: int, rows: Iterable[Row], size_of: Callable[[Row], int]) -> Iterator[bytes]:
    """Encodes rows as flat arrays. They are split by size and not by index chunk, so that every node produces the same bytes."""
    items: list[object] = []
    size = 0
    for row in rows:
        items += row
        size += size_of(row) + ITEM_WEIGHT
        if size >= SLICE_BYTES:
            yield pack((kind, items))
            items, size = [], 0
    if items:
        yield pack((kind, items))


def slices_in(chunks: Iterable[bytes]) -> Iterator[object]:
    """Yields the msgpack arrays in a stream of byte chunks. An array can span several chunks."""
    unpacker = Unpacker(max_buffer_size=SLICE_BYTES_MAX + 2 * SLICE_BYTES)
    try:
        for chunk in chunks:
            for start in range(0, len(chunk), SLICE_BYTES):
                unpacker.feed(chunk[start : start + SLICE_BYTES])
                yield from unpacker
    except (UnpackException, TypeError) as problem:
        raise ValueError(f"the snapshot is corrupt: {problem}") from problem
