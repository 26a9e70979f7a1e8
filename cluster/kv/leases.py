"""Leases. When a lease is not kept alive, it expires and all keys attached to it are deleted together.

The state has two parts. `Leases` is replicated and changes only through log entries. It holds the leases with their TTLs and keys.
`Deadlines` is local to the leader and holds the time at which each lease expires. A leader change can only extend a lease, so a TTL is a
lower bound on the lifetime of a lease.

A new leader gives a lease its full TTL, unless a checkpoint has recorded its expiry. Expiries refer to a replicated clock that checkpoints
advance, so one small entry ages all leases, and time without a leader does not count. The leader records the leases that it has inherited
and those that have been silent for a while. It confirms a full TTL only when the lease has no recorded expiry and none is on its way.
Until then, it can promise only the recorded time.

The leader handles a keep-alive by calling `renew`, waiting for a read barrier, and then responding. The barrier proves that no other leader
had expired the lease at the time of the renewal. Without the barrier, a leader that had been paused could confirm a lease that a newer
leader has already expired. A proposed expiry cannot be withdrawn in the same term. `renew` returns PENDING until the expiry is applied, and
NOT_FOUND afterwards.
"""

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from heapq import heappop, heappush
from itertools import islice, takewhile
from typing import NamedTuple

from quorate.cluster.kv_api.commands import encode, lease_checkpoint, lease_expire

EXPIRIES_PER_CALL = 256
"""The maximum number of lease expiries that the leader proposes at once. The number is limited because deleting the leases' keys delays
other commands. The remaining expiries are proposed 100 ms later.
"""

EXPIRED_KEYS_PER_CALL = 10_000
"""The limit on the number of keys that one batch of lease expiries deletes. Once the batch reaches this number, no more leases are added to
it. The limit exists because other requests wait while the keys are deleted.
"""

VISITS_PER_CALL = 2_500
"""The maximum number of leases that the leader starts to track at once, and of deadlines that it checks. A backlog only delays expiries."""

RETRY_MS = 2_000
"""How long the leader waits for a proposed expiry to be applied. After this time, the expiry is assumed to be rejected or lost, and is
proposed again.
"""

QUEUE_SLACK = 1_024
"""The number of extra entries that the heap of lease deadlines can hold before it is rebuilt. Removed leases stay in the heap until their
deadlines pass. The heap is rebuilt when its length exceeds `2 * lease count + QUEUE_SLACK`.
"""

SILENT_MS = 15_000
"""The time without a renewal after which a lease's expiry is recorded. A lease that is renewed more often causes no log entries."""
RECORDED_TTL_MS_MIN = 2_000
"""A shorter lease is never recorded, because its holder has no time to wait for the disk."""
CHECKPOINT_LEASES_MAX = 2_000
"""The maximum number of leases in a checkpoint, which then takes a few milliseconds. Only one checkpoint is in flight at a time."""
CHECKPOINT_MS_MIN, CHECKPOINT_MS_MAX, CHECKPOINTS_PER_TERM_MIN = 50, 15_000, 5
"""The clock is advanced at intervals of a fifth of the term's age, within these bounds, so that most of even a short term counts."""
CHECKPOINT_RETRY_MS = 500
"""The time after which a checkpoint that has not been applied is proposed again. Renewals may be waiting for it."""


@dataclass(slots=True)
class _Timer:
    """What the leader of one term knows about a lease. It is not replicated."""

    term: int
    deadline_ms: int
    is_expiry_proposed: bool = False
    renewal: tuple[float, int] = (-1, 0)
    """The serial number and the nonce of the last renewal by the lease's owner."""


@dataclass(slots=True, eq=False)
class Lease:
    """The replicated state of one lease. `granted` is the log index of the command that granted the lease. This index distinguishes the
    lease from a later lease with the same ID.
    """

    id: int
    ttl_ms: int
    granted: int
    owner: bytes = b""
    """An opaque identifier of the user who requested the lease. It is empty if access control was disabled at that time."""
    keys: set[bytes] = field(default_factory=set, repr=False)
    """The attached keys. They can include dead keys (see deletions.py), which `Store.lease` and `Store.keys_of` remove."""
    pruned_revision: int = 0
    """The revision up to which dead keys have been removed from `keys`. It is not replicated."""
    position: int = 0
    timer: _Timer | None = None


class Leases:
    """The existing leases, in the order in which they were granted."""

    def __init__(self) -> None:
        self._leases: dict[int, Lease] = {}
        self.counts: Counter[bytes] = Counter()
        """The number of leases per owner."""
        self.key_count = self.added_count = 0
        self.checkpoint_count = 0
        self.clock_ms = 0
        """A clock that runs only while there is a leader, and never faster than the leader's own."""
        self.expiries: dict[int, int] = {}
        """Maps the ID of each recorded lease to the value of `clock_ms` at which it expires."""

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[Lease]:
        return iter(self._leases.values())

    def __reversed__(self) -> Iterator[Lease]:
        return reversed(self._leases.values())

    @property
    def ids(self) -> Iterable[int]:
        return self._leases.keys()

    def get(self, id: int) -> Lease | None:
        return self._leases.get(id)

    def add(self, lease: Lease) -> None:
        assert lease.id not in self._leases, lease
        self._leases[lease.id] = lease
        lease.position = self.added_count = self.added_count + 1
        self.counts[lease.owner] += 1

    def remove(self, id: int) -> None:
        lease = self._leases.pop(id)
        self.key_count -= len(lease.keys)  # Only dead keys are left.
        self.counts[lease.owner] -= 1
        self.expiries.pop(id, None)

    def checkpoint(self, clock_ms: int, renewed: list[int], recorded: list[int]) -> None:
        """Applies a checkpoint (see `commands.lease_checkpoint`)."""
        self.checkpoint_count += 1
        self.clock_ms = clock_ms
        for id in renewed:
            self.expiries.pop(id, None)
        for id, granted, expiry_ms in zip(*[iter(recorded)] * 3, strict=False):
            if (lease := self._leases.get(id)) is not None and lease.granted == granted:
                self.expiries[id] = expiry_ms

    def forget_checkpoints(self) -> None:
        self.checkpoint_count, self.clock_ms, self.expiries = 0, 0, {}

    def attach(self, key: bytes, id: int) -> None:
        self._leases[id].keys.add(key)
        self.key_count += 1

    def detach(self, key: bytes, id: int) -> None:
        self._leases[id].keys.remove(key)
        self.key_count -= 1

    def detach_dead(self, key: bytes, id: int) -> None:
        """Detaches a dead key, unless that has been done or its lease has ended."""
        if (lease := self._leases.get(id)) is not None and key in lease.keys:
            self.detach(key, id)


class Renewal(Enum):
    """The outcome of a keep-alive."""

    RENEWED = "renewed"
    """The TTL was reset. The caller must pass a read barrier before responding."""
    PENDING = "pending"
    """The lease's expiry has been proposed or recorded. The caller should retry after more of the log has been applied."""
    NOT_FOUND = "not found"
    """The lease has expired, was revoked, or was never granted."""
    NOT_LEADING = "not leading"
    """The keep-alive belongs to an earlier term. This node has since moved to a later term, so it cannot renew the lease."""


class _Checkpoint(NamedTuple):
    """A checkpoint that the leader has proposed."""

    number: int = -1
    command: bytes = b""
    expiries: Mapping[int, int] = frozendict()
    clock_ms: int = 0
    renewed: frozenset[int] = frozenset()


class Deadlines:
    """The lease deadlines that the leader tracks during one term. Times are in milliseconds on the leader's monotonic clock."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._begin_term(0, -1)

    def _begin_term(self, now_ms: int, term: int) -> None:
        self._term = term
        self._untracked = deque(self._leases if term >= 0 else ())
        self._untracked.rotate(term * VISITS_PER_CALL)  # Otherwise, a series of short terms would never reach some leases.
        self._inherited_position = self._seen_position = self._leases.added_count
        self._queue: list[tuple[int, int, int]] = []
        """A heap of (due time, lease ID, log index of the grant). After a renewal, an entry is corrected only when it becomes due."""
        self._old_queue: list[tuple[int, int, int]] = []  # The rest of the heap from which `_queue` is being rebuilt.
        self._unrecorded: OrderedDict[int, int] = OrderedDict()
        """Maps a lease ID to the time at which its expiry is to be recorded, the earliest first."""
        self._outdated: OrderedDict[int, None] = OrderedDict()
        """The leases whose renewal waits until a checkpoint removes their recorded expiry."""
        self._checkpoint = _Checkpoint()
        self._term_began_ms = self._checkpointed_ms = now_ms
        self._offset_ms = self._leases.clock_ms - now_ms
        """The difference between the replicated clock and the leader's clock."""

    def is_sole_owner(self, id: int, serial: int, nonce: int, now_ms: int, term: int) -> bool:
        """Records a renewal by the process that was granted a lease, and returns False if a copy of that process has renewed it too.

        A copy that lags behind is refused. If two are level, both are refused from then on, so that the keys of both expire.
        """
        if (lease := self._leases.get(id)) is None:
            return True
        timer = self._timer(lease, now_ms, term)
        last_serial, last_nonce = timer.renewal
        if serial > last_serial:
            timer.renewal = (serial, nonce)
        elif serial == last_serial and nonce != last_nonce:
            timer.renewal = (math.inf, 0)
        return timer.renewal == (serial, nonce)

    def renew(self, id: int, now_ms: int, term: int) -> Renewal:
        """Resets a lease's TTL. The caller must pass a read barrier before it confirms the renewal to the client."""
        if term < self._term:
            return Renewal.NOT_LEADING
        if (lease := self._leases.get(id)) is None:
            return Renewal.NOT_FOUND
        if (timer := self._timer(lease, now_ms, term)).is_expiry_proposed:
            return Renewal.PENDING
        timer.deadline_ms = now_ms + lease.ttl_ms
        self._record_when_silent(lease, now_ms)
        if id in self._leases.expiries or (id in self._checkpoint.expiries and self._is_checkpointing):
            self._outdated[id] = None
            return Renewal.PENDING
        self._outdated.pop(id, None)
        return Renewal.RENEWED

    def recorded_ms(self, id: int, now_ms: int) -> int:
        """Returns the time that every later leader would still give a lease whose renewal is PENDING, or 0 if that is unknown.

        The time does not run down, because only checkpoints move the replicated clock, and the next one removes the lease's record.
        """
        if (lease := self._leases.get(id)) is None or lease.timer is None or lease.timer.is_expiry_proposed:
            return 0
        # A later leader starts from the applied state, from the checkpoint in flight, or from one that is yet to be proposed.
        expiry_ms = self._leases.expiries.get(id)
        states = [(expiry_ms, self._leases.clock_ms)]
        if self._is_checkpointing:
            expiry_ms = self._checkpoint.expiries.get(id, None if id in self._checkpoint.renewed else expiry_ms)
            states.append((expiry_ms, self._checkpoint.clock_ms))
        if id not in self._outdated or len(self._outdated) > CHECKPOINT_LEASES_MAX:
            states.append((expiry_ms, now_ms + self._offset_ms))
        left_ms = min((expiry - clock for expiry, clock in states if expiry is not None), default=0)
        return max(0, min(lease.ttl_ms, left_ms))

    def remaining_ms(self, id: int, now_ms: int, term: int) -> int:
        """Returns the remaining lifetime of a lease on the leader of `term`, or 0 if the lease does not exist."""
        lease = self._leases.get(id)
        return 0 if lease is None else max(0, self._timer(lease, now_ms, term).deadline_ms - now_ms)

    def overdue(self, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns the commands that the leader should propose now to expire overdue leases."""
        if term < self._term:
            return []
        self._observe(now_ms, term)
        found: list[bytes] = []
        key_count = 0
        for _ in range(VISITS_PER_CALL):
            queue = self._queue if self._queue and self._queue[0][0] <= now_ms else self._old_queue
            if not queue or len(found) >= EXPIRIES_PER_CALL or key_count >= EXPIRED_KEYS_PER_CALL:
                break
            due_ms, id, granted = heappop(queue)
            if (lease := self._leases.get(id)) is None:
                self._unrecorded.pop(id, None)
            if lease is None or lease.granted != granted:
                continue
            timer = self._timer(lease, now_ms, term)
            if (due_ms := max(due_ms, timer.deadline_ms)) > now_ms:
                heappush(self._queue, (due_ms, id, granted))
                continue
            key_count += len(lease.keys)
            timer.is_expiry_proposed = True
            heappush(self._queue, (now_ms + RETRY_MS, id, granted))
            found.append(encode(lease_expire(id, granted, term)))
        return found

    @property
    def next_due_ms(self) -> float:
        """The time before which no lease expires, unless the log changes. Checkpoints need no such precision."""
        return 0 if self._untracked or self._old_queue else self._queue[0][0] if self._queue else math.inf

    @property
    def _is_checkpointing(self) -> bool:
        return self._checkpoint.number == self._leases.checkpoint_count

    def checkpoints(self, now_ms: int, term: int) -> list[bytes]:
        """Returns the checkpoint that the leader should propose now, if there is one. `overdue` or `renew` must be called first."""
        waited_ms = now_ms - self._checkpointed_ms
        has_work = waited_ms >= CHECKPOINT_RETRY_MS if self._is_checkpointing else self._leases.expiries or self._unrecorded
        if term != self._term or not has_work:
            return []
        if not self._is_checkpointing:
            renewed = self._take_outdated()
            recorded = self._take_silent(now_ms, CHECKPOINT_LEASES_MAX - len(renewed))
            interval_ms = min(max((now_ms - self._term_began_ms) // CHECKPOINTS_PER_TERM_MIN, CHECKPOINT_MS_MIN), CHECKPOINT_MS_MAX)
            if not (renewed or recorded or (self._leases.expiries and waited_ms >= interval_ms)):
                return []
            number = self._leases.checkpoint_count
            command = encode(lease_checkpoint(term, number, clock_ms := now_ms + self._offset_ms, renewed, recorded))
            expiries = dict(zip(recorded[::3], recorded[2::3], strict=True))
            self._checkpoint = _Checkpoint(number, command, expiries, clock_ms, frozenset(renewed))
        self._checkpointed_ms = now_ms
        return [self._checkpoint.command]

    def _take_outdated(self) -> list[int]:
        taken = [self._outdated.popitem(last=False)[0] for _ in range(min(len(self._outdated), CHECKPOINT_LEASES_MAX))]
        return [id for id in taken if id in self._leases.expiries]

    def _take_silent(self, now_ms: int, count_max: int) -> list[int]:
        recorded: list[int] = []
        for id, _ in list(takewhile(lambda item: item[1] <= now_ms, islice(self._unrecorded.items(), count_max))):
            del self._unrecorded[id]
            if (lease := self._leases.get(id)) is not None and not (timer := self._timer(lease, now_ms, self._term)).is_expiry_proposed:
                recorded += id, lease.granted, timer.deadline_ms + self._offset_ms
        return recorded

    def _record_when_silent(self, lease: Lease, now_ms: int) -> None:
        self._unrecorded.pop(lease.id, None)
        if lease.ttl_ms > SILENT_MS:
            self._unrecorded[lease.id] = now_ms + SILENT_MS

    def _timer(self, lease: Lease, now_ms: int, term: int) -> _Timer:
        """Returns a lease's timer, which is created on its first use in each term."""
        if term > self._term:
            self._begin_term(now_ms, term)
        if lease.timer is None or lease.timer.term != self._term:
            is_new = lease.position > self._inherited_position
            deadline_ms = (now_ms if is_new else self._term_began_ms) + lease.ttl_ms
            if is_new:
                self._record_when_silent(lease, now_ms)
            elif lease.id in self._leases.expiries:
                deadline_ms = self._leases.expiries[lease.id] - self._offset_ms
            elif lease.ttl_ms >= RECORDED_TTL_MS_MIN:
                self._unrecorded[lease.id] = now_ms
                self._unrecorded.move_to_end(lease.id, last=False)
            lease.timer = _Timer(self._term, deadline_ms)
            heappush(self._queue, (deadline_ms, lease.id, lease.granted))
        return lease.timer

    def _observe(self, now_ms: int, term: int) -> None:
        """Starts tracking some of the leases that are new or inherited from an earlier term."""
        if term > self._term:
            self._begin_term(now_ms, term)
        self._untracked += takewhile(lambda lease: lease.position > self._seen_position, reversed(self._leases))
        self._seen_position = self._leases.added_count
        for _ in range(min(len(self._untracked), VISITS_PER_CALL)):
            if (lease := self._untracked.pop()) is self._leases.get(lease.id):
                self._timer(lease, now_ms, term)
        if len(self._queue) > 2 * len(self._leases) + QUEUE_SLACK and not self._old_queue:
            self._queue, self._old_queue = [], self._queue
