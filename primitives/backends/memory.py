"""`InMemoryBackend`, a single-process backend for testing programs that use locks. It cannot be shared between processes.

The backend runs the key-value state machine without a replicated log, so the primitives behave as they do on a cluster.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from random import Random
from types import TracebackType
from typing import Self

from quorate.clock import LoopTiming, Timing
from quorate.cluster.client.lease import KEEP_ALIVES_PER_TTL
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watches import Batch, Sink, Watcher, WatchHub
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.commands import Comparison, Operation, Text
from quorate.cluster.kv_api.queues import Exchanged, decode_exchanged
from quorate.cluster.kv_api.results import DeleteResult, RangeResult, TxnResult, WatchEvent
from quorate.cluster.replicated_log import DEFAULT_GROUP, Consistency
from quorate.errors import QuorateError
from quorate.primitives.backends.interface import DESCRIBE, SUBSCRIBE
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.keys.handover.leader import TurnTracker
from quorate.protocols.core import Entry, Kind
from quorate.steps import run_at_once
from quorate.tasks import BackgroundTasks, run_to_completion


class MemoryLease:
    """A lease that stays valid until it is revoked."""

    _has_reconnected = False

    def __init__(self, store: MemoryStore, id: int, ttl_ms: int) -> None:
        self.id = id
        self.lost = asyncio.Event()
        self._store = store
        self._ttl_ms = ttl_ms

    @property
    def left_ms(self) -> int:
        return 0 if self.lost.is_set() else self._ttl_ms

    async def revoke(self) -> int:
        return self.end()

    def end(self) -> int:
        """Deletes the keys that are attached to the lease, and returns how many were deleted."""
        self.lost.set()
        if self not in self._store.leases:
            return 0
        self._store.leases.remove(self)
        return decoding.decode_lease_revoke(self._store.write(commands.lease_revoke(self.id))).deleted


class ExpiringLease(MemoryLease):
    """A lease that is renewed by an event loop timer. If code blocks the event loop, the lease expires just as it would on a cluster."""

    def __init__(self, store: MemoryStore, id: int, ttl_ms: int) -> None:
        super().__init__(store, id, ttl_ms)
        self._loop = asyncio.get_running_loop()
        self._renew()

    @property
    def left_ms(self) -> int:
        return 0 if self.lost.is_set() else max(0, self._expires_ms - self._store.timing.now_ms())

    def expire_if_abandoned(self) -> None:
        """If the event loop that was renewing the lease is closed, schedules the lease's expiry in the running event loop."""
        if self._loop.is_closed():
            self._loop = asyncio.get_running_loop()
            self._store.timing.call_later(self.left_ms, self.end)

    def _renew(self) -> None:
        self._expires_ms = self._store.timing.now_ms() + self._ttl_ms
        self._store.timing.call_later(self._ttl_ms // KEEP_ALIVES_PER_TTL, self._on_timer)

    def _on_timer(self) -> None:
        if self.left_ms:
            self._renew()
        else:
            self.end()


class MemoryStore:
    """A `KeyStore` that is backed by a key-value state machine in this process."""

    group_name = DEFAULT_GROUP

    def __init__(self, timing: Timing) -> None:
        self.timing = timing
        self.rng = Random()
        self.background = BackgroundTasks()
        self.leases: list[MemoryLease] = []
        self._machine = KeyValueMachine()
        self._jobs: deque[Callable[[], None]] = deque()
        self._hub = WatchHub(self._machine, lambda job, _: self._jobs.append(job), Counter())
        self._tracker = TurnTracker(self._machine, self._hub.schedule)
        self._index = 0

    def __repr__(self) -> str:
        return "InMemoryBackend"

    def write(self, operation: Operation) -> bytes:
        self._index += 1
        result = self._machine.apply(Entry(self._index, 1, self._index, Kind.COMMAND, commands.encode(operation)))
        self._hub.advance()
        self._tracker.advance()
        self._run_jobs()
        return result

    def _run_jobs(self) -> None:
        while self._jobs:
            self._jobs.popleft()()

    async def transaction(
        self, comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None
    ) -> TxnResult:
        return decoding.decode_transaction(self.write(commands.transaction(comparisons, then, otherwise)))

    async def delete(self, key: Text) -> DeleteResult:
        return decoding.decode_delete(self.write(commands.delete(key)))

    async def exchange_jobs(self, command: Operation) -> Exchanged:
        return decode_exchanged(self.write(command))

    async def range(
        self,
        start: Text = "",
        end: Text = "",
        *,
        prefix: Text | None = None,
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> RangeResult:
        query = commands.range(start, end, prefix=prefix, limit=limit, revision=revision, keys_only=keys_only)
        return decoding.decode_range(self._machine.query(commands.encode(query)))

    def watch(self, *, start: Text = "", end: Text = "", from_revision: int = 0, from_leader: bool = False) -> MemoryWatch:
        watch = MemoryWatch(self._hub, commands.to_bytes(start), commands.to_bytes(end), from_revision)
        self._run_jobs()
        return watch

    async def lease(self, *, ttl: float) -> MemoryLease:
        for earlier in self.leases:
            if isinstance(earlier, ExpiringLease):
                earlier.expire_if_abandoned()
        granted = decoding.decode_lease_grant(self.write(commands.lease_grant(round(ttl * 1000))))
        lease = (ExpiringLease if isinstance(self.timing, LoopTiming) else MemoryLease)(self, granted.id, granted.ttl_ms)
        self.leases.append(lease)
        return lease

    async def call(self, method: str, *params: object, read_only: bool = False) -> object:
        _, prefix, key = params
        assert method == DESCRIBE and isinstance(prefix, bytes) and isinstance(key, bytes), (method, params)
        return run_at_once(self._tracker.describe(prefix, key))

    def notify(self, method: str, *params: object) -> None:
        """Does nothing. On a cluster, a release is announced to avoid waiting for the commit, but in-memory writes take effect
        immediately.
        """

    def subscribe(self, method: str, *params: object, end: str) -> MemorySubscription:
        _, lease = params
        assert method == SUBSCRIBE and isinstance(lease, int), (method, params)
        return MemorySubscription(self._tracker, lease)


class MemoryStream[T]:
    """An asynchronous iterator over the items that a subclass enqueues. The stream is closed when its `async with` block exits."""

    _close: Callable[[], None]

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._has_items = asyncio.Event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self._items:
            self._has_items.clear()
            await self._has_items.wait()
        return self._items.popleft()


class MemorySubscription(MemoryStream[list[object]]):
    """A subscription to lock notifications for the contenders on one lease."""

    def __init__(self, tracker: TurnTracker, lease: int) -> None:
        super().__init__()

        def notify(*what: object) -> None:
            self._items.append(list(what))
            self._has_items.set()

        self.reply: object = run_at_once(tracker.subscribe(lease, notify))
        self._close = partial(tracker.unsubscribe, lease, notify)


class MemoryWatch(MemoryStream[WatchEvent], Sink):
    """A watch on a range of keys."""

    def __init__(self, hub: WatchHub, start: bytes, end: bytes, from_revision: int) -> None:
        super().__init__()
        Sink.__init__(self, hub)
        self._close = self.close
        self.watch(Watcher(0, start, end), from_revision)

    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        self._items += decoding.decode_batch(batch.encoded(False)).events
        self._has_items.set()
        return True

    def end(self, watcher: Watcher, error: QuorateError) -> None:
        raise AssertionError(f"an in-memory watch cannot fall behind: {error}")


class InMemoryBackend(KeyBackend):
    """A backend that keeps its state in the memory of this process, for tests.

    It supports the same primitives as a cluster. Each instance is independent, so primitives that should interact must share one instance.

    Args:
        clock: The clock for TTLs and timeouts. Pass a `ManualClock` to control time in a test.

    Example:
        ```python
        backend = InMemoryBackend()
        async with Lock("invoice/42", on=backend):
            ...
        ```
    """

    caveat = "within this process only"
    """A warning, shown in `repr`, that locks on this backend do not exclude other processes."""

    def __init__(self, *, clock: Timing | None = None) -> None:
        self._memory = MemoryStore(clock or LoopTiming())
        super().__init__(self._memory, settled_ms=0)

    async def close(self) -> None:
        """Ends the backend's leases and background tasks, for tests that check for leaked tasks. Locks that are still held are lost.

        Calling this method is optional. The backend keeps its other data, and can be used again.
        """
        await run_to_completion(self._close())  # A caller that holds a lock is cancelled halfway.

    async def _close(self) -> None:
        await self.sessions.close()
        await self._memory.background.close()

    def expire_leases(self) -> None:
        """Simulates a network partition that outlasts every TTL. All holders lose their locks, which other contenders can then acquire."""
        for lease in list(self._memory.leases):
            lease.end()
