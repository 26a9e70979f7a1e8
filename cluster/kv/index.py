"""The sorted key index, stored as chunks of about a thousand keys each.

A put to an existing key does not touch the index. Creating or deleting a key costs one binary search and a short memory move. `frozen` is
copy-on-write: it shares the chunks without copying them, and each chunk is copied before it is next modified.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice, repeat
from typing import Any

from quorate.cluster.node.process import garbage

CHUNK_KEYS_MAX = 1_024
"""The number of keys above which a chunk is split. With larger chunks, each insertion moves more memory. With smaller chunks, the list of
chunks is longer.
"""


class KeyIndex:
    """A sorted set of keys. Ranges are [start, end), and an empty `end` means no upper bound."""

    def __init__(self) -> None:
        self._chunks: list[list[bytes]] = []
        self._lasts: list[bytes] = []
        """The last key of each chunk, for binary search."""
        self._shared = bytearray()
        """One flag per chunk. The flag is 1 if the chunk is shared with another index."""
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: Any) -> bool:
        at, position = self._find(key)
        return at < len(self._chunks) and self._chunks[at][position] == key

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._chunks)

    def __reversed__(self) -> Iterator[bytes]:
        return chain.from_iterable(map(reversed, reversed(self._chunks)))

    @property
    def chunks(self) -> Sequence[list[bytes]]:
        """The keys in order, in lists that must not be modified."""
        return self._chunks

    def correct(self, keys: Iterable[bytes], record_of: Callable[[bytes], bytes | None]) -> None:
        """Makes the index contain those of the keys that have a record, and none of the others."""
        lasts, chunks = self._lasts, self._chunks
        for key in keys:
            at = bisect_left(lasts, key)
            is_included = at < len(lasts) and chunks[at][bisect_left(chunks[at], key)] == key
            if is_included == (record_of(key) is None):
                (self.remove if is_included else self.add)(key)

    def add(self, key: bytes) -> None:
        """Adds a key, which must not be in the index."""
        at = bisect_left(self._lasts, key)
        self._count += 1
        if at == len(self._lasts):
            if at == 0 or len(self._chunks[-1]) >= CHUNK_KEYS_MAX:
                # Start a new chunk instead of splitting, so that keys inserted in order fill their chunks completely.
                self._insert_chunk(at, [key])
                return
            at -= 1
        chunk = self._owned(at)
        insort(chunk, key)
        self._lasts[at] = chunk[-1]
        if len(chunk) > CHUNK_KEYS_MAX:
            half = len(chunk) // 2
            self._insert_chunk(at + 1, chunk[half:])
            del chunk[half:]
            self._lasts[at] = chunk[-1]

    def remove(self, key: bytes) -> None:
        """Removes a key, which must be in the index."""
        at = bisect_left(self._lasts, key)
        chunk = self._owned(at)
        position = bisect_left(chunk, key)
        assert chunk[position] == key, key
        del chunk[position]
        self._count -= 1
        if chunk:
            self._lasts[at] = chunk[-1]
        else:
            del self._chunks[at], self._lasts[at], self._shared[at]

    def extend(self, keys: list[bytes]) -> None:
        """Appends sorted keys that are all greater than the last key in the index. This method is used to restore a snapshot."""
        if not keys:
            return
        assert not self._lasts or self._lasts[-1] < keys[0], keys[0]
        for start in range(0, len(keys), CHUNK_KEYS_MAX):
            self._insert_chunk(len(self._chunks), keys[start : start + CHUNK_KEYS_MAX])
        self._count += len(keys)

    def slice(self, start: bytes, end: bytes) -> KeyIndex:
        """Returns the keys in a range. The slice shares its inner chunks, so this index must be frozen before it changes that range."""
        first, offset, last, stop = self._bounds(start, end)
        part = KeyIndex()
        if (first, offset) < (last, stop):
            chunks = part._chunks = self._chunks[first : last + bool(stop)]
            if len(chunks) == 1:
                chunks[0] = chunks[0][offset : stop or None]
            else:
                chunks[0], chunks[-1] = chunks[0][offset:], chunks[-1][: stop or None]
            part._lasts = [*self._lasts[first : first + len(chunks) - 1], chunks[-1][-1]]
            part._shared, part._count = bytearray(b"\1") * len(chunks), sum(map(len, chunks))
        return part

    def cut(self, start: bytes, end: bytes) -> None:
        """Removes the keys in a range without iterating over them."""
        first, offset, last, stop = self._bounds(start, end)
        self._count -= self.count(start, end)
        edges = [chunk[:offset] for chunk in self._chunks[first : first + 1]] + [chunk[stop:] for chunk in self._chunks[last : last + 1]]
        del self._chunks[first : last + 1], self._lasts[first : last + 1], self._shared[first : last + 1]
        for chunk in filter(None, reversed(edges)):
            self._insert_chunk(first, chunk)

    def count(self, start: bytes, end: bytes) -> int:
        """Returns the number of keys in a range without iterating over them."""
        first, offset, last, stop = self._bounds(start, end)
        if first == last:
            return stop - offset
        return sum(map(len, islice(self._chunks, first, last))) + stop - offset

    def frozen(self) -> KeyIndex:
        """Returns a copy of the index that shares the current chunks. It copies only one pointer per chunk."""
        copy, self._shared = KeyIndex(), bytearray(b"\1") * len(self._chunks)
        copy._chunks, copy._lasts, copy._shared, copy._count = self._chunks.copy(), self._lasts.copy(), self._shared.copy(), self._count
        return copy

    def drain(self) -> Iterator[bytes]:
        """Yields the keys in order, and frees each chunk after its keys. The index cannot be used afterwards."""
        self._lasts = []  # A single live key can pin a megabyte of allocator memory.
        return chain.from_iterable(map(self._chunks.pop, repeat(0, len(self._chunks))))

    def _bounds(self, start: bytes, end: bytes) -> tuple[int, int, int, int]:
        """Returns the (chunk, offset) positions of the start and the end of a range. They are equal if the range is empty or inverted."""
        first, offset = self._find(start)
        if not end:
            return first, offset, len(self._chunks), 0
        last, stop = self._find(end) if start < end else (first, offset)
        return first, offset, last, stop

    def _find(self, key: bytes) -> tuple[int, int]:
        """Returns the (chunk, offset) position of the first key that is greater than or equal to `key`."""
        at = bisect_left(self._lasts, key)
        if at == len(self._lasts):
            return at, 0
        return at, bisect_left(self._chunks[at], key)

    def _owned(self, at: int) -> list[bytes]:
        """Returns the chunk at the given index so that the caller can modify it. If a frozen view shares the chunk, the chunk is copied
        first.
        """
        if self._shared[at]:
            self._chunks[at] = self._chunks[at].copy()
            self._shared[at] = 0
            garbage.on_large_container()
        return self._chunks[at]

    def _insert_chunk(self, at: int, chunk: list[bytes]) -> None:
        self._chunks.insert(at, chunk)
        self._lasts.insert(at, chunk[-1])
        self._shared.insert(at, 0)
        garbage.on_large_container()
