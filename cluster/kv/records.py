"""The records of a store by key: a dictionary in many small ones.

A dictionary that has to grow copies itself whole, which takes 0.4 s at 3 million keys, and everybody waits for that. Of the
small ones each copies itself by itself, in 0.5 ms.
"""

from collections.abc import Iterator
from itertools import chain

SHARD_COUNT = 256
"""A power of two."""
SHARD_MASK = SHARD_COUNT - 1


class Records:
    """Key -> record. The hot path reads `shards` itself: a key is in shards[hash(key) & SHARD_MASK]."""

    __slots__ = ("shards",)

    def __init__(self) -> None:
        self.shards: list[dict[bytes, bytes]] = [{} for _ in range(SHARD_COUNT)]

    def __len__(self) -> int:
        return sum(map(len, self.shards))

    def __iter__(self) -> Iterator[bytes]:
        """All keys, in no order."""
        return chain.from_iterable(self.shards)

    def __contains__(self, key: bytes) -> bool:
        return key in self.shards[hash(key) & SHARD_MASK]

    def __getitem__(self, key: bytes) -> bytes:
        return self.shards[hash(key) & SHARD_MASK][key]

    def __setitem__(self, key: bytes, record: bytes) -> None:
        self.shards[hash(key) & SHARD_MASK][key] = record

    def __delitem__(self, key: bytes) -> None:
        del self.shards[hash(key) & SHARD_MASK][key]

    def get(self, key: bytes) -> bytes | None:
        return self.shards[hash(key) & SHARD_MASK].get(key)

    def pop(self, key: bytes) -> bytes | None:
        """Remove a key; gives its record, None if it is not there."""
        return self.shards[hash(key) & SHARD_MASK].pop(key, None)
