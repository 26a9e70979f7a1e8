"""One connection to one node: many requests in flight, replies resolve futures straight from the decoder.

The rule: a request is one plain future in a dict, with its deadline. No task, no timer and no lock per request: `sweep`,
called every few tens of milliseconds, fails what is overdue and finds out whether a silent node is still there.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from quorate.cluster.security.tls.names import is_encrypted
from quorate.cluster.wire.request_limits import UNENCODABLE, too_large, unencodable
from quorate.cluster.wire.rpc import CLIENT_FRAME_MAX, CLOSING_ID, PEER_FRAME_MAX, REQUEST, RESPONSE, Stream, pack
from quorate.errors import Overloaded, QuorateError, Unavailable, Uncertain, from_wire

IN_FLIGHT_MAX = 2048
"""Requests of one connection; below what a node accepts of one, and below the results it keeps for one session."""
QUEUE_MAX = 100_000
"""Callers that may wait until there is room for another request. Each is a coroutine of about two kilobytes."""
SILENCE_MS_MAX = 250
"""A node that owes replies and has sent nothing for so long is pinged."""
PING_MS_MAX = 750
"""... and given up when it does not answer: with the silence about one second, well inside an operation's deadline."""
IGNORED_ID = 0
"""The request id where the reply does not matter: pings, for which any byte is an answer. Those of requests start at 1."""

T = TypeVar("T")


class ConnectionLost(Uncertain):
    """The connection ended before the reply came."""


class NotSent(Unavailable):
    """The connection was already gone: the request was not sent."""


class DeadlinePassed(Uncertain):
    """No reply by the deadline."""


class Connection(Stream):
    """The client's side. `on_notification(connection, method, params)` gets what the node sends unasked; `on_closed(connection, why)`
    is called at the end."""

    def __init__(
        self, *, on_notification: Callable[["Connection", str, list[object]], None], on_closed: Callable[["Connection", str], None]
    ) -> None:
        super().__init__(frame_size_max=PEER_FRAME_MAX)
        self._on_notification = on_notification
        self._ended = on_closed
        self._pending: dict[int, tuple[asyncio.Future[object], int]] = {}
        self._queue: deque[tuple[asyncio.Future[None], int]] = deque()
        self._last_id = IGNORED_ID
        self._is_write_paused = False
        self._has_received = False
        self._quiet_since_ms = 0
        self.kept_until_ms = 0
        """Until then it is not given up for silence."""
        self._pinged_ms = 0
        self.closing_error: QuorateError | None = None
        """Why the node closes the connection, as it said."""
        self.is_full = False
        """No other request may be sent now: wait for `room`."""

    @property
    def in_flight(self) -> int:
        """Requests that wait for their reply, and callers that wait to make one."""
        return len(self._pending) + len(self._queue)

    @property
    def is_silent(self) -> bool:
        """It has not answered a ping yet."""
        return self._pinged_ms > 0 and not self._has_received

    def call(self, method: str, params: tuple[object, ...], deadline_ms: int) -> "asyncio.Future[object]":
        """Send a request. The future gives the result or raises the node's error, ConnectionLost or DeadlinePassed."""
        loop = self._loop
        if loop is None or self._transport is None:
            raise NotSent
        request_id = self._last_id = self._last_id + 1
        frame = _request_frame(request_id, method, params)
        future: asyncio.Future[object] = loop.create_future()
        pending = self._pending
        pending[request_id] = (future, deadline_ms)
        self.send(frame)
        if len(pending) >= IN_FLIGHT_MAX:
            self.is_full = True
        return future

    def notify(self, method: str, params: tuple[object, ...]) -> None:
        """Send a request whose reply does not matter."""
        self.send(_request_frame(IGNORED_ID, method, params))

    def notify_threadsafe(self, method: str, params: tuple[object, ...]) -> None:
        """As `notify`, but from any thread, as the garbage collector may run in any, and also when the event loop is closed."""
        if self._loop is not None:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self.notify, method, params)

    def room(self, deadline_ms: int) -> "asyncio.Future[None]":
        """Resolves when another request may be sent, first come, first served."""
        if self._loop is None or self._transport is None:
            raise NotSent
        if len(self._queue) >= QUEUE_MAX:
            raise Overloaded(f"{QUEUE_MAX} requests of this client already wait for {self.peer_name}; ask for less at a time")
        future: asyncio.Future[None] = self._loop.create_future()
        self._queue.append((future, deadline_ms))
        return future

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        super().data_received(data)
        if self.is_full:
            self._make_room()

    def _on_frame(self, frame: object) -> None:
        if type(frame) is list and len(frame) == 4 and frame[0] == RESPONSE and type(frame[1]) is int:
            _, request_id, error, result = frame
            entry = self._pending.pop(request_id, None)
            if entry is None or entry[0].done():
                if request_id == CLOSING_ID:
                    self.closing_error = from_wire(error)
                return  # a pong, or too late: its caller has gone
            if error is None:
                entry[0].set_result(result)
            else:
                entry[0].set_exception(from_wire(error))
            return
        match frame:
            case [2, str(method), list(params)]:
                self._on_notification(self, method, params)
            case _:
                raise ValueError(f"neither a reply nor a notification: {frame!r:.100}")

    def pause_writing(self) -> None:
        # Unlike a server it goes on reading: replies make room, and two sides that both stop reading wait for ever.
        self._is_write_paused = self.is_full = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._make_room()

    def _make_room(self) -> None:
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
        """Fail what is overdue, forget what was cancelled, and ping or give up a node that is silent."""
        _expire(self._pending, now_ms)
        while self._queue and (self._queue[0][0].done() or self._queue[0][1] <= now_ms):
            future, _ = self._queue.popleft()
            if not future.done():
                future.set_exception(NotSent("the node took no more requests before the deadline"))
        if self.is_full:
            self._make_room()
        if self._has_received or not (self._pending or self._queue):
            self._has_received = False
            self._quiet_since_ms, self._pinged_ms = now_ms, 0
        elif not self._pinged_ms:
            if now_ms - self._quiet_since_ms >= SILENCE_MS_MAX:
                self._pinged_ms = now_ms
                self.notify("ping", ())
        elif now_ms - self._pinged_ms >= PING_MS_MAX and now_ms >= self.kept_until_ms:
            self.abort(f"silent for {now_ms - self._quiet_since_ms} ms, a ping included")

    def begin_watching_silence(self, now_ms: int) -> None:
        """No sweep ran for a while: silence counts from now."""
        self._quiet_since_ms, self._pinged_ms = now_ms, 0

    def close(self, because: str) -> None:
        """Without waiting for the node to confirm it, as TLS would: one that stands still would hold up the requests under way."""
        super().close(because)
        if self._transport is not None and is_encrypted(self._transport):
            self.abort(because)

    def _on_closed(self, error: Exception | None) -> None:
        why = self.closed_because or str(self.closing_error or error or "the node closed the connection")
        pending, self._pending = self._pending, {}
        queue, self._queue = self._queue, deque()
        self._ended(self, why)
        for future, _ in pending.values():
            if not future.done():
                future.set_exception(ConnectionLost(why))
        for waiting, _ in queue:
            if not waiting.done():
                waiting.set_exception(NotSent(why))


def _request_frame(request_id: int, method: str, params: tuple[object, ...]) -> bytes:
    """Raises BadRequest or TooLarge for a request that would cost the connection, and with it the outcome of all requests on it."""
    try:
        frame = pack((REQUEST, request_id, method, params))
    except UNENCODABLE as error:
        raise unencodable(error) from None
    except MemoryError:
        raise too_large("a request", CLIENT_FRAME_MAX) from None
    if len(frame) > CLIENT_FRAME_MAX:
        raise too_large(f"a request of {len(frame)} bytes", CLIENT_FRAME_MAX)
    return frame


def _expire(pending: dict[int, tuple["asyncio.Future[T]", int]], now_ms: int) -> None:
    gone = [key for key, (future, deadline_ms) in pending.items() if deadline_ms <= now_ms or future.done()]
    for key in gone:
        future, _ = pending.pop(key)
        if not future.done():
            future.set_exception(DeadlinePassed())
