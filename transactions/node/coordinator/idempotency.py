"""The idempotency keys of transactions.

Invariant: a key belongs to at most one transaction. It is released when that transaction has been rolled back completely, and is retained
for `RETENTION_MS` after the transaction has committed, wholly or in part.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator

RETENTION_MS = 24 * 3_600_000
"""How long the key of a committed transaction is retained. The storage quota bounds the number of keys."""
RETENTION_MS_MIN, RETAINED_COUNT = 3_600_000, 50_000
"""Log entries before `STRICT_VERSION` retain a key only for this time while there are more than this many."""
KEY_BYTES = 400
"""The estimated memory that one key takes."""

Row = tuple[str, str, int, bool]
"""A key, the gid of its transaction, the steady time at which the transaction ended or 0 if it is unfinished, and whether it ended with a
mixed outcome. A key outlives the record of that outcome.
"""


class IdempotencyKeys:
    def __init__(self) -> None:
        self._unfinished: dict[str, str] = {}
        """The gids of unfinished transactions, by key."""
        self._keys: dict[str, str] = {}
        """The inverse of `_unfinished`."""
        self.committed: OrderedDict[str, tuple[str, int, bool]] = OrderedDict()
        """The last three items of the `Row` of each committed or mixed transaction by key, oldest first."""

    def __len__(self) -> int:
        return len(self._unfinished) + len(self.committed)

    def holder(self, key: str) -> str | None:
        """Returns the gid of the transaction that has the key, or None."""
        return self.committed[key][0] if key in self.committed else self._unfinished.get(key)

    def has_ended_mixed(self, key: str) -> bool:
        _, _, is_mixed = self.committed[key]
        return is_mixed

    def take(self, key: str, gid: str) -> None:
        self._unfinished[key], self._keys[gid] = gid, key

    def on_ended(self, gid: str, steady_ms: int, *, is_committed: bool, is_mixed: bool, is_strict: bool) -> None:
        if (key := self._keys.pop(gid, None)) is not None:
            del self._unfinished[key]
            if is_committed or is_mixed:
                self.committed[key] = gid, steady_ms, is_mixed
                self.evict(steady_ms, 2, is_strict=is_strict)

    def evict(self, steady_ms: int, count_max: int, *, is_strict: bool) -> None:
        for _ in range(min(count_max, len(self.committed))):
            _, ended_ms, _ = next(iter(self.committed.values()))
            if steady_ms - ended_ms < (RETENTION_MS if is_strict or len(self.committed) <= RETAINED_COUNT else RETENTION_MS_MIN):
                return
            self.committed.popitem(last=False)

    def copy(self) -> IdempotencyKeys:
        """Returns a partial copy that supports only `len` and `rows`."""
        other = IdempotencyKeys()
        other._unfinished, other.committed = self._unfinished.copy(), self.committed.copy()
        return other

    def rows(self) -> Iterator[Row]:
        yield from ((key, gid, 0, False) for key, gid in self._unfinished.items())
        yield from ((key, *ended) for key, ended in self.committed.items())

    def extend(self, rows: Iterable[Row]) -> None:
        for key, gid, ended_ms, is_mixed in rows:
            if ended_ms:
                self.committed[key] = gid, ended_ms, is_mixed
            else:
                self.take(key, gid)
