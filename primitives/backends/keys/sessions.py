"""Manages the leases of a process.

Keys that must not outlive the process are attached to these leases. The owner of a key is notified if the key's lease is lost.

A lease gets new keys only on the connection on which it was granted. A restored snapshot of the process cannot share that connection, so
it gets a lease of its own, which the original neither renews nor revokes.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from weakref import WeakSet

from quorate.clock import sleep
from quorate.cluster.kv_api.commands import Comparison, Operation
from quorate.cluster.kv_api.limits import LEASE_KEYS_MAX
from quorate.cluster.kv_api.results import LimitReached, TxnResult
from quorate.errors import Forbidden, QuorateError, TooLarge, Uncertain
from quorate.primitives.backends.keys.handover.subscription import TurnSubscription
from quorate.primitives.backends.keys.store import KeyStore, StoreLease
from quorate.primitives.backends.keys.timers import SharedTimers
from quorate.primitives.backends.session_pool import SWEEP_MS, Dependent, SessionPool

RETRY_MS = 200
"""The backoff before a failed write is retried. Retries continue for as long as the lease is alive."""
BATCH_COUNT_MAX = 64
"""The maximum number of transactions in one batch. A node applies the batch without yielding, in less than a millisecond."""
SETTLE_S = 0.3
"""How long a closing client waits for a claim of jobs, and again for their release. The whole close is limited to a second."""
CROWDED_COUNT = LEASE_KEYS_MAX // 4
"""The number of dependents (holders, waiters and jobs) at which a session stops accepting jobs from work queues.

Each job attaches two keys to the lease. With this threshold, jobs use at most half of the keys that a lease allows, which leaves the other
half for locks.
"""


@dataclass(slots=True)
class BatchEntry:
    """One transaction in a batch."""

    result: asyncio.Future[object]
    read: Operation | None
    writes: Sequence[Operation]


def _fail(parts: list[BatchEntry], error: QuorateError) -> None:
    for part in parts:
        if not part.result.done():
            part.result.set_exception(copy(error))  # Each caller gets its own traceback.


class WriteBatch:
    """A batch of small transactions that were submitted in one event loop iteration. The batch is written as one log entry."""

    def __init__(self) -> None:
        self.entries: dict[bytes, BatchEntry] = {}
        self.has_ended = asyncio.Event()


class LeaseSession:
    """A lease that is shared by all of a client's locks and other primitives that have the same TTL."""

    def __init__(self, store: KeyStore, lease: StoreLease) -> None:
        self.lease = lease
        self.dependents: dict[Dependent, None] = {}
        self.is_closed = False
        """True if this process has given up the lease while it was still valid."""
        self.settling: set[asyncio.Future[None]] = set()
        """The writes that a closing client waits for. Jobs that are still claimed when the lease ends count as failed."""
        self.turns = TurnSubscription(store, lease.id)
        self._store = store
        self._loop = asyncio.get_running_loop()  # The loop is cached, because get_running_loop makes a system call.
        self._batch = WriteBatch()
        self._late_writes: set[asyncio.Task[None]] = set()
        self._watching = store.background.start(self._watch())
        self._watching.add_done_callback(self._on_watch_ended)

    @property
    def is_usable(self) -> bool:
        return self._is_alive and not self.lease._has_reconnected

    @property
    def _is_alive(self) -> bool:
        """False once the lease is lost, or its client or event loop has been closed."""
        return self.lease.left_ms > 0 and not self._watching.done() and not self._loop.is_closed()

    @property
    def _has_keys(self) -> bool:
        return self._is_alive and bool(self.dependents or self._late_writes)

    def settle_before_close(self, work: asyncio.Future[None]) -> None:
        self.settling.add(work)
        work.add_done_callback(self.settling.discard)

    def retire(self) -> None:
        if self._is_alive:
            self._store.background.start(self._end_when_idle())
        else:
            self.forget()

    async def _end_when_idle(self) -> None:
        while self._has_keys:
            await sleep(self._store.timing, SWEEP_MS)
        await self.revoke()
        self.forget()

    async def revoke(self) -> None:
        """Revokes the lease, unless it could only have the keys of another copy of this process."""
        if self.is_usable or self._has_keys:
            self.is_closed = True
            with suppress(QuorateError):  # If the request fails, the lease expires.
                await self.lease.revoke()

    def forget(self) -> None:
        """Treats the lease as lost, which stops its renewal and notifies its dependents."""
        with suppress(RuntimeError):  # Setting the event raises RuntimeError if a task of a closed event loop is still waiting for it.
            self.lease.lost.set()

    def add_to_batch(
        self, name: bytes, writes: Sequence[Operation], read: Operation | None = None
    ) -> tuple[asyncio.Future[object], WriteBatch]:
        """Adds a transaction to the current batch. Returns a pair: a future for the result of its first operation, and the batch.

        A batch never contains two transactions with the same `name`, so writes with the same name always get different revisions. All reads
        in a batch run before its writes. Cancelling one future does not affect the other transactions.
        """
        batch = self._batch
        if not batch.entries or name in batch.entries or len(batch.entries) >= BATCH_COUNT_MAX:
            batch = self._batch = WriteBatch()
            self._store.background.start(self._write_batch(batch))
        entry = batch.entries[name] = BatchEntry(self._loop.create_future(), read, writes)
        return entry.result, batch

    async def _write_batch(self, batch: WriteBatch) -> None:
        if batch is self._batch:
            self._batch = WriteBatch()
        try:
            await self._write_all(list(batch.entries.values()))
        finally:
            batch.has_ended.set()

    async def _write_all(self, waiting: list[BatchEntry]) -> None:
        # Nodes recognize a transaction of this form, and run it without the general evaluator (see cluster/kv/lock_operations.py).
        reads, writes = [part.read for part in waiting if part.read], [write for part in waiting for write in part.writes]
        try:
            result = await self._store.transaction([], reads + writes)
        except (TooLarge, LimitReached, Forbidden) as error:
            if len(waiting) == 1:
                _fail(waiting, error)
            else:  # A single transaction may have caused the error, so each transaction is retried separately.
                for part in waiting:
                    await self._write_all([part])
        except QuorateError as error:
            _fail(waiting, error)
        except asyncio.CancelledError:
            _fail(waiting, Uncertain("the client was closed before the response arrived"))
            raise
        else:
            read_index, write_index = 0, len(reads)
            for part in waiting:
                if not part.result.done():
                    part.result.set_result(result.results[read_index if part.read else write_index])
                read_index += part.read is not None
                write_index += len(part.writes)

    async def write(
        self, comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None
    ) -> TxnResult | None:
        """Retries an idempotent transaction until it gets a response. Returns None if the lease is lost first."""
        while not self.lease.lost.is_set():
            try:
                return await self._store.transaction(comparisons, then, otherwise)
            except QuorateError:
                await sleep(self._store.timing, RETRY_MS)
        return None

    def write_later(
        self,
        comparisons: list[Comparison],
        then: list[Operation],
        otherwise: list[Operation] | None = None,
        *,
        after: WriteBatch | None = None,
    ) -> asyncio.Task[None]:
        """Runs `write` in the background. If an earlier batch is given (`after`), first waits until that batch has succeeded or failed."""

        async def write() -> None:
            if after is not None:
                await after.has_ended.wait()
            await self.write(comparisons, then, otherwise)

        task = self._store.background.start(write())
        self._late_writes.add(task)
        task.add_done_callback(self._late_writes.discard)
        return task

    async def _watch(self) -> None:
        await self.lease.lost.wait()
        self._report_loss()

    def _on_watch_ended(self, watching: asyncio.Task[None]) -> None:
        # Closing the client or cancelling all tasks also ends the renewals. Holders can still release their locks until the lease expires.
        if watching.cancelled() and self.dependents:
            self._store.timing.call_later(self.lease.left_ms, self._report_loss)

    def _report_loss(self) -> None:
        if not self._loop.is_closed():
            for dependent in list(self.dependents):
                dependent.on_session_lost()


class LeaseSessionPool(SessionPool[LeaseSession]):
    """The pool of lease sessions that belongs to one client."""

    def __init__(self, store: KeyStore) -> None:
        super().__init__(store.timing, store.background)
        self._store = store
        self.timers = SharedTimers(store.timing)
        self._overflow: LeaseSessionPool | None = None
        self._opened: WeakSet[LeaseSession] = WeakSet()
        """The pool's sessions, including the replaced ones that still have dependents."""

    async def get_with_room(self, ttl: float) -> LeaseSession:
        """Returns a session that has fewer than CROWDED_COUNT dependents, and opens another lease with the same TTL if necessary."""
        session = await self.get(ttl)
        if len(session.dependents) < CROWDED_COUNT:
            return session
        self._overflow = self._overflow or LeaseSessionPool(self._store)
        return await self._overflow.get_with_room(ttl)

    def drain(self) -> list[LeaseSession]:
        super().drain()
        return sorted(self._opened, key=lambda session: session.lease.id) + (self._overflow.drain() if self._overflow else [])

    async def _open(self, ttl: float) -> LeaseSession:
        lease = await self._store.lease(ttl=ttl)
        if not lease.left_ms:  # The TTL counts from the request, which has waited for the end of an outage.
            lease = await self._store.lease(ttl=ttl)
        session = LeaseSession(self._store, lease)
        self._opened.add(session)
        return session

    def _on_awaited(self, session: LeaseSession) -> None:
        if session._watching.done():  # The caller is about to become a dependent, and has missed the report.
            session._loop.call_soon(session._report_loss)

    def _settling(self) -> list[asyncio.Future[None]]:
        here = asyncio.get_running_loop()
        own = [work for session in self._opened for work in session.settling if work.get_loop() is here]
        return own + (self._overflow._settling() if self._overflow else [])

    async def close(self) -> None:
        """Revokes the leases, so that their keys are deleted immediately instead of when the leases expire."""
        for _ in ("claims", "releases"):
            if settling := self._settling():
                await asyncio.wait(settling, timeout=SETTLE_S)
        await asyncio.gather(*(session.revoke() for session in self.drain()))
