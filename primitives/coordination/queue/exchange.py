"""Completes and claims jobs in batches, for all tasks that share one `Queue` object. The nodes choose the jobs (cluster/kv/queues.py).

Invariants:

- A job is claimed only for a call that is already waiting. Claiming ahead would hide the job from idle workers, deliver it out of order,
  and count an attempt that never ran.
- Every job that a batch has claimed is either delivered or released, unless its lease ends.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from enum import Enum, auto

from quorate.clock import sleep
from quorate.cluster.kv_api.queues import EXCHANGED_MAX, Demand, Exchanged, exchange_jobs
from quorate.errors import BadRequest, Forbidden, LeaseNotFound, QuorateError, Unavailable, Uncertain, recreated
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.keys.handle import KeyHandle
from quorate.primitives.backends.keys.sessions import RETRY_MS, LeaseSession
from quorate.primitives.coordination.queue.claim import Claim, ClaimedJob, new_claim_value
from quorate.primitives.coordination.queue.layout import Layout, now_ms

IN_FLIGHT_USUAL, IN_FLIGHT_MAX = 2, 16
"""The numbers of batches that can be in flight. Beyond the first limit, only a full batch is sent, because large batches cost less."""
REFUSED_MS = 60_000
"""How long transactions are used after the cluster has refused a batch, as it does until its upgrade from 0.6.0 is finished."""


class Miss(Enum):
    """The reason why a batch has no job for a call."""

    EMPTY = auto()
    """The queue had no available job."""
    UNDECIDED = auto()
    """The worker has to choose and claim a job itself."""


@dataclass(eq=False, slots=True)
class _Take:
    result: asyncio.Future[ClaimedJob | Miss]
    turn: KeyHandle | None


@dataclass(eq=False, slots=True)
class _Finish:
    result: asyncio.Future[bool]
    claim: Claim


@dataclass(eq=False, slots=True)
class _Batch:
    takes: list[_Take]
    finishes: list[_Finish]

    def on_session_lost(self) -> None:
        """Does nothing. A batch is a dependent of its session only to keep the session open."""

    def give_up_finishes(self) -> None:
        while self.finishes:
            if not (result := self.finishes.pop().result).done():
                result.set_result(False)

    def end_takes(self, outcome: Miss | QuorateError) -> None:
        for take in self.takes:
            if take.result.done():
                continue
            if isinstance(outcome, Miss):
                take.result.set_result(outcome)
            else:
                take.result.set_exception(recreated(outcome))


class Exchange:
    """The batches of one `Queue` object in one event loop."""

    def __init__(self, backend: KeyBackend, layout: Layout, ttl: float) -> None:
        self.seen_revision = 0
        self._backend = backend
        self._store = backend.store
        self._layout = layout
        self._ttl = ttl
        self._loop = asyncio.get_running_loop()
        self._takes: deque[_Take] = deque()
        self._finishes: deque[_Finish] = deque()
        self._available_count = self._demanded_count = 0
        """The number of jobs that the last reply has left in the queue, and the number that the batches in flight ask for."""
        self._senders: set[asyncio.Task[None]] = set()
        self._is_starting = False
        self._refused_until_ms: int | None = None

    @property
    def has_backlog(self) -> bool:
        """True if another call would probably get a job. Otherwise it reads the queue first, which is cheaper than a write in vain."""
        return self._available_count > self._demanded_count + len(self._takes)

    @property
    def _is_refused(self) -> bool:
        return self._refused_until_ms is not None and self._store.timing.now_ms() < self._refused_until_ms

    async def take(self, turn: KeyHandle | None = None) -> ClaimedJob | Miss:
        """Claims the next job. The same write ends the caller's `turn` in the wait queue, if possible."""
        if self._is_refused:
            return Miss.UNDECIDED
        self._takes.append(take := _Take(self._loop.create_future(), turn))
        self._start_sender()
        try:
            return await take.result
        except asyncio.CancelledError:
            if not take.result.cancelled() and take.result.exception() is None and isinstance(taken := take.result.result(), ClaimedJob):
                taken.claim.release(is_failure=False)
            raise

    async def finish(self, claim: Claim) -> bool:
        """Completes a job. Returns False if that has failed or is uncertain, in which case `Claim.end` decides."""
        if self._is_refused:
            return False
        self._finishes.append(finish := _Finish(self._loop.create_future(), claim))
        self._start_sender()
        return await finish.result

    def _start_sender(self) -> None:
        is_full = max(len(self._takes), len(self._finishes)) >= EXCHANGED_MAX
        if not self._is_starting and len(self._senders) < (IN_FLIGHT_MAX if is_full else IN_FLIGHT_USUAL):
            self._is_starting = True
            self._senders.add(sender := self._store.background.start(self._send_batches()))
            sender.add_done_callback(self._on_sender_ended)

    def _on_sender_ended(self, sender: asyncio.Task[None]) -> None:
        if sender in self._senders:  # It was cancelled, perhaps before it could start.
            self._senders.remove(sender)
            self._is_starting = False
            self._end_pending(self._closed())

    def _closed(self) -> Unavailable:
        return Unavailable(f"queue {self._layout.name}: the client was closed while this call was waiting for a job")

    def _end_pending(self, error: QuorateError) -> None:
        """Ends the calls that have not been sent. During an outage, their batches would otherwise time out one after another."""
        pending = _Batch(list(self._takes), list(self._finishes))
        self._takes.clear()
        self._finishes.clear()
        pending.give_up_finishes()
        pending.end_takes(error)

    async def _send_batches(self) -> None:
        self._is_starting = False
        while self._takes or self._finishes:
            batch = _Batch([take for take in _first(self._takes) if not take.result.done()], _first(self._finishes))
            if self._takes or self._finishes:
                self._start_sender()
            demanded_count = len(batch.takes)
            self._demanded_count += demanded_count
            try:
                await self._send(batch)
            except BadRequest, Forbidden:
                self._refused_until_ms, self._available_count = self._store.timing.now_ms() + REFUSED_MS, 0
                batch.end_takes(Miss.UNDECIDED)
            except QuorateError as error:
                self._available_count = 0
                batch.end_takes(error)
                self._end_pending(error)
            except GeneratorExit:
                raise  # The event loop has been closed, so no caller can be woken.
            except BaseException:
                batch.end_takes(self._closed())
                batch.give_up_finishes()
                raise
            finally:
                self._demanded_count -= demanded_count
            batch.give_up_finishes()
        self._senders.discard(asyncio.current_task())

    async def _send(self, batch: _Batch) -> None:
        session = await self._backend.sessions.get_with_room(self._ttl) if batch.takes else None
        batch.takes = [take for take in batch.takes if not take.result.done()]
        if session is None or not batch.takes:
            if batch.finishes:
                await self._write(batch, Demand(now_ms=now_ms(self._store.timing)))
            return
        turn, value = batch.takes[0].turn, new_claim_value(self._store, session)
        demand = Demand(
            len(batch.takes), session.lease.id, value, now_ms(self._store.timing), self.seen_revision, turn=turn.entry.key if turn else b""
        )
        session.dependents[batch] = None
        session.settle_before_close(answered := self._loop.create_future())
        try:
            result = await self._write_until_certain(batch, demand, session)
        finally:
            session.dependents.pop(batch, None)
            if not self._loop.is_closed():
                answered.set_result(None)
        if result is None:
            batch.end_takes(Miss.UNDECIDED)
            return
        if turn is not None and result.taken:
            turn.end()
        for take, job in zip(batch.takes, result.taken):
            claim = Claim(self._store, self._layout, job.name, session, value)
            if take.result.done():
                claim.release(is_failure=False)
            else:
                take.result.set_result(ClaimedJob(claim, job))
        if result.available_count:  # The jobs were too large for one reply, or the demand was void.
            self._takes.extendleft(reversed(batch.takes[len(result.taken) :]))
        else:
            batch.end_takes(Miss.UNDECIDED if result.available_count is None else Miss.EMPTY)

    async def _write_until_certain(self, batch: _Batch, demand: Demand, session: LeaseSession) -> Exchanged | None:
        """Sends a batch. After a lost reply, asks which jobs it has claimed until the cluster answers. Returns None if the lease ends."""
        while not session.lease.lost.is_set():
            try:
                return await self._write(batch, demand)
            except LeaseNotFound:
                session.forget()
            except QuorateError as error:
                if isinstance(error, BadRequest | Forbidden) or (error.definite and not demand.is_repeat):
                    raise
                batch.give_up_finishes()
                if demand.is_repeat:
                    if error.definite:
                        batch.end_takes(error)
                    await sleep(self._store.timing, RETRY_MS)
                demand = demand._replace(is_repeat=True)
        if demand.is_repeat:
            batch.end_takes(Uncertain(f"queue {self._layout.name}: the lease expired before the cluster confirmed a job; try again"))
        return None

    async def _write(self, batch: _Batch, demand: Demand) -> Exchanged:
        finished = [(finish.claim.job, finish.claim.value) for finish in batch.finishes]
        result = await self._store.exchange_jobs(exchange_jobs(self._layout.prefix, finished, demand))
        self.seen_revision, self._available_count = result.revision, result.available_count or 0
        for finish, is_completed in zip(batch.finishes, result.are_completed, strict=True):
            if is_completed:
                finish.claim.forget()
                if not finish.result.done():
                    finish.result.set_result(True)
        return result


def _first[T](pending: deque[T]) -> list[T]:
    """Removes and returns as many items as fit into one batch."""
    return [pending.popleft() for _ in range(min(len(pending), EXCHANGED_MAX))]
