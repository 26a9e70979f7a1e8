"""Watches: asynchronous iterators over changes, in order, each once, across any failover.

The rule: a watch's position is (everything up to `revision`, and `seen` events of the next one). It moves only with what is in
the buffer, so whichever node is asked to go on from it leaves nothing out and repeats nothing. When the history is gone the
caller gets Compacted: never a silent gap.

A node that has lost the cluster sends nothing, over a connection that stays open. So the nodes that serve watches are asked for
their status now and then; one that is not ready twice running loses its watches to another.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from types import TracebackType
from weakref import WeakValueDictionary

from quorate.clock import sleep
from quorate.cluster.client.connection import Connection, ConnectionLost, DeadlinePassed
from quorate.cluster.client.network import Endpoint
from quorate.cluster.client.requests import ATTEMPT_MS_MAX, RETRYABLE, Requests
from quorate.cluster.client.scheduling import backoff_ms
from quorate.cluster.client.status import decode_status
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_batch
from quorate.cluster.kv_api.results import FutureRevision, WatchEvent
from quorate.errors import BadRequest, Compacted, ProtocolError, QuorateError, Unavailable, Uncertain, from_wire

BUFFER_EVENTS_MAX = 10_000
"""Events that wait for a slow caller; with more the watch is dropped at the node, and taken up again once these are read."""
BUFFER_BYTES_MAX = 16 << 20
"""The same bound in bytes."""
STATUS_POLL_MS = 1_500
"""How often nodes that serve watches are asked for their status: one that has lost the cluster is left after about twice this."""
UNREADY_COUNT_MAX = 2
"""A node may report so often running that it is not ready: an election is no reason to move every watch."""


class Watch:
    """Iterate over it. `async with` subscribes at once and ends the watch with the block."""

    def __init__(
        self, watches: "Watches", start: bytes, end: bytes, *, from_revision: int, previous: bool, from_leader: bool, timeout_ms: int
    ) -> None:
        self.revision = from_revision - 1 if from_revision else -1
        """Everything up to this revision has been received; -1 until a watch from now on has begun."""
        self.connection: Connection | None = None
        """The connection that serves it; None while it is not subscribed."""
        self.id = 0
        self._watches = watches
        self._start = start
        self._end = end
        self._previous = previous
        self.from_leader = from_leader
        self._timeout_ms = timeout_ms
        self._begun = False
        self._partial = 0
        """The revision that was last received in part, or last of all ..."""
        self._seen = 0
        """... how many of its events were received ..."""
        self._skip = 0
        """... and how many of them are still to come again after a new subscription."""
        self._events: deque[WatchEvent] = deque()
        self._batches: deque[list[int]] = deque()
        """[events not read yet, bytes] of each batch in the buffer."""
        self._bytes = 0
        """The sum of these bytes."""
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

    async def __aenter__(self) -> "Watch":
        await self._subscribe()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def __aiter__(self) -> "Watch":
        return self

    async def __anext__(self) -> WatchEvent:
        """The next change, however long that takes. Compacted if the next one is no longer known."""
        events = self._events
        while not events:
            if self._closed:
                raise StopAsyncIteration
            if self._failure is not None:
                raise self._failure
            if self.connection is None:
                await self._subscribe()
            else:
                await self._wait()
        batch = self._batches[0]
        batch[0] -= 1
        if not batch[0]:
            self._batches.popleft()
            self._bytes -= batch[1]
        return events.popleft()

    def close(self) -> None:
        """End the watch; whoever waits for the next change finds the iteration over."""
        self._closed = True
        self._events.clear()
        self._batches.clear()
        self._watches.unsubscribe(self)
        self._wake()

    # What the node sends

    def _on_events(self, payload: bytes) -> None:
        """Take one batch. A batch without events only advances the revision, and wakes nobody."""
        batch = decode_batch(payload)
        events = self._events
        held = len(events)
        for event in batch.events:
            if event.revision <= self.revision:
                continue
            if event.revision != self._partial:
                self._partial, self._seen, self._skip = event.revision, 0, 0
            if self._skip:
                self._skip -= 1
                continue
            self._seen += 1
            events.append(event)
        self.revision = max(self.revision, batch.revision)
        if len(events) > held:
            self._batches.append([len(events) - held, len(payload)])
            self._bytes += len(payload)
            if len(events) > BUFFER_EVENTS_MAX or self._bytes > BUFFER_BYTES_MAX:
                self._watches.unsubscribe(self)
            self._wake()

    def _on_end(self, error: QuorateError | None) -> None:
        """The node ended it. The watch resumes elsewhere where it can; else the caller gets the error."""
        self._watches.unsubscribe(self)
        if error is not None and not isinstance(error, RETRYABLE):
            self._failure = error
        self._wake()

    def _on_lost(self, connection: Connection) -> None:
        """The connection is gone, or its node is cut off: go on at another."""
        self._lost = connection
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _wait(self) -> None:
        if self._waiter is not None:
            raise BadRequest("two tasks iterate over one watch; give each its own")
        self._waiter = asyncio.get_running_loop().create_future()
        self._watches.awaited.add(self)
        try:
            await self._waiter
        finally:
            self._watches.awaited.discard(self)
            self._waiter = None

    async def _subscribe(self) -> None:
        """The first time within the timeout; later, with a position to go on from, however long it takes."""
        deadline_ms = None if self._begun else self._watches.timing.now_ms() + self._timeout_ms
        self._skip = self._seen
        request = commands.encode(commands.watch(self._start, self._end, from_revision=self.revision + 1, previous=self._previous))
        try:
            _, first = await self._watches.subscribe(self, request, avoid=self._lost, deadline_ms=deadline_ms)
        except DeadlinePassed:
            raise Unavailable("the watch could not begin in time") from None
        except FutureRevision as error:
            if not self._begun:
                raise
            last = error.details.get("revision")
            self._failure = Compacted(
                f"the cluster no longer knows revision {self.revision}, which this watch has seen: it was restored from an older state; "
                "read the present state and watch from there",
                revision=last + 1 if isinstance(last, int) else 0,
            )
            return
        if self._closed:
            self._watches.unsubscribe(self)
        self._begun, self._lost = True, None
        self.revision = max(self.revision, first - 1)


class Watches:
    """Those of one group: which connection serves which, and what arrives for them."""

    def __init__(self, requests: Requests) -> None:
        self.timing = requests.timing
        self._requests = requests
        self._network = requests.network
        # Weak: a watch that its caller has dropped without closing it ends.
        self._active: WeakValueDictionary[tuple[Connection, int], Watch] = WeakValueDictionary()
        self.awaited: set[Watch] = set()
        """Strong references to the watches that a task is waiting for. Without them, the garbage collector could destroy that task."""
        self._is_checking = False
        self._unready: dict[Connection, int] = {}
        self._network.on_notification.append(self._on_notification)
        self._network.on_lost.append(self._on_lost)

    async def subscribe(self, watch: Watch, request: bytes, *, avoid: Connection | None, deadline_ms: int | None) -> tuple[int, int]:
        """(watch id, the first revision it will see) at a node that takes the watch, tried one after the other."""
        attempt = 0
        while True:
            attempt_ms = self.timing.now_ms() + ATTEMPT_MS_MAX
            if deadline_ms is not None:
                attempt_ms = min(attempt_ms, deadline_ms)
            try:
                connection = await (self._requests.leader.wait(attempt_ms) if watch.from_leader else self._pick(avoid, attempt_ms))
                return await self._begin(watch, connection, request, attempt_ms)
            except RETRYABLE as error:
                if deadline_ms is not None and self.timing.now_ms() >= deadline_ms:
                    raise self._requests.no_answer() if isinstance(error, Uncertain) else error from None
            await sleep(self.timing, backoff_ms(attempt, self._network.rng))
            attempt += 1

    def unsubscribe(self, watch: Watch) -> None:
        connection, watch.connection = watch.connection, None
        if connection is not None:
            self._active.pop((connection, watch.id), None)
            connection.notify("unwatch", (self._requests.group, watch.id))

    def abandon(self, connection: Connection, id: int) -> None:
        """End a watch that its reader dropped without closing it. From any thread."""
        connection.notify_threadsafe("unwatch", (self._requests.group, id))

    def leave_to_parent(self) -> None:
        """This is a forked child: no event comes here."""
        for watch in list(self._active.values()):
            watch.connection = None

    async def _pick(self, avoid: Connection | None, deadline_ms: int) -> Connection:
        for _ in self._network.endpoints:
            connection = self._network.any_connection()
            if connection is not None and connection is not avoid:
                return connection
        return await self._requests.leader.wait(deadline_ms)

    async def _begin(self, watch: Watch, connection: Connection, request: bytes, deadline_ms: int) -> tuple[int, int]:
        id = watch.id = next(self._network.watch_ids)
        watch.connection = connection
        # Before the reply: events may follow it in the same packet.
        self._active[connection, id] = watch
        try:
            first = await self._requests.send(connection, "watch", (self._requests.group, id, request), deadline_ms)
        except BaseException:
            self.unsubscribe(watch)
            raise
        if type(first) is not int:
            self.unsubscribe(watch)
            raise ProtocolError(f"the reply to watch is a revision, not {first!r:.100}")
        if not self._is_checking:
            self._is_checking = True
            self._network.tasks.start(self._check_nodes())
        return id, first

    def _on_notification(self, connection: Connection, method: str, params: list[object]) -> None:
        match method, params:
            case "watch_events", [int(id), bytes(payload), *_]:
                watch = self._active.get((connection, id))
                if watch is not None:  # else it was ended meanwhile, or is of another group
                    watch._on_events(payload)
            case "watch_end", [int(id), error, *_]:
                watch = self._active.get((connection, id))
                if watch is not None:
                    watch._on_end(None if error is None else from_wire(error))
            case "watch_events" | "watch_end", _:
                raise ProtocolError(f"not a notification: {method!r:.100} {params!r:.100}")
            # Others are of newer nodes.

    def _on_lost(self, endpoint: Endpoint, connection: Connection) -> None:
        self._unready.pop(connection, None)
        self._resume_elsewhere(connection)

    def _resume_elsewhere(self, connection: Connection) -> None:
        """The watches that this connection serves go on elsewhere."""
        for watch in [watch for (at, _), watch in list(self._active.items()) if at is connection]:
            self.unsubscribe(watch)
            watch._on_lost(connection)

    # Nodes that have lost the cluster

    async def _check_nodes(self) -> None:
        while self._active:
            await sleep(self.timing, STATUS_POLL_MS)
            self._network.open_all()
            for connection in self._serving():
                await self._check_node(connection)
        self._is_checking = False
        self._unready.clear()

    def _serving(self) -> Iterable[Connection]:
        return dict.fromkeys(connection for connection, _ in list(self._active.keys()))

    async def _check_node(self, connection: Connection) -> None:
        try:
            deadline_ms = self.timing.now_ms() + STATUS_POLL_MS
            reply = await self._requests.send(connection, "status_of", (self._requests.group,), deadline_ms)
            is_ready = decode_status(reply).ready
        except ConnectionLost:
            return
        except (DeadlinePassed, QuorateError):
            is_ready = False
        self._unready[connection] = 0 if is_ready else self._unready.get(connection, 0) + 1
        if self._unready[connection] >= UNREADY_COUNT_MAX and len(self._network.open_connections()) > 1:
            self._unready[connection] = 0
            self._network.avoid(connection)
            self._requests.leader.refused(connection)  # otherwise requests for the leader would return to this node
            self._resume_elsewhere(connection)
