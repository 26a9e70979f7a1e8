"""The outcomes of ended transactions, retained for as long as a client might query them or retry a request.

Invariant: neither a transaction id nor a reading of a clock makes the table refuse new transactions for good.

A late request must not begin a transaction whose outcome has been evicted ("forgotten"). Outcomes are numbered in the order in which they
are recorded, so a client proves that its transaction is new by sending a count that it learned beforehand. For clients of older releases,
the table instead compares the time in the gid with that of the evicted transactions.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import astuple
from itertools import islice

from msgpack import packb

from quorate.transactions.model.records import COMMITTED, ROLLED_BACK, State, began_ms
from quorate.transactions.node.coordinator.log_clock import LogClock

RETENTION_MS = 3_600_000
"""How long an outcome is retained. Retries arrive within seconds, and a client that is in doubt queries within minutes."""
RETAINED_MAX = 200_000
"""The maximum number of retained outcomes. At this limit, the outcomes take about 40 MB."""
OLDEST_COUNT = 1_000
"""The number of eviction candidates that are looked up at once."""
RESOLVED_FLAG, MIXED_FLAG = 1 << 62, 1 << 61
"""The bits of an outcome that are set if an operator has resolved a branch, and if that was against the decision. No time reaches them."""
FLAGS = RESOLVED_FLAG | MIXED_FLAG


class Outcomes:
    """The retained outcomes by gid, oldest first. The arguments after `forgotten_ms` are the items of `clock_row`."""

    def __init__(
        self, forgotten_ms: int = 0, evicted_count: int = 0, skipped_from_ms: int = 0, skipped_to_ms: int = 0, *clock: int
    ) -> None:
        self.forgotten_ms = forgotten_ms
        """The latest plausible start time of any transaction whose outcome has been forgotten."""
        self.evicted_count = evicted_count
        """The number of outcomes that have been evicted since the clock started."""
        self._skipped_ms = skipped_from_ms, skipped_to_ms
        """A range with the start times of the forgotten transactions that `forgotten_ms` omits, because they were in the future."""
        self.clock = LogClock(*clock)
        self.labels: dict[str, str] = {}
        """The labels of transactions, by gid. A label is kept from the start of its transaction until the outcome is evicted."""
        self._ended: dict[str, int] = {}
        """For each gid, an integer that packs the transaction's end time (upper bits), a committed flag (lowest bit) and `FLAGS`."""
        self._oldest: deque[str] = deque()
        """The oldest keys of `_ended`, which are the next to be evicted.

        These keys are fetched in batches, because a dict has to skip all deleted entries to find its first key.
        """

    def __len__(self) -> int:
        return len(self._ended)

    @property
    def recorded_count(self) -> int:
        """The number of outcomes that have been recorded, including the evicted ones."""
        return self.evicted_count + len(self._ended)

    def get(self, gid: str) -> State | None:
        ended = self._ended.get(gid)
        return None if ended is None else COMMITTED if ended & 1 else ROLLED_BACK

    def flags(self, gid: str) -> int:
        return self._ended[gid] & FLAGS

    def may_have_forgotten(self, gid: str) -> bool:
        """Returns True if an unknown transaction is old enough for its outcome to have been forgotten."""
        return began_ms(gid) <= self.forgotten_ms

    def is_certainly_new(self, gid: str) -> bool:
        """Returns True if an unknown transaction cannot have been forgotten, even if it began under a wrong clock.

        After a wrong clock, this can stay False for new transactions, so it must not decide whether they may begin.
        """
        return not self.may_have_forgotten(gid) and not self._skipped_ms[0] <= began_ms(gid) <= self._skipped_ms[1]

    def _skip(self, from_ms: int, to_ms: int) -> None:
        self._skipped_ms = min(from_ms, self._skipped_ms[0]) if self._skipped_ms[1] else from_ms, max(to_ms, self._skipped_ms[1])

    def has_all_since(self, recorded_count: int) -> bool:
        """Returns True if every outcome that was recorded after `recorded_count` had this value is still retained."""
        return self.evicted_count <= recorded_count <= self.recorded_count

    def observe(self, now_ms: int) -> None:
        """Advances the clock to the stamp of a log entry. A log whose version predates the clock does not call this method."""
        if not self.clock.wall_ms:  # The existing outcomes have wall-clock times, so the steady time continues from the newest one.
            self.clock.steady_ms = min(now_ms, next(reversed(self._ended.values()), now_ms << 1) >> 1)
        self.clock.advance(now_ms)
        if self.forgotten_ms >= now_ms:  # The horizon came from a mistyped gid or from a clock that has been corrected since.
            self._skip(max(0, now_ms - RETENTION_MS), self.forgotten_ms)
            self.forgotten_ms = max(0, now_ms - RETENTION_MS)

    def add(self, gid: str, state: State, now_ms: int, *, flags: int = 0) -> None:
        has_clock = self.clock.wall_ms > 0
        at_ms = self.clock.steady_ms if has_clock else now_ms
        self._ended[gid] = at_ms << 1 | (state == COMMITTED) | (flags if has_clock else 0)
        # Evicting up to two outcomes for each new one gradually shrinks the table after a busy period, without a long pause.
        for _ in 0, 1:
            if not self._oldest:
                self._oldest.extend(islice(self._ended, OLDEST_COUNT))
            if len(self._ended) <= RETAINED_MAX and (self._ended[self._oldest[0]] & ~FLAGS) >> 1 > at_ms - RETENTION_MS:
                return
            old = self._oldest.popleft()
            del self._ended[old]
            self.labels.pop(old, None)
            self.evicted_count += has_clock
            if (began := began_ms(old)) < now_ms or not has_clock:
                self.forgotten_ms = max(self.forgotten_ms, began)
            else:
                self._skip(began, began)

    @property
    def clock_row(self) -> tuple[int, ...]:
        """The state that only a log with a clock has, or an empty tuple."""
        return (self.evicted_count, *self._skipped_ms, *astuple(self.clock)) if self.clock.wall_ms else ()

    def copy(self) -> Outcomes:
        other = Outcomes(self.forgotten_ms, *self.clock_row)
        other._ended, other.labels = self._ended.copy(), self.labels.copy()
        return other

    def encode(self, slice_items: int) -> Iterator[bytes]:
        """Yields the outcomes as msgpack-encoded lists of rows. Pass each decoded list to `extend` to restore it."""
        return packed_slices(self._ended.items(), slice_items)

    def extend(self, rows: Iterable[tuple[str, int]]) -> None:
        self._ended.update(rows)


def packed_slices(rows: Iterable[object], slice_items: int) -> Iterator[bytes]:
    """Yields the rows as msgpack-encoded lists of up to `slice_items` rows."""
    left = iter(rows)
    while rows_of_slice := list(islice(left, slice_items)):
        yield packb(rows_of_slice)
