"""The records of a store, in a dictionary that is sharded by key.

A dictionary copies all of its entries when it grows. With 3 million keys in a single dictionary, the copy would block the node for 0.4 s.
Each shard grows independently and takes only 0.5 ms to copy.
"""

from collections.abc import Container, Iterator
from itertools import chain
from typing import Final

SHARD_COUNT: Final = 256
"""The number of shards, which must be a power of two."""
SHARD_MASK: Final = SHARD_COUNT - 1

KEYS_FREED_PER_STEP: Final = 2_000
"""The number of keys that are freed in one step, which takes about 0.3 ms."""


class Records:
    """Maps keys to records. The hot path bypasses the methods and looks up a key directly in `shards[hash(key) & SHARD_MASK]`."""

    __slots__ = ("shards", "visible")

    def __init__(self) -> None:
        self.shards: list[dict[bytes, bytes]] = [{} for _ in range(SHARD_COUNT)]
        self.visible: Container[bytes] | None = None
        """The keys that exist, while the shards still hold dead records (see deletions.py). Only `get` and `in` hide those."""

    def __len__(self) -> int:
        return sum(map(len, self.shards))

    def __iter__(self) -> Iterator[bytes]:
        """Iterates over all keys in arbitrary order."""
        return chain.from_iterable(self.shards)

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def __getitem__(self, key: bytes) -> bytes:
        return self.shards[hash(key) & SHARD_MASK][key]

    def __setitem__(self, key: bytes, record: bytes) -> None:
        self.shards[hash(key) & SHARD_MASK][key] = record

    def get(self, key: bytes) -> bytes | None:
        return self.shards[hash(key) & SHARD_MASK].get(key) if self.visible is None or key in self.visible else None

    def free(self) -> Iterator[None]:
        """Removes all records in steps."""
        freed = 0
        for shard in self.shards:
            freed += len(shard)
            shard.clear()
            if freed >= KEYS_FREED_PER_STEP:
                freed = 0
                yield
