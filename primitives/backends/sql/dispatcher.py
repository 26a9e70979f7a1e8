"""Sends the requests of one process to the SQL backend's database, in batches and on one connection.

Invariants:

- Renewals go first. They wait for at most one other batch, however many contenders are waiting.
- An entry is lost one TTL after its last successful renewal was sent, which is before the database lets anyone delete its row.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice
from secrets import token_hex
from typing import Any

from quorate.backoff import Backoff
from quorate.clock import Cancellable, LoopTiming, sleep, to_ms
from quorate.errors import Forbidden, QuorateError, Unavailable, recreated
from quorate.logs import application_logger
from quorate.primitives.backends.inactivity import inactivity_timeout
from quorate.primitives.backends.per_loop import PerLoop
from quorate.primitives.backends.sql.database import REFUSALS, ContenderRow, Database, Failure, Leave
from quorate.primitives.backends.sql.lane import ATTEMPT_S_MAX, ATTEMPT_S_MIN, BATCH_MAX, Lane
from quorate.primitives.backends.sql.link import CLOSE_S, Failed, Link, Source
from quorate.primitives.backends.sql.wait_queue import REMOVED, Entry, WaitQueue
from quorate.tasks import BackgroundTasks, cancel_all, wait_until_set

RENEWALS_PER_TTL = 3
RESPONSE_S = 10.0
"""How long a caller waits while no request of its kind succeeds."""
RELEASE_S = 5.0
"""How long a release waits before it continues in the background. The time suffices to replace a silent connection."""
BACKOFF_S = Backoff(0.005, 0.5)
IDLE_S = 30.0
"""How long an unused connection stays open. Firewalls drop connections that are idle for some minutes."""
SWEEP_MS = 60_000
"""The interval at which a process that takes locks deletes the expired rows of all queues, including those that nobody uses again."""


@dataclass(eq=False)
class UnbatchedOperation:
    """An operation that is not batched."""

    operation: Callable[[Database], Awaitable[Any]]
    done: asyncio.Event
    result: Any = None
    error: QuorateError | None = None


@dataclass(eq=False)
class Departure:
    """A request to delete an entry's row."""

    entry: Entry
    deadline_ms: int
    """The time at which the row has expired anyway."""
    done: asyncio.Event
    was_removed: bool = False
    """True if someone else had certainly deleted the row."""


class SharedSource(Source):
    @cached_property
    def dispatchers(self) -> PerLoop[Dispatcher]:
        return PerLoop(partial(Dispatcher, self))


class Dispatcher:
    """Belongs to one event loop. It has a task and a connection only while it is in use, and for IDLE_S afterwards."""

    def __init__(self, source: Source) -> None:
        self.id = token_hex(8)
        self.timing = LoopTiming()
        self.failure = ""
        """The error of the latest attempt, or an empty string if it succeeded."""
        self._source = source
        self._entries: dict[str, Entry] = {}
        self._queues: dict[tuple[str, int], WaitQueue] = {}
        self._renewals = Lane(self.renew)
        self._departures = Lane(self._send_departures, self._fail_departure)
        self._polls = Lane(self._send_polls, self._fail_poll)
        self._joins = Lane(self._send_joins, self._fail_join)
        self._calls = Lane(self._send_call, self._fail_call, size_max=1)
        self._sweeps: Lane[None] = Lane(self._sweep)
        self._lanes: list[Lane[Any]] = [self._departures, self._polls, self._joins, self._calls, self._sweeps]
        self._renewal: tuple[int, Cancellable] | None = None
        self._sweep_at_ms = 0
        self._is_exiting = False
        """True once `asyncio.run` has cancelled all tasks. Their releases must still be sent, but nobody would cancel an idle task."""
        self._has_work = asyncio.Event()
        self._tasks = BackgroundTasks()
        self._task: asyncio.Task[None] | None = None

    async def join(self, entry: Entry) -> None:
        """Waits until the entry is decided. Whatever the outcome, the caller must call `leave` eventually."""
        self._request(self._joins, entry)
        await self._wait(entry.answered, RESPONSE_S, self._joins)
        if not entry.decided.is_set():
            await (self._wait(entry.decided, RESPONSE_S) if entry.wanted.timeout == 0 else entry.decided.wait())

    def _queue_of(self, entry: Entry) -> WaitQueue | None:
        return self._queues.get((entry.queue, entry.wanted.permits))

    def leave(self, entry: Entry) -> Departure:
        """Stops renewing an entry, and deletes its row in the background."""
        self._joins.pending.pop(entry, None)
        self._renewals.pending.pop(entry, None)
        self._entries.pop(entry.id, None)
        if entry.expiry is not None:
            entry.expiry.cancel()
        if (queue := self._queue_of(entry)) is not None:
            queue.discard(entry)
            self._forget_if_empty(queue)
        departure = Departure(entry, self.timing.now_ms() + entry.ttl_ms, asyncio.Event())
        if entry.token or entry.unanswered_count:
            self._request(self._departures, departure)
        else:
            departure.done.set()
        return departure

    async def wait_for(self, departure: Departure, limit_s: float | None = None) -> None:
        """Waits until the row is deleted, or the database has turned out to be unavailable. After `limit_s`, `close` still waits."""
        try:
            await self._wait(departure.done, limit_s or RELEASE_S, self._departures)
        except Unavailable as error:
            if limit_s is None:
                self._fail_departure(departure, error)
        if self._is_exiting and not self._entries and self._tasks.running:  # Nobody else waits for the connection to close.
            await asyncio.wait(self._tasks.running, timeout=CLOSE_S)

    async def call[T](self, operation: Callable[[Database], Awaitable[T]]) -> T:
        """Runs an operation, which is retried if its connection fails."""
        call = UnbatchedOperation(operation, asyncio.Event())
        self._request(self._calls, call)
        try:
            await self._wait(call.done, RESPONSE_S, self._calls)
        finally:
            self._calls.pending.pop(call, None)
        if call.error is not None:
            raise call.error
        result: T = call.result
        return result

    async def close(self) -> None:
        """Completes the releases, and closes the connection unless it is still needed."""
        if self._departures.pending:
            await self.wait_for(next(reversed(self._departures.pending)))
        is_needed = self._entries or self._queues or self._joins.pending or self._calls.pending
        if self._task is not None and not is_needed and (self.failure or not self._departures.pending):
            task, self._task = self._task, None
            await cancel_all(task)

    async def _wait(self, done: asyncio.Event, limit_s: float, lane: Lane[Any] | None = None) -> None:
        """Raises Unavailable after `limit_s`. With a lane, that time starts over with each of its successes."""
        try:
            async with inactivity_timeout(self.timing, lambda: 0 if lane is None else lane.success_count, limit_s):
                await done.wait()
        except TimeoutError:
            raise Unavailable(self.failure or f"{self._source} did not respond within {limit_s:g} s") from None

    def _request[T](self, lane: Lane[T], request: T) -> None:
        lane.pending[request] = object()
        self._has_work.set()
        if self._task is None or self._task.done() or self._task.cancelling():
            self._is_exiting |= self._task is not None and bool(self._task.cancelling())
            # The caller's context could make the engine's listeners choose a tenant, and with it another table.
            self._task = Context().run(self._tasks.start, self._run())

    def _has_requests(self) -> bool:
        return any(lane.pending for lane in [self._renewals, *self._lanes])

    async def _run(self) -> None:
        link = Link(self._source, self._on_connected)
        try:
            while self._has_requests():
                await self._send_renewals(link)
                for lane in self._lanes:
                    if lane.pending:
                        await self._send(link, lane)
                        await self._send_renewals(link)
                if not self._has_requests() and (self._entries or not self._is_exiting):
                    self._has_work.clear()
                    await wait_until_set(self._has_work, IDLE_S)
            self._task = None
        finally:
            await link.close()

    async def _send_renewals(self, link: Link) -> None:
        # While the server is silent, other requests would only use up the time that the locks have left.
        while self._renewals.pending and await self._send(link, self._renewals) in (None, Failure.SILENT):
            pass

    async def _send[T](self, link: Link, lane: Lane[T]) -> Failure | None:
        """Makes one attempt to send the oldest requests of a lane, and returns its failure."""

        async def send(database: Database) -> None:
            if batch := lane.oldest():  # Requests can be withdrawn while the link connects.
                await lane.send(database, list(batch))
            lane.on_success(batch)

        limit_s, began_ms, failure = lane.limit_s, self.timing.now_ms(), None
        if limit_s > ATTEMPT_S_MIN and self._entries:  # There must be time for a renewal on another connection.
            limit_s = min(limit_s, max(ATTEMPT_S_MIN, min(entry.left_ms for entry in self._entries.values()) / 3000))
        try:
            await link.run(send, limit_s, ATTEMPT_S_MAX if lane is self._renewals else 0)
            self.failure = ""
        except Failed as failed:
            self.failure, failure = failed.error.message, failed.failure
            lane.on_failure(failed)
            for entry in self._renewals.pending:
                entry.renewal_failure = self.failure
            self._sweeps.pending.clear()  # The next sweep is early enough.
            for departure in [each for each in self._departures.pending if each.deadline_ms < began_ms]:
                del self._departures.pending[departure]
                departure.done.set()
        lane.limit_s = min(max(ATTEMPT_S_MIN, 2 * (self.timing.now_ms() - began_ms) / 1000), ATTEMPT_S_MAX)
        if failure is not None and lane.pending:
            await sleep(self.timing, to_ms(BACKOFF_S.delay(lane.failure_count - 1)))
        return failure

    def _on_connected(self) -> None:
        for queue in self._queues.values():  # Notifications may have been missed.
            self._request(self._polls, queue)

    async def _send_joins(self, database: Database, entries: list[Entry]) -> None:
        requests, sent_ms = [entry.request() for entry in entries], self.timing.now_ms()
        for entry in entries:
            entry.unanswered_count += 1
        try:
            joined = await database.join(requests)
        except Exception as error:
            if database.failure(error) in REFUSALS:
                for entry in entries:
                    entry.unanswered_count -= 1
            raise
        for entry, request in zip(entries, requests):
            entry.unanswered_count -= 1
            entry.token, is_holder = joined.get(entry.id, (0, False))
            if entry not in self._joins.pending:
                continue
            if entry.token:
                self._keep(entry, sent_ms)
            if is_holder and not entry.unanswered_count:
                entry.decide(is_holder=True)
            elif request.waits and not entry.token:
                entry.on_lost(REMOVED)
            else:
                self._enqueue(entry)
        if sent_ms >= self._sweep_at_ms:
            self._sweep_at_ms = sent_ms + SWEEP_MS
            self._request(self._sweeps, None)

    def _fail_join(self, entry: Entry, error: QuorateError) -> None:
        del self._joins.pending[entry]
        entry.decide(error=error)

    def _keep(self, entry: Entry, sent_ms: int) -> None:
        self._entries[entry.id] = entry
        entry.joined_ms, entry.valid_until_ms = sent_ms, sent_ms + entry.ttl_ms
        entry.expiry = self.timing.call_later(entry.left_ms, partial(self._check_expiry, entry))
        entry.renew_at_ms = sent_ms + entry.ttl_ms // RENEWALS_PER_TTL
        self._renew_by(entry.renew_at_ms)

    def _check_expiry(self, entry: Entry) -> None:
        if entry.left_ms:
            entry.expiry = self.timing.call_later(entry.left_ms, partial(self._check_expiry, entry))
        else:
            entry.on_lost(f"was not renewed for {entry.wanted.ttl:g} s{f' ({self.failure})' if self.failure else ''}")

    def _renew_by(self, at_ms: int) -> None:
        if self._renewal is None or at_ms < self._renewal[0]:
            if self._renewal is not None:
                self._renewal[1].cancel()
            self._renewal = at_ms, self.timing.call_later(max(1, at_ms - self.timing.now_ms()), self._request_renewals)

    def _request_renewals(self) -> None:
        self._renewal, now_ms = None, self.timing.now_ms()
        for entry in sorted(self._entries.values(), key=lambda entry: not entry.is_holder):
            interval_ms = entry.ttl_ms // RENEWALS_PER_TTL
            if entry.renew_at_ms - interval_ms // 2 <= now_ms:  # Renewing early lets entries share a batch from now on.
                entry.renew_at_ms = now_ms + interval_ms
                if entry not in self._renewals.pending:
                    self._request(self._renewals, entry)
            self._renew_by(entry.renew_at_ms)

    async def renew(self, database: Database, entries: list[Entry]) -> None:
        descriptions = {entry.id: None if entry.is_described else entry.describe() for entry in entries}
        sent_ms = self.timing.now_ms()
        tokens = await database.renew(descriptions)
        for entry in entries:
            if entry.id not in self._entries:
                continue
            if tokens.get(entry.id) != entry.token:
                entry.on_lost(REMOVED)
            else:
                entry.valid_until_ms = max(entry.valid_until_ms, sent_ms + entry.ttl_ms)  # A later renewal may have overtaken this one.
                entry.is_described = entry.is_described or descriptions[entry.id] == entry.describe()
        if database.is_listening and not self._queues:  # Each notification in the database wakes the server process of every listener.
            await database.stop_listening()

    async def _send_departures(self, database: Database, departures: list[Departure]) -> None:
        entries = [departure.entry for departure in departures]
        for entry in entries:
            entry.unanswered_count += 1
        existing = await database.leave([Leave(entry.id, entry.queue, entry.wanted.permits) for entry in entries])
        if unsure := [entry.request() for entry in entries if entry.unanswered_count > 1]:
            await database.add_tombstones(unsure)
        for departure, entry in zip(departures, entries):
            departure.was_removed = entry.id not in existing and entry.unanswered_count == 1
            departure.done.set()
            if (queue := self._queue_of(entry)) is not None:
                self._request(self._polls, queue)

    def _fail_departure(self, departure: Departure, error: QuorateError) -> None:
        if departure.entry.is_holder and not departure.done.is_set():
            application_logger().warning("cannot release a lock yet", name=departure.entry.wanted.name, reason=error.message)
        departure.done.set()

    def _enqueue(self, entry: Entry) -> None:
        if (queue := self._queue_of(entry)) is None:
            queue = self._queues[entry.queue, entry.wanted.permits] = WaitQueue(entry.queue, entry.wanted.permits, self.timing.now_ms())
        entry.wait_queue = queue
        if entry.token:
            queue.waiting[entry.id] = entry
        if entry.wanted.timeout == 0:
            queue.trying[entry.id] = entry
        entry.answered.set()
        self._request(self._polls, queue)

    def _forget_if_empty(self, queue: WaitQueue) -> None:
        if not queue and self._queues.get((queue.queue, queue.permits)) is queue:
            del self._queues[queue.queue, queue.permits]
            self._polls.pending.pop(queue, None)
            if queue.timer is not None:
                queue.timer.cancel()

    async def _send_polls(self, database: Database, queues: list[WaitQueue]) -> None:
        heads = [queue.head() for queue in queues]
        if not all(queue.trying for queue in queues):
            await database.listen(self.id, self._on_turn)
        found: list[list[ContenderRow]] = [[] for _ in queues]
        for index, *row in await database.heads(heads):
            found[index].append(ContenderRow(*row))
        now_ms = self.timing.now_ms()
        for queue, head, rows in zip(queues, heads, found):
            rows.sort(key=lambda row: row.token)
            queue.apply(head, rows, now_ms)
            self._forget_if_empty(queue)
        if due := {row.id for rows in found for row in rows if row.is_due}:
            await database.expire(islice(due, BATCH_MAX))
        for queue, rows in zip(queues, found):
            if queue:
                if queue.timer is not None:
                    queue.timer.cancel()
                delay_ms = queue.delay_ms(rows, now_ms, is_notified=database.is_listening)
                queue.timer = self.timing.call_later(delay_ms, partial(self._request, self._polls, queue))

    def _fail_poll(self, queue: WaitQueue, error: QuorateError) -> None:
        for entry in [*queue.trying.values(), *(queue.waiting.values() if isinstance(error, Forbidden) else ())]:
            entry.decide(error=recreated(error))

    def _on_turn(self, key: str, permits: int, token: int) -> None:
        if (queue := self._queues.get((key, permits))) and queue.next is not None and queue.next.token <= token:
            self._request(self._polls, queue)

    async def _send_call(self, database: Database, calls: list[UnbatchedOperation]) -> None:
        for call in calls:
            call.result = await call.operation(database)
            call.done.set()

    def _fail_call(self, call: UnbatchedOperation, error: QuorateError) -> None:
        del self._calls.pending[call]
        call.error = error
        call.done.set()

    async def _sweep(self, database: Database, _: list[None]) -> None:
        if due := await database.due(BATCH_MAX):
            await database.expire(due)
        if len(due) == BATCH_MAX:
            self._request(self._sweeps, None)
