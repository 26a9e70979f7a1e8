"""The outcomes of transactions that have ended, remembered for as long as somebody may ask or repeat a request.

A transaction's id begins with the time at which it began. So, of one that is not known, it can be told whether it was forgotten or never
committed: nothing that began after the latest one forgotten was ever forgotten.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice

from msgpack import packb

from quorate.transactions.records import COMMITTED, ROLLED_BACK, State, began_ms

REMEMBERED_MS = 3_600_000
"""An hour: a repeated request comes within seconds; who is in doubt asks within minutes."""
REMEMBERED_MAX = 200_000
"""Outcomes, some 40 MB."""
OLDEST_COUNT = 1_000
"""Outcomes that are next to be forgotten and are looked up at once."""


class Outcomes:
    """By gid, oldest first."""

    def __init__(self, forgotten_ms: int = 0) -> None:
        self.forgotten_ms = forgotten_ms
        """The latest time in the gid of one that was forgotten."""
        self._ended: dict[str, int] = {}
        """When it ended, and its state in the last bit."""
        self._oldest: deque[str] = deque()
        """The first keys of `_ended`, looked up together: to find its first key a dictionary passes all that were deleted before it."""

    def __len__(self) -> int:
        return len(self._ended)

    def get(self, gid: str) -> State | None:
        ended = self._ended.get(gid)
        return None if ended is None else COMMITTED if ended & 1 else ROLLED_BACK

    def may_have_forgotten(self, gid: str) -> bool:
        """Of one that is not known."""
        return began_ms(gid) <= self.forgotten_ms

    def add(self, gid: str, state: State, now_ms: int) -> None:
        self._ended[gid] = now_ms << 1 | (state == COMMITTED)
        # Two for one: after a busy hour their number falls again, without a step that takes long.
        for _ in 0, 1:
            if not self._oldest:
                self._oldest.extend(islice(self._ended, OLDEST_COUNT))
            if len(self._ended) <= REMEMBERED_MAX and self._ended[self._oldest[0]] >> 1 > now_ms - REMEMBERED_MS:
                return
            old = self._oldest.popleft()
            del self._ended[old]
            self.forgotten_ms = max(self.forgotten_ms, began_ms(old))

    def copy(self) -> "Outcomes":
        other = Outcomes(self.forgotten_ms)
        other._ended = self._ended.copy()
        return other

    def encode(self, slice_items: int) -> Iterator[bytes]:
        """Lists that `extend` takes."""
        rows = iter(self._ended.items())
        while rows_of_slice := list(islice(rows, slice_items)):
            yield packb(rows_of_slice)

    def extend(self, rows: Iterable[tuple[str, int]]) -> None:
        self._ended.update(rows)
