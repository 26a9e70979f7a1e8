"""Client-side watches: asynchronous iterators that deliver each change exactly once and in order, across failovers.

The position of a watch consists of the last complete revision and the number of events received from the next revision. The position
advances only as events enter the buffer, so the watch can resume on any node without gaps or duplicates. If the required history has been
compacted, the caller gets Compacted. Events are never skipped silently.

A partitioned node keeps its connections open but sends no events. A node therefore sends heartbeats to its watchers while it is ready. The
client polls its status only while they are missing, and moves its watches to another node after two bad signs in a row.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from itertools import repeat
from types import TracebackType
from weakref import WeakValueDictionary

from quorate.clock import sleep
from quorate.cluster.client.attempts import ConnectionLost, DeadlinePassed
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import Endpoint
from quorate.cluster.client.requests import ATTEMPT_MS_MAX, RETRYABLE, Requests
from quorate.cluster.client.scheduling import backoff_ms, wake
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_batch
from quorate.cluster.kv_api.results import FutureRevision, WatchBatch, WatchEvent
from quorate.errors import BadRequest, Compacted, ProtocolError, QuorateError, Unavailable, Uncertain, from_wire

BUFFER_EVENTS_MAX = 10_000
"""The maximum number of events that are buffered for a slow caller. Above this limit, the client cancels the watch on the node, and resumes
it once the caller has read the buffered events.
"""
BUFFER_BYTES_MAX = 16 << 20
"""The maximum size of the events that are buffered for a slow caller."""
STATUS_POLL_MS = 1_500
"""The interval for polling the status of a node that sends no heartbeats, and the time by which a heartbeat may be late."""
POLL_MS_PER_CLIENT, POLL_MS_MAX = 2, 10_000
"""Until its first heartbeat, a node is polled at an interval that grows with its clients, so that 5,000 send 500 polls per second."""
WATCHES_PER_TURN = 100
"""The number of watches that a client starts on one node before it turns to the next node. Watches on the same connection share their
notifications and heartbeats, whereas the many watches of a large client should not all burden one node.
"""
UNREADY_COUNT_MAX = 2
"""The number of consecutive bad signs, a missing heartbeat or a "not ready" report, after which the client moves its watches to another
node. One is not enough, because a brief election should not move every watch.
"""


class Watch:
    """An asynchronous iterator of `WatchEvent` objects, returned by `Client.watch`.

    Entering the watch with `async with` starts it immediately, and exiting the block closes it. Without `async with`, the watch starts on
    the first iteration. It resumes automatically after a failover. Only one task can iterate over a watch at a time.

    Iteration raises `Compacted` if the next change is no longer in the history. In that case, read the current state and start a new watch
    at the following revision.
    """

    def __init__(
        self, watches: Watches, start: bytes, end: bytes, *, from_revision: int, previous: bool, from_leader: bool, timeout_ms: int
    ) -> None:
        self.revision = from_revision - 1 if from_revision else -1
        """The revision up to which all changes have been received. For a watch without `from_revision`, it is -1 until the watch starts."""
        self.connection: Connection | None = None
        """The connection that serves the watch, or `None` while the watch is not subscribed.

        :meta private:
        """
        self.id = 0
        self._watches = watches
        self._start = start
        self._end = end
        self._previous = previous
        self.from_leader = from_leader
        self._timeout_ms = timeout_ms
        self._has_started = False
        self._partial = 0
        """The last revision that may have been received only in part."""
        self._seen = 0
        """The number of events received for revision `_partial`."""
        self._events: deque[WatchEvent] = deque()
        self._sizes: deque[int] = deque()
        """The number of bytes that reading each buffered event frees. The last event of a batch accounts for the whole batch."""
        self._bytes = 0
        """The total size of the batches in the buffer."""
        self._lost: Connection | None = None
        self._failure: QuorateError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._closed = False

    def __repr__(self) -> str:
        state = "closed" if self._closed else "subscribed" if self.connection else "not subscribed"
        return f"<Watch {self._start!r}..{self._end!r} revision={self.revision} {state}>"

    def __del__(self) -> None:
        if self.connection is not None:
            self._watches.abandon(self.connection, self.id)

    async def __aenter__(self) -> Watch:
        await self._subscribe()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> WatchEvent:
        """Waits for the next change, without a timeout. Raises Compacted if that change is no longer in the history."""
        events = self._events
        while not events:
            if self._closed:
                raise StopAsyncIteration
            if self._failure is not None:
                raise self._failure
            if self.connection is None:
                await self._subscribe()
                continue
            if self._waiter is not None:
                raise BadRequest("only one task can iterate over a watch at a time; create a separate watch for each task")
            self._waiter = asyncio.get_running_loop().create_future()
            self._watches.awaited.add(self)
            try:
                await self._waiter
            finally:
                self._watches.awaited.discard(self)
                self._waiter = None
        self._bytes -= self._sizes.popleft()
        return events.popleft()

    @property
    def _has_buffered(self) -> bool:
        """True if the next event has arrived. `quorate.sync` takes such events in one batch."""
        return bool(self._events)

    def close(self) -> None:
        """Closes the watch and discards its unread events. An iteration that is waiting for the next event ends."""
        self._closed = True
        self._events.clear()
        self._sizes.clear()
        self._watches.unsubscribe(self)
        self._wake()

    # Notifications from the node

    def _on_events(self, batch: WatchBatch, size_bytes: int) -> asyncio.Future[None] | None:
        """Buffers one batch of events. An empty batch only advances the watch's revision.

        If a task is waiting and the buffer was empty, returns the future that the caller must resolve to wake the task.
        """
        revision, events = batch
        # A batch that consists of whole, new revisions needs no bookkeeping for single events.
        if events and not (self.revision < events[0].revision > self._partial and events[-1].revision <= revision):
            events = self._unseen(events)
        if revision > self.revision:
            self.revision = revision
        if not events:
            return None
        waiter = None if self._events else self._waiter
        self._events.extend(events)
        if len(events) > 1:
            self._sizes.extend(repeat(0, len(events) - 1))
        self._sizes.append(size_bytes)
        self._bytes += size_bytes
        if len(self._events) > BUFFER_EVENTS_MAX or self._bytes > BUFFER_BYTES_MAX:
            self._watches.unsubscribe(self)
        return waiter

    def _unseen(self, events: tuple[WatchEvent, ...]) -> tuple[WatchEvent, ...]:
        """Returns the events that the watch has not received before, and counts those of the last revision."""
        unseen = []
        for event in events:
            if event.revision <= self.revision:
                continue
            if event.revision != self._partial:
                self._partial, self._seen = event.revision, 0
            self._seen += 1
            unseen.append(event)
        return tuple(unseen)

    def _on_end(self, error: QuorateError | None) -> None:
        """Handles a watch that the node has ended. The watch resumes if the error is retryable, and otherwise the caller gets the error."""
        self._watches.unsubscribe(self)
        if error is not None and not isinstance(error, RETRYABLE):
            self._failure = error
        self._wake()

    def _on_lost(self, connection: Connection) -> None:
        """Makes the watch resume on another node, because the connection was lost or its node is partitioned."""
        self._lost = connection
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _subscribe(self) -> None:
        """Starts or resumes the watch on a node. Starting has a timeout, whereas resuming is retried indefinitely."""
        deadline_ms = None if self._has_started else self._watches.timing.now_ms() + self._timeout_ms
        try:
            first = await self._request(deadline_ms)
        except DeadlinePassed:
            raise Unavailable("timed out starting the watch") from None
        except FutureRevision as error:
            if not self._has_started:
                raise
            last = error.details.get("revision")
            self._failure = Compacted(
                f"the cluster was restored from an older state and no longer has revision {self.revision}, which this watch has "
                "seen; read the current state and start a new watch",
                revision=last + 1 if isinstance(last, int) else 0,
            )
            return
        if self._closed:
            self._watches.unsubscribe(self)
        self._has_started, self._lost = True, None
        self.revision = max(self.revision, first - 1)

    async def _request(self, deadline_ms: int | None) -> int:
        """Sends the watch request, and returns the first revision that the watch will see."""
        request = commands.watch(self._start, self._end, from_revision=self.revision + 1, previous=self._previous)
        known = (self._seen,) if self._seen and self._partial > self.revision else ()
        return (await self._watches.subscribe(self, commands.encode((*request, *known)), avoid=self._lost, deadline_ms=deadline_ms))[1]


class Watches:
    """Assigns the watches of one group to connections and dispatches their notifications."""

    def __init__(self, requests: Requests) -> None:
        self.timing = requests.timing
        self._requests = requests
        self._network = requests.network
        # The references are weak, so that a watch ends when its caller drops it without closing it.
        self._active: WeakValueDictionary[int, Watch] = WeakValueDictionary()
        self.awaited: set[Watch] = set()
        """Strong references to each watch that a task is currently awaiting. Without these references, the garbage collector could destroy
        the waiting task.
        """
        self._turn: Connection | None = None
        """The connection on which new watches are started."""
        self._turn_count = 0
        """The number of watches that have been started on `_turn`."""
        self._sharing: set[Connection] = set()
        """The connections whose node has been asked to send a batch only once for all watches."""
        self._is_polling = False
        self._unready: dict[Connection, int] = {}
        self._trusted_until_ms: dict[Connection, int] = {}
        """The time at which the next heartbeat on each connection is overdue."""
        self._network.on_notification.append(self._on_notification)
        self._network.on_lost.append(self._on_lost)

    async def subscribe(self, watch: Watch, request: bytes, *, avoid: Connection | None, deadline_ms: int | None) -> tuple[int, int]:
        """Tries one node after another until a node accepts the watch. Returns the watch ID and the first revision that the
        watch will see.
        """
        attempt = 0
        while True:
            attempt_ms = self.timing.now_ms() + ATTEMPT_MS_MAX
            if deadline_ms is not None:
                attempt_ms = min(attempt_ms, deadline_ms)
            try:
                connection = await (self._requests.leader.wait(attempt_ms) if watch.from_leader else self._pick(avoid, attempt_ms))
                avoid = connection  # If this node fails too, the one that the watch has left may be the only other.
                return await self._begin(watch, connection, request, attempt_ms)
            except RETRYABLE as error:
                self._turn = None
                if deadline_ms is not None and self.timing.now_ms() >= deadline_ms:
                    raise self._requests.timeout_error() if isinstance(error, Uncertain) else error from None
            await sleep(self.timing, backoff_ms(attempt, self._network.rng))
            attempt += 1

    def unsubscribe(self, watch: Watch) -> None:
        connection, watch.connection = watch.connection, None
        if connection is not None:
            self._active.pop(watch.id, None)
            connection.notify("unwatch", (self._requests.group, watch.id))

    def abandon(self, connection: Connection, id: int) -> None:
        """Cancels a watch that was garbage collected without being closed. This method is thread-safe."""
        connection.notify_threadsafe("unwatch", (self._requests.group, id))

    def leave_to_parent(self) -> None:
        """Detaches the watches in a forked child process. The child receives no events."""
        for watch in list(self._active.values()):
            watch.connection = None

    async def _pick(self, avoid: Connection | None, deadline_ms: int) -> Connection:
        if self._active and self._turn is not None and self._turn is not avoid and self._turn_count < WATCHES_PER_TURN:
            self._turn_count += 1
            return self._turn
        for _ in self._network.endpoints:
            connection = self._network.any_connection()
            if connection is not None and connection is not avoid:
                self._turn, self._turn_count = connection, 1
                return connection
        return await self._requests.leader.wait(deadline_ms)

    async def _begin(self, watch: Watch, connection: Connection, request: bytes, deadline_ms: int) -> tuple[int, int]:
        id = watch.id = next(self._network.watch_ids)
        watch.connection = connection
        # Register the watch first, because events can arrive in the same packet as the response.
        self._active[id] = watch
        try:
            first = await self._requests.send(connection, "watch", (self._requests.group, id, request, True), deadline_ms)
        except BaseException as error:
            was_moved = watch.connection is not connection
            self.unsubscribe(watch)
            if was_moved and isinstance(error, BadRequest):  # The node reports this client's own cancellation.
                raise Unavailable(f"the watch could not start, because its node is not ready: {error.message}") from None
            raise
        if type(first) is not int:
            self.unsubscribe(watch)
            raise ProtocolError(f'the response to a "watch" request must be a revision number, got {first!r:.100}')
        if len(self._active) > 1 and connection.is_open and connection not in self._sharing:
            self._sharing.add(connection)
            connection.notify("watch_share", (self._requests.group,))
        if not self._is_polling:
            self._is_polling = True
            self._network.tasks.start(self._check_nodes())
        return id, first

    def _on_notification(self, connection: Connection, method: str, params: list[object]) -> None:
        match method, params:
            case "watch_events", [int() as id, bytes() as payload, *_]:
                self._on_events(connection, [id], payload)
            case "watch_events_shared", [list() as ids, bytes() as payload, *_]:
                self._on_events(connection, ids, payload)
            case "watch_heartbeat", [self._requests.group, int(interval_ms), *_]:
                self._trusted_until_ms[connection] = self.timing.now_ms() + min(interval_ms, POLL_MS_MAX) + STATUS_POLL_MS
                self._unready.pop(connection, None)
            case "watch_end", [int(id), error, *_]:
                watch = self._active.get(id)
                if watch is not None and watch.connection is connection:
                    watch._on_end(None if error is None else from_wire(error))
            case "watch_events" | "watch_events_shared" | "watch_end", _:
                raise ProtocolError(f"the server sent a {method!r:.100} notification with invalid parameters: {params!r:.100}")
            # Ignore other notifications, which newer nodes may send.

    def _on_events(self, connection: Connection, ids: list[int], payload: bytes) -> None:
        """Decodes a batch once, and passes it to each of the watches. Events are immutable, so the watches can share them."""
        batch, size_bytes = None, len(payload)
        waiters = []
        for watch in map(self._active.get, ids):
            # An unknown watch has been closed or belongs to another group.
            if watch is not None and watch.connection is connection:
                batch = batch or decode_batch(payload)
                if (waiter := watch._on_events(batch, size_bytes)) is not None:
                    waiters.append(waiter)
        if waiters:
            wake(waiters)

    def _on_lost(self, endpoint: Endpoint, connection: Connection) -> None:
        self._sharing.discard(connection)
        self._trusted_until_ms.pop(connection, None)
        self._unready.pop(connection, None)
        self._resume_elsewhere(connection)

    def _resume_elsewhere(self, connection: Connection) -> None:
        """Moves the watches on this connection to other nodes."""
        if self._turn is connection:
            self._turn = None
        for watch in [watch for watch in list(self._active.values()) if watch.connection is connection]:
            self.unsubscribe(watch)
            watch._on_lost(connection)

    # Detection of partitioned nodes

    async def _check_nodes(self) -> None:
        pause_ms = STATUS_POLL_MS
        while self._active:
            await sleep(self.timing, pause_ms)
            # One spare node is enough until the serving one fails. Thousands of clients should not keep dialing a node that is down.
            if len(self._network.open_connections()) < 2 or any(self._unready.values()):
                self._network.open_all()
            pause_ms = min([await self._check_node(connection) for connection in self._serving()], default=STATUS_POLL_MS)
        self._is_polling = False
        self._unready.clear()

    def _serving(self) -> Iterable[Connection]:
        return dict.fromkeys(watch.connection for watch in list(self._active.values()) if watch.connection is not None)

    async def _check_node(self, connection: Connection) -> int:
        """Moves the watches off a node that stays unready. Returns the time in milliseconds until the node needs another check."""
        if (left_ms := self._trusted_until_ms.get(connection, 0) - self.timing.now_ms()) > 0:
            return left_ms
        if self._trusted_until_ms.pop(connection, None) is not None:
            self._unready[connection] = 1
        try:
            deadline_ms = self.timing.now_ms() + STATUS_POLL_MS
            reply = await self._requests.send(connection, "status_of", (self._requests.group,), deadline_ms)
        except ConnectionLost:
            return STATUS_POLL_MS
        except QuorateError:
            if connection.is_congested:  # The response is behind a transfer, which would start again on another node.
                return STATUS_POLL_MS
            reply = None
        if isinstance(reply, dict) and reply.get("ready") is True:
            self._unready[connection] = 0
            client_count = count if type(count := reply.get("client_count")) is int else 0
            return min(max(STATUS_POLL_MS, POLL_MS_PER_CLIENT * client_count), POLL_MS_MAX)
        self._unready[connection] = self._unready.get(connection, 0) + 1
        if self._unready[connection] < UNREADY_COUNT_MAX:
            return STATUS_POLL_MS
        self._network.avoid(connection)  # Behind a load balancer, this looks for another node.
        if len(self._network.open_connections()) > 1:
            self._unready[connection] = 0
            # Forget this node as the leader, so that watches that require the leader do not return to it.
            self._requests.leader.refused(connection)
            self._resume_elsewhere(connection)
        return STATUS_POLL_MS
