"""Records how much of a rate limit all processes have used in the last period, by storing one cluster key per use.

A use is one admitted unit in "strict" mode, or one chunk in "quota" mode. The key is written before the use and remains until one
period after the use, even if the process crashes. Limiting the number of keys therefore limits the number of uses in any period.

Keys that are written close together in time form a batch and share a lease. The process revokes the lease one period after the batch's last
use. The lease is never renewed, so if the process has exited, it expires only slightly later.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import count
from typing import NamedTuple

from quorate.clock import sleep
from quorate.cluster.client.lease import Lease
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import RangeResult, TxnResult
from quorate.errors import BadRequest, LeaseNotFound, Overloaded, QuorateError
from quorate.forks import call_in_forked_child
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
"""The largest margin by which a lease outlasts its batch, so that a slow write or a failover does not make the keys expire early.

The margin keeps the uses of an exited process counted. With short periods, a process therefore adds it only after a write has been slow.
"""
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


class Rejection(NamedTuple):
    number: int
    """The amount that was rejected. A smaller amount may still fit."""
    recheck_ms: int


class Written(NamedTuple):
    earlier_count: int
    """The number of uses of the rate limit key before the write."""
    revision: int


class UsageLog:
    """Records this process's uses of one rate limit in the cluster, and deletes them after one period."""

    def __init__(self, store: KeyStore, prefix: bytes, period_ms: int, monitor: OutageMonitor) -> None:
        self._store = store
        self._timing = store.timing
        self._prefix = prefix
        self._period_ms = period_ms
        self._monitor = monitor
        self.batch_ms = max(1, period_ms // BATCHES)
        self._spare_ms = min(SPARE_MS, self.batch_ms)
        self._batches: deque[Batch] = deque()
        """The batches whose leases are still active, oldest first. New keys go into the last batch."""
        self._granting = KeyedLocks()
        self._expiring: asyncio.Task[None] | None = None
        self._numbers = count()
        self._full: OrderedDict[bytes, Rejection] = OrderedDict()
        """The key prefixes whose limit is exhausted, each with its last rejection.

        A recheck is a read, which is cheaper than a write that is then rejected.
        """
        self._crowded_until_ms: int | None = None
        """The time at which to count the stored keys again, or None if the rate limit has fewer than USES_MAX stored keys."""
        call_in_forked_child(self)

    async def add(self, key: str, number: int, count_max: int) -> int | None:
        """Records `number` uses of a rate limit key, unless the key's total would exceed `count_max`.

        Returns how many more uses are allowed, or None if the uses were rejected. Raises Overloaded if the cluster cannot store the uses.
        """
        await self.resume()
        if self.is_exhausted(key, number):
            return None
        prefix = self.prefix_of(key)
        if prefix in self._full or not self._has_open_batch(number):  # A rejection should not cost a lease.
            if await self._count(prefix) + number > count_max:
                self.note_exhausted(key, number)
                return None
            self._full.pop(prefix, None)
        for _ in range(WRITES_MAX):
            batch = await self.open_batch(number)
            own = self.new_keys(key, batch, number)
            written = await self.write(key, batch, dict.fromkeys(own, b""))
            if written is None:
                continue
            if written.earlier_count + number > count_max:
                await self.delete(own)
                self.note_exhausted(key, number)  # This comes last, so that a later waiter is not rejected and queued first.
                return None
            if self.confirm(batch):
                return count_max - written.earlier_count - number
            await self.delete(own)
        raise Overloaded(
            f"cannot record rate limit usage, because the cluster is too slow: {WRITES_MAX} consecutive writes took too long; "
            "check `quorate status`"
        )

    async def _count(self, prefix: bytes) -> int:
        return (await self._monitor.track(self._store.range(prefix=prefix, limit=1, keys_only=True))).total

    async def resume(self) -> None:
        """Resumes the expiry of batches after the client was restarted."""
        if self._batches and not is_running(self._expiring):
            self._expiring = self._store.background.start(self._keep_expiring())
            await self._expire()

    def prefix_of(self, key: str) -> bytes:
        return self._prefix + name_of(key) + b"\0"

    def is_exhausted(self, key: str, number: int) -> bool:
        """Returns True if the cluster has rejected this amount too recently to be queried again."""
        last = self._full.get(self.prefix_of(key))
        return last is not None and number >= last.number and self._timing.now_ms() < last.recheck_ms

    def expects_room(self, key: str) -> bool:
        """Returns True if a write for this key is worth trying without a read.

        That is not so within a period of the key's last rejection, nor in a process without batches, whose rejection would cost a lease.
        """
        last = self._full.get(self.prefix_of(key))
        return bool(self._batches) and (last is None or last.recheck_ms + self._period_ms <= self._timing.now_ms())

    def note_exhausted(self, key: str, number: int) -> None:
        self._full[self.prefix_of(key)] = Rejection(number, self._timing.now_ms() + self.batch_ms // RECHECKS_PER_BATCH)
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

    def new_keys(self, key: str, batch: Batch, number: int) -> list[bytes]:
        """Returns unique cluster keys for `number` uses of a rate limit key."""
        return [self.prefix_of(key) + f"{batch.lease.id:x}/{next(self._numbers)}".encode() for _ in range(number)]

    async def write(
        self, key: str, batch: Batch, values: Mapping[bytes, bytes], when: Sequence[commands.Comparison] = ()
    ) -> Written | None:
        """Writes cluster keys in a batch. Returns None if nothing was written."""
        operations = [commands.range(prefix=self.prefix_of(key), count_only=True)]
        operations += (commands.put(each, value, lease=batch.lease.id) for each, value in values.items())
        is_first = not batch.key_count
        if is_first:
            operations.append(commands.range(prefix=self._prefix, count_only=True))
        batch.key_count += len(values)
        batch.pending_count += 1
        try:
            result = await self._monitor.track(self._store.transaction(list(when), operations))
        except LeaseNotFound:
            batch.open_until_ms, self._spare_ms = 0, SPARE_MS
            return None
        except BadRequest:
            batch.key_count -= len(values)
            raise
        finally:
            batch.pending_count -= 1
            batch.last_ms = self._timing.now_ms()
        if not result.succeeded:
            batch.key_count -= len(values)
            return None
        if is_first:
            self._note_total(final_range(result).total)
        return Written(first_range(result).total, result.revision)

    def confirm(self, batch: Batch) -> bool:
        """Returns True if the batch's keys will last for another period. Otherwise, later batches get a larger margin."""
        if batch.lease.left_ms >= self._period_ms:
            return True
        self._spare_ms = SPARE_MS
        return False

    async def delete(self, keys: list[bytes]) -> None:
        """Deletes the keys of uses that were not admitted. It waits for the result, because the process may exit right afterwards."""

        async def delete_keys() -> None:
            with suppress(QuorateError):  # If the deletion fails, the keys expire with their lease.
                await self._monitor.track(self._store.transaction([], [commands.delete(key) for key in keys]))

        try:
            await delete_keys()
        except asyncio.CancelledError:
            self._store.background.start(delete_keys())
            raise

    def _has_open_batch(self, number: int) -> bool:
        if not self._batches:
            return False
        batch = self._batches[-1]
        is_fresh = batch.open_until_ms > self._timing.now_ms() and batch.lease.left_ms >= self._period_ms
        return is_fresh and batch.key_count + number <= BATCH_KEYS_MAX

    async def open_batch(self, number: int) -> Batch:
        """Returns a batch that has room for the given number of additional keys."""
        await self._require_room()
        if not self._has_open_batch(number):
            async with self._granting.of():
                if not self._has_open_batch(number):
                    lease = await self._monitor.track(self._store.lease(ttl=(self._period_ms + 2 * self.batch_ms + self._spare_ms) / 1000))
                    if isinstance(lease, Lease):
                        lease._stop_renewing()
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
            # A lease that counts as lost is revoked too, because a new leader restarts its TTL.
            with suppress(QuorateError):  # The lease is not renewed, so it expires anyway.
                await batches.popleft().lease.revoke()

    def _on_forked(self) -> None:
        """Forgets the batches, because the parent process may still be using them."""
        self._batches, self._expiring = deque(), None


def first_range(result: TxnResult) -> RangeResult:
    """Returns the result of a transaction's first operation, which must be a range read."""
    found = result.results[0]
    assert isinstance(found, RangeResult), found
    return found


def name_of(key: str) -> bytes:
    """Encodes a rate limit key for use inside a cluster key. The result has no NUL byte, so the prefixes of different keys
    never overlap.
    """
    name = key.encode("utf-8", "surrogatepass")
    return name if len(name) <= KEY_BYTES_MAX and b"\0" not in name else blake2b(name, digest_size=16).hexdigest().encode()
