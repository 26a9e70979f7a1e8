"""What a process knows about its rows in the SQL backend's wait queues, and when it needs to read a queue again.

A process reads only the head of a queue, once for all of its waiters, and less often the further back they are. The load on the database
therefore grows at most linearly with the number of waiting processes.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from secrets import token_hex

from quorate.clock import Cancellable, Timing, to_ms
from quorate.errors import QuorateError
from quorate.primitives.backends.interface import Contender, LockRequest
from quorate.primitives.backends.sql.database import ContenderRow, Head, Join
from quorate.primitives.backends.sql.tables import escaped, key_of
from quorate.primitives.backends.waiter import contender_of

WAITERS_READ_MAX = 100
"""The number of waiters that one read of a queue includes."""
TOKEN_MAX = 2**63 - 1
POLL_MS_MIN, POLL_MS_MAX = 4, 250
"""The limits of the polling interval of the first waiter. The n-th waiter's interval is n times as long."""
HOLD_PER_POLL = 32
"""The first waiter polls at this fraction of the time for which the queue has not moved, so a handover is short compared with the hold."""
DISTANT_POLL_MS_MAX = 1_000
NOTIFIED_POLL_MS_MAX = 5_000
"""The longest polling interval with notifications. A process that dies right after its release sends none."""
REMOVED = "is no longer held by this process: its row in the database expired or was force-released"


class Entry:
    """One contender's row."""

    def __init__(self, process: str, wanted: LockRequest, timing: Timing, describe: Callable[[], str]) -> None:
        self.id = process + token_hex(8)
        self.wanted = wanted
        self.queue = key_of(wanted.kind, wanted.name)
        self.ttl_ms = to_ms(wanted.ttl)
        self.describe = describe
        self.token = 0
        self.is_holder = False
        self.wait_queue: WaitQueue | None = None
        """The queue in which the entry has had to wait."""
        self.is_described = True
        """False if the row has an older description than `describe` returns."""
        self.unanswered_count = 0
        """The number of requests to join or leave without a response. Each can still reach the database."""
        self.joined_ms = self.renew_at_ms = self.valid_until_ms = 0
        self.answered, self.decided = asyncio.Event(), asyncio.Event()
        """Set when the entry has a place in the queue, and when its wait has ended. The second implies the first."""
        self.error: QuorateError | None = None
        self.renewal_failure = ""
        """The error of the latest renewal that has failed. A success does not clear it."""
        self.on_lost: Callable[[str], None] = lambda reason: None
        self.expiry: Cancellable | None = None
        self._timing = timing

    @property
    def left_ms(self) -> int:
        """The time for which the row is certain to exist. It is counted from the moment at which the last renewal was sent."""
        return max(0, self.valid_until_ms - self._timing.now_ms())

    def request(self) -> Join:
        wanted = self.wanted
        waits = wanted.timeout != 0 or self.unanswered_count > 0  # The row of an earlier attempt would make the lock look busy.
        return Join(self.id, self.queue, wanted.permits, self.ttl_ms, escaped(f"{wanted.kind}/{wanted.name}"), self.describe(), waits)

    def decide(self, *, is_holder: bool = False, error: QuorateError | None = None) -> None:
        self.is_holder, self.error = is_holder, self.error or error
        self.answered.set()
        self.decided.set()


class WaitQueue:
    """The entries of this process that wait for one lock."""

    def __init__(self, queue: str, permits: int, now_ms: int) -> None:
        self.queue, self.permits = queue, permits
        self.waiting: dict[str, Entry] = {}
        """The entries that have a row, in the order of their tokens."""
        self.trying: dict[str, Entry] = {}
        """The entries with `timeout=0`, which the next read decides. Most of them have no row."""
        self.first: Contender | None = None
        self.rank = 0
        """The number of rows ahead of the first entry in `waiting`, up to the number that is read."""
        self.timer: Cancellable | None = None
        self._ranked: Entry | None = None
        self._newest_holder = 0
        self._moved_ms = now_ms

    def __bool__(self) -> bool:
        return bool(self.waiting or self.trying)

    @property
    def next(self) -> Entry | None:
        return next(iter(self.waiting.values()), None)

    def discard(self, entry: Entry) -> None:
        self.waiting.pop(entry.id, None)
        self.trying.pop(entry.id, None)

    def ahead_count(self, entry: Entry) -> int:
        """Returns the number of contenders ahead of an entry if it is known, and otherwise the number of holders."""
        return self.rank if entry is self._ranked and self.rank < self.permits + WAITERS_READ_MAX else self.permits

    def head(self) -> Head:
        tokens = [entry.token for entry in islice(self.waiting.values(), self.permits + 1)]
        return Head(self.queue, self.permits + WAITERS_READ_MAX, max(tokens) if tokens and not self.trying else TOKEN_MAX)

    def apply(self, head: Head, rows: Sequence[ContenderRow], now_ms: int) -> None:
        """Admits the entries that `rows` shows to be holders, and rejects those that cannot wait."""
        for row in rows[: self.permits]:
            if (entry := self.waiting.get(row.id)) is not None and entry.token == row.token:
                self.discard(entry)
                entry.decide(is_holder=True)
        if rows:
            self.first = contender_of(rows[0].description, rows[0].token)
            if (newest := rows[: self.permits][-1].token) != self._newest_holder:
                self._newest_holder, self._moved_ms = newest, now_ms
        ranks = {row.token: rank for rank, row in enumerate(rows)}
        read_until = rows[-1].token if len(rows) == head.row_count else head.token_max
        while (entry := self.next) is not None and entry.token <= read_until and entry.token not in ranks:
            self.discard(entry)
            entry.on_lost(REMOVED)
        self._ranked, self.rank = entry, len(rows) if entry is None else ranks.get(entry.token, len(rows))
        if all(row.left_ms >= 0 for row in rows):  # Otherwise the queue is read again once the expired rows are deleted.
            for entry in list(self.trying.values()):
                self.discard(entry)
                entry.decide()

    def delay_ms(self, rows: Sequence[ContenderRow], now_ms: int, *, is_notified: bool) -> int:
        """Returns the time until the next read."""
        if self.trying or (entry := self.next) is None:
            return 0
        distance = max(1, self.rank - self.permits + 1)
        if is_notified:  # A release that overlaps the join does not see the waiter and notifies nobody, so the first polls come soon.
            delay_ms = min(max(POLL_MS_MIN * distance, now_ms - entry.joined_ms), NOTIFIED_POLL_MS_MAX)
        else:
            delay_ms = min(distance * min(max(POLL_MS_MIN, (now_ms - self._moved_ms) // HOLD_PER_POLL), POLL_MS_MAX), DISTANT_POLL_MS_MAX)
        step_ms = 1 << (delay_ms // 2).bit_length() - 1
        delay_ms -= (now_ms + delay_ms) % step_ms  # Queues with similar intervals then share a request.
        return max(0, min([delay_ms, *(row.left_ms + 1 for row in rows[: self.rank])]))
