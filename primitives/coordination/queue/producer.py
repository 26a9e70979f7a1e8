"""Writes the jobs that one process puts into one queue, in the order of the `put` calls.

One background task writes the jobs in batches, one batch at a time. Batches from different processes conflict only when the queue is almost
full.
"""

import asyncio
from collections import OrderedDict
from copy import copy
from dataclasses import dataclass
from hashlib import blake2b
from itertools import islice
from weakref import WeakValueDictionary

from quorate.clock import to_ms
from quorate.cluster.client.transaction import version
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation, absent, single
from quorate.cluster.kv_api.results import GetResult
from quorate.errors import BadRequest, QuorateError, Unavailable, Uncertain
from quorate.isolation import reset_between_tests
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.keys.handle import KeyHandle
from quorate.primitives.backends.keys.store import final_range, wait_for_change
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.coordination.queue.layout import IDS_KEPT, Layout, Overview
from quorate.primitives.coordination.turns import run_in_turn
from quorate.primitives.errors import Busy

BATCH_JOBS_MAX = 32
"""The maximum number of jobs in one batch. Each job uses up to eleven of the 512 operations allowed in a transaction."""
BATCH_BYTES_MAX = 262_144
"""The maximum total payload size of a batch. A single job that is larger than this is sent in a batch of its own."""
IDS_DELETED_MAX = 2 * BATCH_JOBS_MAX
"""The maximum number of expired idempotency keys that one batch deletes. The limit is higher than the number of keys that a batch adds, but
low enough to keep the batch cheap.
"""
UNCONTENDED_BATCHES = 8
"""The number of consecutive uncontended batches after which the producer stops reading the put counter before each batch.

The producer then assumes that no other producer has changed the counter. A wrong assumption wastes a log entry. With this threshold, that
happens for at most one batch in eight.
"""


@dataclass(eq=False, slots=True)
class Put:
    """One call of `Queue.put`."""

    number: int
    value: bytes
    id: str
    due_ms: int | None
    may_wait: bool
    result: asyncio.Future[None]
    is_sent: bool = False

    @property
    def digest(self) -> bytes:
        """The hash of the payload, which is stored with the ID to tell a repeat from a different job."""
        return blake2b(self.value, digest_size=8).digest()


class Producer:
    """Batches the puts of all `Queue` objects that share a client, a name, a `maxsize` and a TTL."""

    def __init__(self, backend: KeyBackend, layout: Layout, maxsize: int, ttl: float) -> None:
        self._backend = backend
        self._store = backend.store
        self._layout = layout
        self._maxsize = maxsize
        self._ttl = ttl
        self._reset_state()
        reset_between_tests(self)

    def _reset_state(self) -> None:
        self._waiting: OrderedDict[Put, None] = OrderedDict()
        self._call_count = 0
        self._covered_count = 0
        """The number of `put` calls that were made before the latest request was sent.

        The reply to that request contains the queue's put counter. Only these calls can derive their queue positions from that value.
        """
        self._latest: Overview | None = None
        self._uncontended_count = 0
        self._task: asyncio.Task[None] | None = None
        self._room_wait: BlockCancellation | None = None
        """Cancels the background task's wait for free space in the queue. It is None while the task is not waiting."""

    @classmethod
    def of(cls, backend: KeyBackend, layout: Layout, maxsize: int, ttl: float) -> Producer:
        producers = backend.kept.setdefault(cls, WeakValueDictionary())
        assert isinstance(producers, WeakValueDictionary), producers
        producer: Producer = producers.setdefault((layout.name, maxsize, ttl), cls(backend, layout, maxsize, ttl))
        return producer

    async def put(self, value: bytes, id: str, due_ms: int | None, timeout: float | None) -> None:
        loop = asyncio.get_running_loop()
        if self._task is not None and self._task.get_loop() is not loop:  # A forked child must not repeat the puts of its parent.
            self._waiting, self._task, self._room_wait = OrderedDict(), None, None
        if timeout == 0 and self._room_wait is not None and self._waiting:
            raise self._full()
        put = Put(self._call_count, value, id, due_ms, timeout != 0, loop.create_future())
        timer = self._store.timing.call_later(to_ms(timeout, "timeout"), lambda: self._on_timeout(put)) if timeout else None
        self._call_count += 1
        self._waiting[put] = None
        if self._task is None or self._task.done():
            self._task = self._store.background.start(self._run())
            self._task.add_done_callback(self._on_ended)
        try:
            await put.result
        except asyncio.CancelledError:
            self._withdraw(put)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def _on_timeout(self, put: Put) -> None:
        put.may_wait = False
        if not put.is_sent:  # Busy guarantees that nothing was written, so a put that is in flight waits for its reply.
            self._withdraw(put)

    def _withdraw(self, put: Put) -> None:
        if put in self._waiting:
            unsent = Busy(f"queue {self._layout.name}: the put timed out while waiting for the cluster, and the job was not added")
            self._resolve(put, unsent if self._room_wait is None else self._full())
            if not self._waiting and self._room_wait is not None:
                self._room_wait.interrupt()

    def _on_ended(self, task: asyncio.Task[None]) -> None:
        if task is self._task:
            for put in list(self._waiting):
                kind = Uncertain if put.is_sent else Unavailable
                self._resolve(put, kind(f"queue {self._layout.name}: the client was closed before the put was acknowledged"))

    def _resolve(self, put: Put, error: QuorateError | None = None) -> None:
        self._waiting.pop(put, None)
        if put.result.done():
            return
        if error is None:
            put.result.set_result(None)
        else:
            put.result.set_exception(error)

    def _full(self) -> Busy:
        return Busy(f"queue {self._layout.name} is full: it has {self._maxsize} unfinished jobs")

    def _other_payload(self, put: Put) -> BadRequest:
        return BadRequest(f"queue {self._layout.name} has had another job with the ID {put.id!r:.80}; give each job an ID of its own")

    async def _run(self) -> None:
        while self._waiting:
            try:
                if await self._write_batch(BATCH_JOBS_MAX) is None and self._waiting:
                    await self._wait_for_room()
            except QuorateError as error:
                self._fail(error)

    def _fail(self, error: QuorateError) -> None:
        """Fails every put that was already pending when the failed request was sent.

        If these puts stayed pending during an outage, their batches would time out one after another.
        """
        self._uncontended_count = 0
        for put in [put for put in self._waiting if put.is_sent or put.number < self._covered_count]:
            if put.is_sent or error.definite:
                self._resolve(put, copy(error))
            else:
                self._resolve(put, Unavailable(f"queue {self._layout.name}: the job was not sent, because an earlier put got no reply"))

    async def _wait_for_room(self) -> None:
        interruption = self._room_wait = BlockCancellation(may_yield=False)
        try:
            await run_in_turn(self._backend, "queue-put", self._layout.name, self._ttl, self._write_at_head)
        except BaseException as error:
            if not interruption.end(error):
                raise
        else:
            interruption.end(None)
        finally:
            self._room_wait = None

    async def _write_at_head(self, turn: KeyHandle) -> None:
        """Writes up to one batch of jobs as space becomes free in the queue, and then lets the next waiting producer proceed."""
        left_count = BATCH_JOBS_MAX
        while left_count and self._waiting:
            written_count = await self._write_batch(left_count, turn)
            if written_count is not None:
                left_count -= written_count
            elif self._waiting:
                assert self._latest is not None, self
                await wait_for_change(self._store, *single(self._layout.done), self._latest.revision, lambda event: True)

    async def _write_batch(self, count_max: int, turn: KeyHandle | None = None) -> int | None:
        """Writes the oldest pending jobs, and returns how many were written.

        If the queue is full, returns None. Any `put` call that is not allowed to wait then fails.
        """
        layout, previous = self._layout, self._latest
        self._covered_count = self._call_count
        is_guess = previous is not None and self._uncontended_count >= UNCONTENDED_BATCHES and previous.size < self._maxsize
        before = previous if previous is not None and is_guess else await layout.read_overview(self._store)
        while before.size < self._maxsize:
            period = before.put_count // IDS_KEPT
            end = before.put_count - before.size + self._maxsize
            batch = self._next_batch(min(count_max, end - before.put_count, (period + 1) * IDS_KEPT - before.put_count))
            if not batch:
                return 0
            id_keys = [(put, self._id_key(put.id, each)) for put in batch if put.id for each in (period, max(0, period - 1))]
            if id_keys:
                end = min(end, (period + 1) * IDS_KEPT)
            leaving = turn if len(batch) >= min(count_max, len(self._waiting)) else None
            self._covered_count = self._call_count
            for put in batch:
                put.is_sent = True
            jobs = layout.new_jobs(before.put_count, len(batch), self._store.rng)
            new_keys = [*(layout.jobs + job for job in jobs), *(key for _, key in id_keys)]  # A job must never overwrite another.
            result = await self._store.transaction(
                [version(layout.put).below((before.put_count if is_guess else end - len(batch)) + 1), *map(absent, new_keys)],
                [*self._writes(batch, jobs, period), *(leaving.entry.removal if leaving else []), layout.overview_query],
                [*(commands.get(key) for _, key in id_keys), layout.overview_query],
            )
            after = self._latest = layout.overview_of(final_range(result))
            is_uncontended = previous is not None and after.put_count == previous.put_count + len(batch)
            self._uncontended_count = self._uncontended_count + 1 if result.succeeded and is_uncontended else 0
            if result.succeeded:
                if leaving is not None:
                    leaving.end()
                for put in batch:
                    self._resolve(put)
                return count_max if leaving else len(batch)
            for put in batch:
                put.is_sent = False
            for (put, _), found in zip(id_keys, result.results):
                if isinstance(found, GetResult) and found.item is not None and put in self._waiting:
                    is_repeat = found.item.value in (put.digest, b"")  # A producer of 0.6.0 stores no digest.
                    self._resolve(put, None if is_repeat else self._other_payload(put))
            before, is_guess = after, False
        self._latest = before
        for put in [put for put in (self._waiting if turn is None else islice(self._waiting, BATCH_JOBS_MAX)) if not put.may_wait]:
            self._resolve(put, self._full())
        return None

    def _next_batch(self, count_max: int) -> list[Put]:
        """Returns the next batch of puts. If two puts have the same idempotency key, the batch ends before the second one, which is then
        detected as a duplicate in the next batch.
        """
        batch: list[Put] = []
        ids: set[str] = set()
        size = 0
        for put in islice(self._waiting, count_max):
            size += len(put.value)
            if put.number >= self._covered_count or (put.id and put.id in ids) or (batch and size > BATCH_BYTES_MAX):
                break
            batch.append(put)
            ids.add(put.id)
        return batch

    def _writes(self, batch: list[Put], jobs: list[bytes], period: int) -> list[Operation]:
        writes: list[Operation] = []
        for job, put in zip(jobs, batch, strict=True):
            writes += self._layout.insertion(job, put.value, put.due_ms)
        if noting := [commands.put(self._id_key(put.id, period), put.digest) for put in batch if put.id]:
            writes += [*noting, commands.delete_range(self._layout.ids, self._id_key("", max(0, period - 1)), limit=IDS_DELETED_MAX)]
        return writes

    def _id_key(self, id: str, period: int) -> bytes:
        return self._layout.ids + f"{period:016x}/{id}".encode()
