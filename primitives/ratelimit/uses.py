"""Records how much of a rate limit all processes have used in the last period, by storing one cluster key per use.

A use is one admitted unit in "strict" mode, or one reserved chunk in "quota" mode. The key is written before the use and remains until one
period after the use, even if the process crashes. Limiting the number of keys therefore limits the number of uses in any period.

Keys that are written close together in time form a batch and share a lease. The process revokes the lease one period after the batch's last
use. If the process dies, the lease expires instead.
"""

import asyncio
from collections import OrderedDict, deque
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import count

from quorate.clock import sleep
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import RangeResult
from quorate.errors import LeaseNotFound, Overloaded, QuorateError
from quorate.primitives.backends.keys.store import KeyStore, StoreLease, final_range
from quorate.primitives.backends.per_loop import is_running
from quorate.primitives.ratelimit.outages import KeyedLocks, OutageMonitor

BATCHES = 20
"""The number of batches per period. Batching keeps a key alive longer than necessary, on average by 1/40 of the period."""
BATCH_KEYS_MAX = 5_000
"""The maximum number of keys in a batch, which is half of the keys that a lease allows. Deleting a full batch takes about 15 ms on each
node.
"""
USES_MAX = 1_000_000
"""The maximum number of stored keys per rate limit. The number of keys is checked once per batch, so each process can exceed this maximum
by one batch.
"""
SPARE_MS = 2_000
"""The margin by which a lease outlasts the rate's period, so that a slow write or a failover does not make the keys expire early."""
WRITES_MAX = 3
"""The maximum number of attempts to record one use. A write is retried if its lease has expired or has less than one period left."""
FULL_MAX = 10_000
"""The maximum number of exhausted rate limit keys that a process caches.

Evicting a key from this cache is safe. The only cost is one extra write when the next request for that key is rejected.
"""
RECHECKS_PER_BATCH = 4
"""The number of times that an exhausted rate limit key is rechecked in each batch interval, regardless of the request rate."""
KEY_BYTES_MAX = 200
"""The maximum length of a rate limit key. A longer key is replaced by its hash, because keys may come from untrusted input."""


@dataclass(slots=True)
class Batch:
    lease: StoreLease
    open_until_ms: int
    last_ms: int = 0
    """The time of the last use in this batch."""
    key_count: int = 0
    pending_count: int = 0
    """The number of writes in flight."""


class UsageLog:
    """Records this process's uses of one rate limit in the cluster, and deletes them after one period."""

    def __init__(self, store: KeyStore, prefix: bytes, period_ms: int, monitor: OutageMonitor) -> None:
        self._store = store
        self._timing = store.timing
        self._prefix = prefix
        self._period_ms = period_ms
        self._monitor = monitor
        self.batch_ms = max(1, period_ms // BATCHES)
        self._batches: deque[Batch] = deque()
        """The batches whose leases are still active, oldest first. New keys go into the last batch."""
        self._granting = KeyedLocks()
        self._expiring: asyncio.Task[None] | None = None
        self._numbers = count()
        self._full: OrderedDict[bytes, int] = OrderedDict()
        """The key prefixes whose limit is exhausted, with the time to recheck each prefix.

        A recheck is a read, which is cheaper than a write that is then rejected.
        """
        self._crowded_until_ms: int | None = None
        """The time at which to count the stored keys again, or None if the rate limit has fewer than USES_MAX stored keys."""

    async def add(self, key: str, number: int, count_max: int) -> int | None:
        """Records `number` uses of a rate limit key, unless the key's total would exceed `count_max`.

        Returns how many more uses are allowed, or None if the uses were rejected. Raises Overloaded if the cluster cannot store the uses.
        """
        if self._batches and not is_running(self._expiring):  # The client was restarted, or this is a forked child.
            self._expiring = self._store.background.start(self._keep_expiring())
            await self._expire()
        prefix = self._prefix + name_of(key) + b"\0"
        if prefix in self._full:
            if self._timing.now_ms() < self._full[prefix]:
                return None
            if await self._count(prefix) + number > count_max:
                self._recheck_later(prefix)
                return None
            self._full.pop(prefix, None)
        await self._require_room()
        for _ in range(WRITES_MAX):
            left = await self._write(prefix, number, count_max)
            if left is not None and left < 0:
                self._recheck_later(prefix)
                return None
            if left is not None:
                return left
        raise Overloaded(
            f"cannot record rate limit usage, because the cluster is too slow: {WRITES_MAX} consecutive writes took too long; "
            "check `quorate status`"
        )

    async def _count(self, prefix: bytes) -> int:
        return (await self._monitor.track(self._store.range(prefix=prefix, limit=1, keys_only=True))).total

    def _recheck_later(self, prefix: bytes) -> None:
        self._full[prefix] = self._timing.now_ms() + self.batch_ms // RECHECKS_PER_BATCH
        if len(self._full) > FULL_MAX:
            self._full.popitem(last=False)

    async def _require_room(self) -> None:
        if self._crowded_until_ms is not None and self._crowded_until_ms <= self._timing.now_ms():
            self._note_total(await self._count(self._prefix))
        if self._crowded_until_ms is not None:
            raise Overloaded(
                f"the cluster already stores the maximum of {USES_MAX:,} usage records for this rate limit; shorten the rate's period"
            )

    def _note_total(self, total: int) -> None:
        self._crowded_until_ms = self._timing.now_ms() + self.batch_ms // RECHECKS_PER_BATCH if total >= USES_MAX else None

    async def _write(self, prefix: bytes, number: int, count_max: int) -> int | None:
        """Writes the given number of uses, and returns how many more uses are allowed.

        A negative result means that the limit was exceeded and the uses are rejected. None means that the write must be retried.
        """
        batch = await self._open_batch(number)
        own = [prefix + f"{batch.lease.id:x}/{next(self._numbers)}".encode() for _ in range(number)]
        operations = [commands.range(prefix=prefix, count_only=True), *(commands.put(each, b"", lease=batch.lease.id) for each in own)]
        is_first = not batch.key_count
        if is_first:
            operations.append(commands.range(prefix=self._prefix, count_only=True))
        batch.key_count += number
        batch.pending_count += 1
        try:
            result = await self._monitor.track(self._store.transaction([], operations))
        except LeaseNotFound:
            batch.open_until_ms = 0
            return None
        finally:
            batch.pending_count -= 1
            batch.last_ms = self._timing.now_ms()
        if is_first:
            self._note_total(final_range(result).total)
        before = result.results[0]
        assert isinstance(before, RangeResult), before
        left = count_max - before.total - number
        if left < 0:
            self._store.background.start(self._delete_uses(own))
        elif batch.lease.left_ms < self._period_ms:  # If this process died now, the use would expire too early.
            await self._delete_uses(own)
            return None
        return left

    async def _delete_uses(self, keys: list[bytes]) -> None:
        with suppress(QuorateError):  # If the deletion fails, the keys expire with their lease.
            await self._store.transaction([], [commands.delete(key) for key in keys])

    def _has_open_batch(self, number: int) -> bool:
        if not self._batches:
            return False
        batch = self._batches[-1]
        is_fresh = batch.open_until_ms > self._timing.now_ms() and batch.lease.left_ms >= self._period_ms
        return is_fresh and batch.key_count + number <= BATCH_KEYS_MAX

    async def _open_batch(self, number: int) -> Batch:
        """Returns a batch that has room for the given number of additional keys."""
        if not self._has_open_batch(number):
            async with self._granting.of():
                if not self._has_open_batch(number):
                    lease = await self._monitor.track(self._store.lease(ttl=(self._period_ms + 2 * self.batch_ms + SPARE_MS) / 1000))
                    now_ms = self._timing.now_ms()
                    self._batches.append(Batch(lease, open_until_ms=now_ms + self.batch_ms, last_ms=now_ms))
                    if not is_running(self._expiring):
                        self._expiring = self._store.background.start(self._keep_expiring())
        return self._batches[-1]

    async def _keep_expiring(self) -> None:
        while self._batches:
            due_in_ms = self._batches[0].last_ms + self._period_ms - self._timing.now_ms()
            await sleep(self._timing, due_in_ms if due_in_ms > 0 else self.batch_ms)
            await self._expire()

    async def _expire(self) -> None:
        """Revokes the leases of the batches whose last use was at least one period ago."""
        batches = self._batches
        while batches and not batches[0].pending_count and batches[0].last_ms + self._period_ms <= self._timing.now_ms():
            lease = batches.popleft().lease
            # In a forked child, the lease is marked as lost. It must not be revoked, because the parent may still be using it.
            if not lease.lost.is_set():
                with suppress(QuorateError):  # The lease is no longer renewed, so it expires anyway.
                    await lease.revoke()


def name_of(key: str) -> bytes:
    """Encodes a rate limit key for use inside a cluster key. The result has no NUL byte, so the prefixes of different keys
    never overlap.
    """
    name = key.encode("utf-8", "surrogatepass")
    return name if len(name) <= KEY_BYTES_MAX and b"\0" not in name else blake2b(name, digest_size=16).hexdigest().encode()
