"""The records of a store, in a dictionary that is sharded by key.

A dictionary copies all of its entries when it grows. With 3 million keys in a single dictionary, the copy would block the node for 0.4 s.
Each shard grows independently and takes only 0.5 ms to copy.
"""

from collections.abc import Iterator
from itertools import chain

SHARD_COUNT = 256
"""The number of shards, which must be a power of two."""
SHARD_MASK = SHARD_COUNT - 1


class Records:
    """Maps keys to records. The hot path bypasses the methods and looks up a key directly in `shards[hash(key) & SHARD_MASK]`."""

    __slots__ = ("shards",)

    def __init__(self) -> None:
        self.shards: list[dict[bytes, bytes]] = [{} for _ in range(SHARD_COUNT)]

    def __len__(self) -> int:
        return sum(map(len, self.shards))

    def __iter__(self) -> Iterator[bytes]:
        """Iterates over all keys in arbitrary order."""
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
        """Removes a key and returns its record, or None if the key does not exist."""
        return self.shards[hash(key) & SHARD_MASK].pop(key, None)
