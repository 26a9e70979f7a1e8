"""A connection to one node. Many requests can be in flight at once, and each request's future is resolved as soon as its response is
decoded.

A request is just a future and a deadline in a dict. It has no task, timer or lock of its own. Instead, `sweep` runs every few tens of
milliseconds, fails the requests that have timed out, and checks whether a silent node is still alive.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorate.cluster.client.attempts import ConnectionLost, DeadlinePassed, NotSent
from quorate.cluster.client.batches import PLAIN_PUT, OpenBatch, WritingSession
from quorate.cluster.security.tls.names import is_encrypted
from quorate.cluster.wire.batches import LONG_COUNT_MAX, LONG_PUT_BYTES_MAX, WRITE_COUNT_MAX, decode_results
from quorate.cluster.wire.dispatch import (
    CLIENT_FRAME_MAX,
    CLOSING_ID,
    DRAINED_ID,
    HEAD_BYTES,
    PEER_FRAME_MAX,
    REQUEST,
    RESPONSE,
    id_of,
    pack,
)
from quorate.cluster.wire.request_limits import UNENCODABLE, too_large, unencodable
from quorate.cluster.wire.stream import BUSY_ID, Stream
from quorate.cluster.wire.tcp import set_keepalive
from quorate.errors import Overloaded, QuorateError, from_wire

IN_FLIGHT_MAX = 2048
"""The maximum number of requests in flight on one connection. It is lower than two limits that the node enforces: the number of requests
per connection, and the number of stored results per session.
"""
QUEUE_MAX: Final = 100_000
"""The maximum number of callers that can wait to send a request. Each waiting caller is a coroutine that uses about two kilobytes."""
SILENCE_MS_MAX: Final = 250
"""How long the client waits for data from a node before it pings the node. This applies only after an unanswered request."""
BUSY_SILENCE_MS_MAX: Final = 1_000
"""How long the client waits for data before it pings a node that has reported being busy. Earlier pings from thousands of waiting clients
would keep the node busy. The value equals the default election timeout, so it does not delay a failover.
"""
PING_MS_MAX: Final = 750
"""How long the client waits for the response to a ping before it closes the connection. This timeout and SILENCE_MS_MAX add up to about one
second, which is well within an operation's timeout.
"""
TRANSFER_PING_MS_MAX: Final = 3_000
"""The timeout of a ping during a large transfer. The ping waits behind the data, and a new connection would repeat the whole transfer, so
the client sits out a few retransmission timeouts.
"""
BULK_BYTES: Final = 32 << 10
"""The size of the requests between two sweeps from which they count as a large transfer until they are answered."""
BACKLOG_COUNT: Final = 128
"""The number of requests in flight from which an urgent request uses a spare connection. A node stops reading at twice this number."""
FUTILE_SWEEPS_MAX: Final = 20
"""For how many sweeps, a second or more, the link may carry only abandoned requests while others wait. The client then reconnects, which
makes the node drop the backlog. Each new request would otherwise time out behind that backlog, and become part of it.
"""
IGNORED_ID: Final = 0
"""The ID that is given to requests whose response is ignored. Pings use this ID, because the client needs only to receive some data to know
that the node is alive. Other request IDs start at 1.
"""


class Connection(Stream):
    """The client side of a connection.

    `on_notification(connection, method, params)` is called for each notification from the node. `on_closed(connection, reason)` is called
    when the connection closes.
    """

    # Python accesses attributes more slowly if a dictionary holds 30.
    __slots__ = (
        "_bulk_ids",
        "_frame_head",
        "_futile_sweep_count",
        "_has_late_response",
        "_is_upload_abandoned",
        "_pinged_ms",
        "_quiet_since_ms",
        "_silence_ms_max",
        "_swept_id",
        "_unswept_bytes",
        "batch_count_max",
        "is_link_busy",
    )

    def __init__(
        self, *, on_notification: Callable[[Connection, str, list[object]], None], on_closed: Callable[[Connection, str], None]
    ) -> None:
        super().__init__(frame_size_max=PEER_FRAME_MAX)
        self._on_notification = on_notification
        self._closed_callback = on_closed
        self._pending: dict[int, tuple[asyncio.Future[object], int]] = {}
        self._queue: deque[tuple[asyncio.Future[None], int]] = deque()
        self._open_batches: dict[WritingSession, OpenBatch] = {}
        self._sent_batches: dict[int, int] = {}
        """The number of writes in each batch that has no response yet, keyed by the batch's request ID."""
        self.batch_count_max = WRITE_COUNT_MAX
        self._last_id = IGNORED_ID
        self._is_write_paused = False
        self._has_received = False
        self._silence_ms_max = SILENCE_MS_MAX
        self._unanswered_error: type[QuorateError] = ConnectionLost
        self.is_reply_due = False
        """True if the node still has to prove that it is alive. This outlasts a request that times out or is cancelled."""
        self._quiet_since_ms = 0
        self.keep_open_until_ms = 0
        """The time until which the connection is kept open even if the node is silent."""
        self._pinged_ms = 0
        self._futile_sweep_count, self._has_late_response = 0, False
        self._swept_id = self._unswept_bytes = 0
        self._bulk_ids: list[int] = []
        """The unanswered requests that belong to a large transfer."""
        self._is_upload_abandoned = False
        """True if such a request has timed out or was cancelled, and the node has not answered it yet."""
        self._frame_head = b""
        """The first bytes of the frame that is arriving."""
        self.is_link_busy: Callable[[], bool] = bool
        """Returns True if any connection of the client is transferring. On a thin link, that makes the others lose packets too."""
        self.closing_error: QuorateError | None = None
        """The error that the node sent as its reason for closing the connection."""
        self.is_full = False
        """True if no more requests can be sent now. While it is true, callers must await `wait_for_capacity` before sending."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        set_keepalive(transport)

    @property
    def in_flight(self) -> int:
        """The number of requests awaiting a response plus the number of callers waiting to send one."""
        return len(self._pending) + len(self._queue)

    @property
    def oldest_request_id(self) -> int:
        """The ID of the request that has awaited its response for the longest time, or IGNORED_ID if there is none."""
        return next(iter(self._pending), IGNORED_ID)

    @property
    def is_congested(self) -> bool:
        """True if a small request would wait behind many requests, or behind a large transfer in either direction."""
        return self.is_full or self.in_flight >= BACKLOG_COUNT or self.is_transferring

    @property
    def is_receiving(self) -> bool:
        """True if a frame has begun to arrive."""
        return self._received_bytes > self._frame_begins_at

    @property
    def is_transferring(self) -> bool:
        is_uploading = self._unswept_bytes + self._outgoing_size >= BULK_BYTES or any(map(self._pending.__contains__, self._bulk_ids))
        return is_uploading or self._is_upload_abandoned or self.is_receiving

    @property
    def is_silent(self) -> bool:
        """True if a ping is outstanding."""
        return self._pinged_ms > 0 and not self._has_received

    def call(
        self, method: str, params: tuple[object, ...], deadline_ms: int, future: asyncio.Future[object] | None = None
    ) -> asyncio.Future[object]:
        """Sends a request. The given or a new future yields the result, or raises the node's error, ConnectionLost or DeadlinePassed."""
        loop = self._loop
        if loop is None or self._transport is None:
            raise NotSent
        request_id = self._last_id = self._last_id + 1
        frame = _request_frame(request_id, method, params)
        future = future or loop.create_future()
        pending = self._pending
        pending[request_id] = (future, deadline_ms)
        if self._open_batches and method != "query":  # Only a read may overtake the writes that were issued before it.
            self._seal_batches()
        self.send(frame)
        if len(pending) >= IN_FLIGHT_MAX:
            self.is_full = True
        return future

    def await_again(self, request_id: int, deadline_ms: int) -> asyncio.Future[object]:
        """Returns a new future for a request that has just timed out."""
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._pending[request_id] = (future, deadline_ms)
        self._futile_sweep_count, self._is_upload_abandoned = 0, False
        return future

    def write(self, group: str, session: WritingSession, sequence: int, command: bytes, deadline_ms: int) -> asyncio.Future[object]:
        """Sends a write in one batch with the session's other writes of this event loop iteration. The returned future behaves like that
        of a `propose` request.
        """
        loop = self._loop
        if loop is None or self._transport is None:
            raise NotSent
        batch = self._open_batches.get(session)
        if (
            batch is None
            or sequence - batch.first_sequence != (count := len(batch.commands))
            or (
                count >= WRITE_COUNT_MAX
                and (count >= self.batch_count_max or len(command) > LONG_PUT_BYTES_MAX or command[:2] != PLAIN_PUT)
            )
        ):
            if batch is not None:
                self._seal(batch)
            elif not self._outgoing and not self._open_batches:
                self._outbox.add(self, loop)
            batch = self._open_batches[session] = OpenBatch(self._last_id + 1, group, session, sequence)
            self._last_id += 1 + LONG_COUNT_MAX
            count = 0
        batch.commands.append(command)
        future: asyncio.Future[object] = loop.create_future()
        pending = self._pending
        pending[batch.id + 1 + count] = (future, deadline_ms)
        if len(pending) >= IN_FLIGHT_MAX:
            self.is_full = True
        return future

    def has_open_batch(self, session: WritingSession) -> bool:
        return session in self._open_batches

    def flush(self) -> None:
        if self._open_batches:
            self._seal_batches()
        self._unswept_bytes += self._outgoing_size
        super().flush()

    def _seal_batches(self) -> None:
        for batch in self._open_batches.values():
            self._seal(batch)
        self._open_batches.clear()

    def _seal(self, batch: OpenBatch) -> None:
        """Queues a batch's frame. A flush was scheduled when the batch was opened."""
        if len(batch.commands) > 1:
            self._sent_batches[batch.id] = len(batch.commands)
        frame = batch.frame()
        self._outgoing.append(frame)
        self._outgoing_size += len(frame)

    def notify(self, method: str, params: tuple[object, ...]) -> None:
        """Sends a request and ignores the response."""
        self._seal_batches()
        self.send(_request_frame(IGNORED_ID, method, params))

    def notify_threadsafe(self, method: str, params: tuple[object, ...]) -> None:
        """A thread-safe version of `notify`, for finalizers, which the garbage collector can run in any thread. Does nothing if the event
        loop is closed.
        """
        if self._loop is not None:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self.notify, method, params)

    def wait_for_capacity(self, deadline_ms: int) -> asyncio.Future[None]:
        """Returns a future that resolves when another request can be sent. Callers are served in FIFO order."""
        if self._loop is None or self._transport is None:
            raise NotSent
        if len(self._queue) >= QUEUE_MAX:
            raise Overloaded(
                f"{QUEUE_MAX} requests from this client are already waiting for {self.peer_name}; send fewer concurrent requests"
            )
        future: asyncio.Future[None] = self._loop.create_future()
        self._queue.append((future, deadline_ms))
        return future

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        super().data_received(data)
        if (arrived := self._received_bytes - self._frame_begins_at) and arrived <= len(data):
            self._frame_head = data[-arrived:][:HEAD_BYTES]
        if self.is_full:
            self._admit_waiters()

    def _on_frame(self, frame: object) -> None:
        self._silence_ms_max = SILENCE_MS_MAX
        if type(frame) is list and len(frame) == 4 and frame[0] == RESPONSE and type(frame[1]) is int:
            _, request_id, error, result = frame
            entry = self._pending.pop(request_id, None)
            if entry is None or entry[0].done():
                if request_id == CLOSING_ID:
                    self.closing_error = from_wire(error)
                elif request_id == DRAINED_ID:
                    self.closing_error, self._unanswered_error = from_wire(error), NotSent
                    self.abort(self.closing_error.message)
                elif request_id == BUSY_ID:
                    self._silence_ms_max = BUSY_SILENCE_MS_MAX
                elif request_id in self._sent_batches:
                    self._on_batch_response(request_id, error, result)
                    self._futile_sweep_count, self._is_upload_abandoned = 0, False
                elif request_id != IGNORED_ID:
                    self._has_late_response, self._is_upload_abandoned = True, False
                return
            self._futile_sweep_count = 0
            if error is None:
                entry[0].set_result(result)
            else:
                entry[0].set_exception(from_wire(error))
            return
        match frame:
            case [2, str() as method, list() as params]:
                self._on_notification(self, method, params)
            case _:
                raise ValueError(f"expected a response or a notification from the server, got {frame!r:.100}")

    def _on_batch_response(self, batch_id: int, error: object, results: object) -> None:
        count, pop = self._sent_batches.pop(batch_id), self._pending.pop
        write_ids = range(batch_id + 1, batch_id + 1 + count)
        if error is not None:
            for write_id in write_ids:
                self._on_frame([RESPONSE, write_id, error, None])
        elif type(results) is bytes:
            for write_id, result in zip(write_ids, decode_results(results), strict=True):
                entry = pop(write_id, None)
                if entry is not None and not entry[0].done():
                    entry[0].set_result(result)

    def pause_writing(self) -> None:
        # Unlike the server, the client keeps reading. Responses free capacity, and if both sides stopped reading they would deadlock.
        self._is_write_paused = self.is_full = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._admit_waiters()

    def _admit_waiters(self) -> None:
        if self._is_write_paused:
            return
        free = IN_FLIGHT_MAX - len(self._pending)
        while self._queue and free > 0:
            future, _ = self._queue.popleft()
            if not future.done():
                future.set_result(None)
                free -= 1
        self.is_full = free <= 0

    def sweep(self, now_ms: int) -> None:
        """Fails requests that have timed out, drops cancelled ones, and pings or disconnects a silent node."""
        self.is_reply_due = bool(self._pending or self._queue) or (self.is_reply_due and not self._has_received)
        if self._pending and (expired := _expire(self._pending, now_ms)):
            self._is_upload_abandoned |= not {*self._bulk_ids}.isdisjoint(expired)
        if self._bulk_ids or self._unswept_bytes >= BULK_BYTES:
            older = {*self._bulk_ids}
            self._bulk_ids = [id for id in self._pending if id in older or (id > self._swept_id and self._unswept_bytes >= BULK_BYTES)]
        self._swept_id, self._unswept_bytes = self._last_id, 0
        while self._queue and (self._queue[0][0].done() or self._queue[0][1] <= now_ms):
            future, _ = self._queue.popleft()
            if not future.done():
                future.set_exception(NotSent("the request timed out before the node could accept it"))
        if self.is_full:
            self._admit_waiters()
        if self._pending or self._queue:
            self._futile_sweep_count += self._has_late_response or self._is_upload_abandoned or self._receives_abandoned_response()
        else:
            self._futile_sweep_count = 0
        self._has_late_response = False
        if self._futile_sweep_count >= FUTILE_SWEEPS_MAX and now_ms >= self.keep_open_until_ms:
            self.abort("the node is busy with requests that have timed out or were cancelled")
        elif self._has_received or not self.is_reply_due:
            self._has_received = False
            self._quiet_since_ms, self._pinged_ms = now_ms, 0
        elif not self._pinged_ms:
            if now_ms - self._quiet_since_ms >= self._silence_ms_max:
                self._pinged_ms = now_ms
                self.notify("ping", ())
        elif now_ms >= max(self._pinged_ms + (TRANSFER_PING_MS_MAX if self.is_link_busy() else PING_MS_MAX), self.keep_open_until_ms):
            self.abort(f"no response for {now_ms - self._quiet_since_ms} ms, even to a ping")

    def _receives_abandoned_response(self) -> bool:
        request_id = id_of(self._frame_head, RESPONSE) if self.is_receiving else None
        return request_id is not None and request_id > IGNORED_ID and not (request_id in self._pending or request_id in self._sent_batches)

    def reset_silence_timer(self, now_ms: int) -> None:
        """Restarts the timer that measures how long the node has been silent. It is called when the periodic timeout check (`sweep`) has
        not run for a while.
        """
        self._quiet_since_ms, self._pinged_ms = now_ms, 0

    def close(self, because: str) -> None:
        """Closes the connection without waiting for the TLS shutdown handshake. A paused node would never complete that handshake, so the
        requests in flight would not fail promptly.
        """
        super().close(because)
        if self._transport is not None and is_encrypted(self._transport):
            self.abort(because)

    def _on_closed(self, error: Exception | None) -> None:
        reason = self.closed_because or str(self.closing_error or error or "the node closed the connection")
        pending, self._pending = self._pending, {}
        queue, self._queue = self._queue, deque()
        self._open_batches.clear()
        self._sent_batches.clear()
        self._closed_callback(self, reason)
        for future, _ in pending.values():
            if not future.done():
                future.set_exception(self._unanswered_error(reason))
        for waiting, _ in queue:
            if not waiting.done():
                waiting.set_exception(NotSent(reason))


class ExtraConnection(Connection):
    """A connection that the client leaves when it finds a better one (relays.py). It tells writes from other calls, such as long polls."""

    __slots__ = ("_calls",)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._calls: set[asyncio.Future[object]] = set()

    def call(
        self, method: str, params: tuple[object, ...], deadline_ms: int, future: asyncio.Future[object] | None = None
    ) -> asyncio.Future[object]:
        future = super().call(method, params, deadline_ms, future)
        if method != "propose":
            self._calls.add(future)
            future.add_done_callback(self._calls.discard)
        return future

    @property
    def is_writing(self) -> bool:
        """True if a write or a large transfer is in flight."""
        return self.is_transferring or self.in_flight > sum(not future.done() for future in self._calls)


def _request_frame(request_id: int, method: str, params: tuple[object, ...]) -> bytes:
    """Encodes a request. Raises BadRequest or TooLarge if the request is invalid or too large to send. If such a request were sent, the
    node would close the connection, and the outcome of all other requests in flight would be unknown.
    """
    try:
        frame = pack((REQUEST, request_id, method, params))
    except UNENCODABLE as error:
        raise unencodable(error) from None
    except MemoryError:
        raise too_large("the request", CLIENT_FRAME_MAX) from None
    if len(frame) > CLIENT_FRAME_MAX:
        raise too_large(f"a request of {len(frame)} bytes", CLIENT_FRAME_MAX)
    return frame


def _expire[T](pending: dict[int, tuple[asyncio.Future[T], int]], now_ms: int) -> list[int]:
    gone = [key for key, (future, deadline_ms) in pending.items() if deadline_ms <= now_ms or future.done()]
    for key in gone:
        future, _ = pending.pop(key)
        if not future.done():
            error = DeadlinePassed()
            error.request_id = key
            future.set_exception(error)
    return gone
