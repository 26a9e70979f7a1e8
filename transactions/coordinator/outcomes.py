"""The outcomes of ended transactions, retained for as long as a client might query them or retry a request.

A gid starts with the time at which the transaction began. That time distinguishes a transaction that never committed from one whose outcome
might have been evicted ("forgotten"). If a transaction began later than every evicted transaction, its outcome cannot have been evicted.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice

from msgpack import packb

from quorate.transactions.records import COMMITTED, ROLLED_BACK, State, began_ms

RETENTION_MS = 3_600_000
"""How long an outcome is retained. Retries arrive within seconds, and a client that is in doubt queries within minutes."""
RETAINED_MAX = 200_000
"""The maximum number of retained outcomes. At this limit, the outcomes take about 40 MB."""
OLDEST_COUNT = 1_000
"""The number of eviction candidates that are looked up at once."""


class Outcomes:
    """The retained outcomes by gid, oldest first."""

    def __init__(self, forgotten_ms: int = 0) -> None:
        self.forgotten_ms = forgotten_ms
        """The latest start time of any transaction whose outcome has been forgotten."""
        self._ended: dict[str, int] = {}
        """For each gid, an integer that packs the transaction's end time (upper bits) and a committed flag (lowest bit)."""
        self._oldest: deque[str] = deque()
        """The oldest keys of `_ended`, which are the next to be evicted.

        These keys are fetched in batches, because a dict has to skip all deleted entries to find its first key.
        """

    def __len__(self) -> int:
        return len(self._ended)

    def get(self, gid: str) -> State | None:
        ended = self._ended.get(gid)
        return None if ended is None else COMMITTED if ended & 1 else ROLLED_BACK

    def may_have_forgotten(self, gid: str) -> bool:
        """Returns True if an unknown transaction is old enough for its outcome to have been forgotten."""
        return began_ms(gid) <= self.forgotten_ms

    def add(self, gid: str, state: State, now_ms: int) -> None:
        self._ended[gid] = now_ms << 1 | (state == COMMITTED)
        # Evicting up to two outcomes for each new one gradually shrinks the table after a busy period, without a long pause.
        for _ in 0, 1:
            if not self._oldest:
                self._oldest.extend(islice(self._ended, OLDEST_COUNT))
            if len(self._ended) <= RETAINED_MAX and self._ended[self._oldest[0]] >> 1 > now_ms - RETENTION_MS:
                return
            old = self._oldest.popleft()
            del self._ended[old]
            self.forgotten_ms = max(self.forgotten_ms, began_ms(old))

    def copy(self) -> "Outcomes":
        other = Outcomes(self.forgotten_ms)
        other._ended = self._ended.copy()
        return other

    def encode(self, slice_items: int) -> Iterator[bytes]:
        """Yields the outcomes as msgpack-encoded lists of rows. Pass each decoded list to `extend` to restore it."""
        rows = iter(self._ended.items())
        while rows_of_slice := list(islice(rows, slice_items)):
            yield packb(rows_of_slice)

    def extend(self, rows: Iterable[tuple[str, int]]) -> None:
        self._ended.update(rows)
