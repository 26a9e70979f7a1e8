"""Leases. When a lease is not kept alive, it expires and all keys attached to it are deleted together.

The state has two parts. `Leases` is replicated and changes only through log entries. It holds the leases with their TTLs and keys.
`Deadlines` is local to the leader and holds the time at which each lease expires. A leader change can only extend a lease, so a TTL is a
lower bound on the lifetime of a lease.

A new leader gives a lease its full TTL, unless a checkpoint has recorded its expiry. Expiries refer to a replicated clock that checkpoints
advance, so one small entry ages all leases, and time without a leader does not count. The leader records the leases that it has inherited
and those that have been silent for a while. It confirms a renewal only when the lease has no recorded expiry and none is on its way.

The leader handles a keep-alive by calling `renew`, waiting for a read barrier, and then responding. The barrier proves that no other leader
had expired the lease at the time of the renewal. Without the barrier, a leader that had been paused could confirm a lease that a newer
leader has already expired. A proposed expiry cannot be withdrawn in the same term. `renew` returns PENDING until the expiry is applied, and
NOT_FOUND afterwards.
"""

import math
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from enum import Enum
from heapq import heapify, heappop, heappush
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


class Lease:
    """The replicated state of one lease. `granted` is the log index of the command that granted the lease. This index distinguishes the
    lease from a later lease with the same ID.
    """

    __slots__ = ("granted", "id", "keys", "owner", "ttl_ms")

    def __init__(self, id: int, ttl_ms: int, granted: int, owner: bytes = b"") -> None:
        self.id = id
        self.owner = owner
        """An opaque identifier of the user who requested the lease. It is empty if access control was disabled at that time."""
        self.ttl_ms = ttl_ms
        self.granted = granted
        self.keys: set[bytes] = set()

    def __repr__(self) -> str:
        return f"<Lease {self.id} ttl={self.ttl_ms}ms keys={len(self.keys)}>"


class Leases:
    """The existing leases, in the order in which they were granted."""

    def __init__(self) -> None:
        self._leases: dict[int, Lease] = {}
        self.counts: Counter[bytes] = Counter()
        """The number of leases per owner."""
        self.key_count = 0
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
        self.counts[lease.owner] += 1

    def remove(self, id: int) -> None:
        lease = self._leases.pop(id)
        assert not lease.keys, lease
        self.counts[lease.owner] -= 1
        self.expiries.pop(id, None)

    def left_ms(self, lease: Lease) -> int:
        """Returns the time that a new leader gives a lease."""
        expiry_ms = self.expiries.get(lease.id)
        return lease.ttl_ms if expiry_ms is None else expiry_ms - self.clock_ms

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
    recorded: frozenset[int] = frozenset()


class Deadlines:
    """The lease deadlines that the leader tracks during one term. Times are in milliseconds on the leader's monotonic clock."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._term = -1
        self._known: dict[int, tuple[int, int]] = {}
        """Maps each lease ID to a pair: the log index of the lease's grant, and its deadline."""
        self._queue: list[tuple[int, int, int]] = []
        """A heap of (due time, lease ID, log index of the grant). The due time can be earlier than the lease's deadline, because a renewal
        updates only `_known`. The heap entry is corrected when it becomes due.
        """
        self._proposed: set[int] = set()
        self._renewals: dict[int, tuple[float, int]] = {}
        """Maps a lease ID to the serial number and the nonce of the last renewal by the lease's owner."""
        self._unrecorded: OrderedDict[int, int] = OrderedDict()
        """Maps a lease ID to the time at which its expiry is to be recorded, the earliest first."""
        self._outdated: dict[int, None] = {}
        """The leases whose renewal waits until a checkpoint removes their recorded expiry."""
        self._checkpoint = _Checkpoint()
        self._term_began_ms = self._checkpointed_ms = 0
        self._offset_ms = 0
        """The difference between the replicated clock and the leader's clock."""

    def is_sole_owner(self, id: int, serial: int, nonce: int, now_ms: int, term: int) -> bool:
        """Records a renewal by the process that was granted a lease, and returns False if a copy of that process has renewed it too.

        A copy that lags behind is refused. If two are level, both are refused from then on, so that the keys of both expire.
        """
        self._observe(now_ms, max(term, self._term))
        if id not in self._known:
            return True
        last_serial, last_nonce = self._renewals.get(id, (-1, 0))
        if serial > last_serial:
            self._renewals[id] = (serial, nonce)
        elif serial == last_serial and nonce != last_nonce:
            self._renewals[id] = (math.inf, 0)
        return self._renewals.get(id) == (serial, nonce)

    def renew(self, id: int, now_ms: int, term: int) -> Renewal:
        """Resets a lease's TTL. The caller must pass a read barrier before it confirms the renewal to the client."""
        if term < self._term:
            return Renewal.NOT_LEADING
        self._observe(now_ms, term)
        lease = self._leases.get(id)
        if lease is None:
            return Renewal.NOT_FOUND
        if id in self._proposed:
            return Renewal.PENDING
        self._restart(lease, now_ms)
        if id in self._leases.expiries or (id in self._checkpoint.recorded and self._is_checkpointing):
            self._outdated[id] = None
            return Renewal.PENDING
        self._outdated.pop(id, None)
        return Renewal.RENEWED

    def remaining_ms(self, id: int, now_ms: int, term: int) -> int:
        """Returns the remaining lifetime of a lease on the leader of `term`, or 0 if the lease does not exist."""
        self._observe(now_ms, max(term, self._term))
        lease, known = self._leases.get(id), self._known.get(id)
        if lease is None or known is None or known[0] != lease.granted:
            return 0
        return max(0, known[1] - now_ms)

    def overdue(self, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns the commands that the leader should propose now to expire overdue leases."""
        if term < self._term:
            return []
        self._observe(now_ms, term)
        found: list[bytes] = []
        key_count = 0
        while self._queue and self._queue[0][0] <= now_ms and len(found) < EXPIRIES_PER_CALL and key_count < EXPIRED_KEYS_PER_CALL:
            _, id, granted = heappop(self._queue)
            lease = self._leases.get(id)
            if lease is None or lease.granted != granted:
                self._forget(id, granted)
                continue
            deadline = self._known[id][1]
            if deadline > now_ms:
                heappush(self._queue, (deadline, id, granted))
                continue
            key_count += len(lease.keys)
            self._proposed.add(id)
            heappush(self._queue, (now_ms + RETRY_MS, id, granted))
            found.append(encode(lease_expire(id, granted, term)))
        return found

    @property
    def _is_checkpointing(self) -> bool:
        return self._checkpoint.number == self._leases.checkpoint_count

    def checkpoints(self, now_ms: int, term: int) -> list[bytes]:
        """Returns the checkpoint that the leader should propose now, if there is one. `overdue` or `renew` must be called first."""
        waited_ms = now_ms - self._checkpointed_ms
        if term != self._term or (self._is_checkpointing and waited_ms < CHECKPOINT_RETRY_MS):
            return []
        if not self._is_checkpointing:
            if not (self._leases.expiries or self._unrecorded):
                return []
            renewed = self._take_outdated()
            recorded = self._take_silent(now_ms, CHECKPOINT_LEASES_MAX - len(renewed))
            interval_ms = min(max((now_ms - self._term_began_ms) // CHECKPOINTS_PER_TERM_MIN, CHECKPOINT_MS_MIN), CHECKPOINT_MS_MAX)
            if not (renewed or recorded or (self._leases.expiries and waited_ms >= interval_ms)):
                return []
            number = self._leases.checkpoint_count
            command = encode(lease_checkpoint(term, number, now_ms + self._offset_ms, renewed, recorded))
            self._checkpoint = _Checkpoint(number, command, frozenset(recorded[::3]))
        self._checkpointed_ms = now_ms
        return [self._checkpoint.command]

    def _take_outdated(self) -> list[int]:
        outdated = filter(self._leases.expiries.__contains__, self._outdated)
        taken = list(islice(outdated, CHECKPOINT_LEASES_MAX))
        self._outdated = dict.fromkeys(outdated)
        return taken

    def _take_silent(self, now_ms: int, count_max: int) -> list[int]:
        recorded: list[int] = []
        for id, _ in list(takewhile(lambda item: item[1] <= now_ms, islice(self._unrecorded.items(), count_max))):
            del self._unrecorded[id]
            if self._leases.get(id) is not None and id not in self._proposed:
                granted, deadline = self._known[id]
                recorded += id, granted, deadline + self._offset_ms
        return recorded

    def _restart(self, lease: Lease, now_ms: int) -> None:
        self._known[lease.id] = (lease.granted, now_ms + lease.ttl_ms)
        self._unrecorded.pop(lease.id, None)
        if lease.ttl_ms > SILENT_MS:
            self._unrecorded[lease.id] = now_ms + SILENT_MS

    def _observe(self, now_ms: int, term: int) -> None:
        """Resets all deadlines if a new term has started, and starts tracking newly granted leases. New leases are always the last entries
        in `Leases`.
        """
        if term != self._term:
            self._term = term
            self._proposed, self._renewals = set(), {}
            leases = self._leases
            self._known = {lease.id: (lease.granted, now_ms + leases.left_ms(lease)) for lease in leases}
            inherited = (lease.id for lease in leases if lease.ttl_ms >= RECORDED_TTL_MS_MIN and lease.id not in leases.expiries)
            self._unrecorded, self._outdated, self._checkpoint = OrderedDict.fromkeys(inherited, now_ms), {}, _Checkpoint()
            self._term_began_ms = self._checkpointed_ms = now_ms
            self._offset_ms = leases.clock_ms - now_ms
            self._rebuild()
        for lease in reversed(self._leases):
            known = self._known.get(lease.id)
            if known is not None and known[0] == lease.granted:
                break
            self._proposed.discard(lease.id)
            self._renewals.pop(lease.id, None)
            self._restart(lease, now_ms)
            heappush(self._queue, (now_ms + lease.ttl_ms, lease.id, lease.granted))
        if len(self._queue) > 2 * len(self._leases) + QUEUE_SLACK:
            self._known = {lease.id: self._known[lease.id] for lease in self._leases}
            self._proposed &= self._known.keys()
            self._renewals = {id: last for id, last in self._renewals.items() if id in self._known}
            self._unrecorded = OrderedDict(item for item in self._unrecorded.items() if item[0] in self._known)
            self._rebuild()

    def _rebuild(self) -> None:
        self._queue = [(deadline, id, granted) for id, (granted, deadline) in self._known.items()]
        heapify(self._queue)

    def _forget(self, id: int, granted: int) -> None:
        """Stops tracking a removed lease. A later lease with the same ID is not affected."""
        if id in self._known and self._known[id][0] == granted:
            del self._known[id]
            self._unrecorded.pop(id, None)
            self._renewals.pop(id, None)
            self._proposed.discard(id)
