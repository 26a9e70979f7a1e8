"""msgpack-RPC over a stream. The frames are [0, id, method, params], [1, id, error, result] and [2, method, params].

stream.py frames the bytes, and paced.py bounds the time and the memory that a client uses.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple, Protocol

import msgpack

from quorate.cluster.scheduler import Scheduler
from quorate.cluster.wire.budgets import DROPPED, SMALL_BYTES, Budgets
from quorate.cluster.wire.draining import STOPPING
from quorate.cluster.wire.meters import RequestMeters, Timing
from quorate.cluster.wire.paced import CLIENT_ELEMENTS_MAX as CLIENT_ELEMENTS_MAX
from quorate.cluster.wire.paced import WAITING_BYTES, PacedStream
from quorate.cluster.wire.permissions import RequiredPermissions
from quorate.cluster.wire.stream import DECODER_BYTES as DECODER_BYTES
from quorate.cluster.wire.stream import FEED_BYTES_MAX as FEED_BYTES_MAX
from quorate.cluster.wire.stream import TLS_RECORD as TLS_RECORD
from quorate.cluster.wire.stream import UNEXPECTED_TLS as UNEXPECTED_TLS
from quorate.cluster.wire.stream import WRITE_HIGH_WATER as WRITE_HIGH_WATER
from quorate.cluster.wire.stream import Stream as Stream
from quorate.cluster.wire.stream import StreamFlusher as StreamFlusher
from quorate.cluster.wire.tcp import limit_unsent, set_keepalive
from quorate.errors import BadRequest, Overloaded, ProtocolError, QuorateError, Unavailable, Uncertain, to_wire
from quorate.logs import logger

REQUEST, RESPONSE, NOTIFICATION = 0, 1, 2
CLOSING_ID = -1
"""The ID of the error response that tells a client why its connection is being closed. No request uses this ID."""
DRAINED_ID = -2
"""The ID of the response with which a stopping node promises that no unanswered request of the connection has had or will have any effect.
Clients of earlier releases ignore it.
"""

CLIENT_FRAME_MAX = 4 << 20
"""The maximum size of a client frame. It is large enough for the RPC headers plus the largest command. Services limit their commands to 2
MiB.
"""
PEER_FRAME_MAX = 32 << 20
"""The maximum size of a frame between nodes. It is large enough for one snapshot chunk or one batch of log entries. The engine and the
service limit the size of such a batch.
"""
IN_FLIGHT_MAX = 8192
"""The maximum number of requests in flight on one connection."""
HEAD_BYTES = 16
"""The number of bytes at the start of a request that are needed to read its ID."""

pack: Callable[[object], bytes] = msgpack.Packer(autoreset=True).pack


def closing_frame(error: QuorateError) -> bytes:
    """Returns the frame that tells a client why its connection is being closed."""
    return pack((RESPONSE, CLOSING_ID, to_wire(error), None))


def id_of(frame: bytes | bytearray, kind: int) -> int | None:
    """Returns the ID at the start of an incomplete frame, or None unless the frame is a `kind`, which is REQUEST or RESPONSE."""
    head = msgpack.Unpacker(max_buffer_size=HEAD_BYTES)
    head.feed(frame[:HEAD_BYTES])
    with suppress(ValueError, msgpack.exceptions.UnpackException):
        if head.read_array_header() == 4 and head.unpack() == kind and type(request_id := head.unpack()) is int:
            return request_id
    return None


class Method(NamedTuple):
    """The definition of an RPC method that a service provides.

    Example:
        ```python
        def echo(connection, request_id, text):
            connection.reply(request_id, text)

        methods = {"echo": Method(echo, (str,), needs=ANY_USER)}
        ```
    """

    handler: Callable[..., None]
    """The function that handles a request, called as `handler(connection, request_id, *params)`. It must either raise a `QuorateError` or
    respond exactly once with `connection.reply` or `connection.fail`. It can respond after it has returned.
    """
    types: tuple[type, ...]
    """The exact type of each parameter. A request with other types is rejected with `BadRequest`."""
    needs: RequiredPermissions | None = None
    """The permissions that a caller must have, as a tuple or as a function of the parameters. A node refuses to start if this is `None`."""
    claim: Callable[..., list[object]] | None = None
    """An optional function that records the calling user as the owner of whatever the request creates. It is called as `claim(owner,
    *params)` and returns the rewritten parameters for the handler.
    """
    written_key: Callable[..., tuple[str, bytes] | None] | None = None
    """An optional fast path for authorization, called as `written_key(owner, *params)`. The function returns a (group, key) pair if the
    request does nothing but write that one key and does not need the `claim` function. Otherwise the function returns `None`.
    """


class ExtendedTypes(tuple[type, ...]):
    """The parameter types of a method that has gained parameters. Clients of earlier releases omit some or all of the added ones."""

    older: list[tuple[type, ...]]

    def __new__(cls, first: tuple[type, ...], *added: type) -> "ExtendedTypes":
        types = super().__new__(cls, first + added)
        types.older = [first + added[:count] for count in range(len(added))]
        return types


class Caller(Protocol):
    """The interface through which a connection authorizes its client's requests when access control is enabled."""

    owner: bytes
    """The opaque tag that identifies the client's user as the owner of leases and sessions. It is empty for an anonymous client."""

    def admit(self, name: str, method: Method, params: list[object]) -> list[object]:
        """Authorizes a request and returns the parameters for the handler. Raises a QuorateError if the request is denied."""

    def may_write_unchecked(self, group: str, keys: Iterable[bytes | None]) -> bool:
        """Returns True if `admit` would allow a write to each of the keys without auditing or rate-limiting it. None stands for a write
        that is not a simple write of one key.
        """

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        """Returns True if the client is allowed to read the key `start` or, if `end` is given, all keys in [start, end)."""


class ServerConnection(PacedStream):
    """The server side of a client connection. Each RPC handler receives it as its first argument.

    The connection looks up the method of each request, validates the parameters, and calls the handler. The handler responds with `reply`
    or `fail`, either immediately or later. The node creates these objects, so services do not need to.

    Args:
        methods: The available methods, keyed by name.
        frame_size_max: The maximum size of a request, in bytes.
        outbox: An outbox that flushes the writes of several connections together.
        on_open: A callback that runs when the connection is established.
        on_closed: A callback that runs when the connection has closed.
        meters: The meters that count and time the requests.
        budgets: The time and the memory that the connection shares with others. Without them, its time is not limited.
    """

    member = ""
    """The name of the node at the other end, if the connection is a tunnel that carries the requests of that node's clients.

    :meta private:
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        frame_size_max: int = CLIENT_FRAME_MAX,
        outbox: StreamFlusher | None = None,
        on_open: Callable[["ServerConnection"], None] | None = None,
        on_closed: Callable[["ServerConnection"], None] | None = None,
        meters: RequestMeters | None = None,
        budgets: Budgets | None = None,
    ) -> None:
        super().__init__(budgets or Budgets(Scheduler(lambda: 0.0)), frame_size_max, outbox)
        self._methods = methods
        self._open_callback = on_open
        self._closed_callback = on_closed
        self._meters = meters
        self._meter_of = (meters.by_method if meters is not None else {}).get
        self._timings: dict[int, Timing] = {}
        """The requests in flight that are being timed, keyed by request ID."""
        self._is_draining = False
        self.caller: Caller | None = None
        self.in_flight = 0
        """The number of requests that have been received but have no response yet."""
        self.at_end: list[Callable[[], None]] = []
        """Callbacks that run when the connection has closed. A service can append a function to release its per-connection state."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Implements `asyncio.Protocol.connection_made`.

        :meta private:
        """
        super().connection_made(transport)
        set_keepalive(transport)
        limit_unsent(transport)
        if self._open_callback is not None:
            self._open_callback(self)

    def _on_closed(self, error: Exception | None) -> None:
        if self._closed_callback is not None:
            self._closed_callback(self)
        self._scheduler.call(self._release, self._share)

    def _release(self) -> None:
        for callback in self.at_end:
            callback()
        self.at_end.clear()  # The callbacks refer to this connection, and a node rarely runs the cyclic garbage collector.

    def _on_frame(self, frame: object) -> None:
        if type(frame) is not list or len(frame) != 4 or frame[0] != REQUEST:
            # Notifications are rejected too. If a handler responded to a notification, it would decrement `in_flight` without a matching
            # increment.
            raise ProtocolError(f"a request must be [0, id, method, params], got {frame!r:.100}")
        request_id, name, params = frame[1], frame[2], frame[3]
        if type(request_id) is not int or type(params) is not list:
            raise ProtocolError(f"a request must be [0, id, method, params], got {frame!r:.100}")
        if request_id in self._held:
            raise ProtocolError(f"the request ID {request_id} is already in use")
        self.dispatch(request_id, name, params)

    def dispatch(self, request_id: int, name: str, params: list[object]) -> None:
        """Counts, validates and authorizes a request, and then calls its handler.

        :meta private:
        """
        self.in_flight += 1
        if self._is_draining:
            self.fail(request_id, Unavailable(STOPPING))
            return
        if self.in_flight > IN_FLIGHT_MAX:
            self.fail(request_id, Overloaded(f"more than {IN_FLIGHT_MAX} requests are in flight on this connection"))
            return
        method = self._methods.get(name) if type(name) is str else None
        if method is None:
            self.fail(request_id, BadRequest(f"unknown method {name!r:.100}; the available methods are {', '.join(sorted(self._methods))}"))
            return
        if (meter := self._meter_of(name)) is not None:
            meter.count += 1
            if meter.count >= meter.next_timed_count:
                self._timings[request_id] = meter.start()
        if tuple(map(type, params)) != method.types and tuple(map(type, params)) not in getattr(method.types, "older", ()):
            want, got = (", ".join(kind.__name__ for kind in kinds) for kinds in (method.types, map(type, params)))
            self.fail(request_id, BadRequest(f"{name} expects parameters of types ({want}), got ({got})"))
            return
        try:
            if self.caller is not None:
                params = self.caller.admit(name, method, params)
            method.handler(self, request_id, *params)
        except QuorateError as error:
            self.fail(request_id, error)
        except Exception as error:
            self.fail(request_id, unexpected_failure(error))

    def count_as(self, request_id: int, name: str, count: int) -> None:
        """Records a request in the meters as `count` requests of the method `name`.

        :meta private:
        """
        if (meter := self._meter_of(name)) is not None:
            meter.count += count
            if meter.count >= meter.next_timed_count:
                self._timings[request_id] = meter.start()

    def hold(self, request_id: int, size_bytes: int = 0) -> None:
        """Charges the connection for a request until its response. A connection with many such requests decodes no further ones.

        :meta private:
        """
        if request_id not in self._held:
            self._held[request_id] = WAITING_BYTES + size_bytes
            self._held_bytes += WAITING_BYTES + size_bytes
            self._schedule()

    def _end_hold(self, request_id: int) -> None:
        self._held_bytes -= self._held.pop(request_id)
        self._schedule()

    def _on_refused(self, frame: bytearray, error: QuorateError) -> None:
        if (request_id := id_of(frame, REQUEST)) is not None:
            self.send(pack((RESPONSE, request_id, to_wire(error), None)))

    def drain(self) -> bool:
        """Refuses further requests. If all accepted requests have been answered, it asks the client to disconnect and returns True.

        :meta private:
        """
        self._is_draining = True
        if not self.in_flight:
            self.send(pack((RESPONSE, DRAINED_ID, to_wire(Unavailable(STOPPING)), None)))
        return not self.in_flight

    def close(self, because: str) -> None:
        """Sends the reason to the client, flushes the queued responses, and closes the connection.

        Args:
            because: The reason, which the client reports in its error messages.
        """
        if self.is_open:
            self.send(closing_frame(Unavailable(because)))
        super().close(because)

    def reply(self, request_id: int, result: object) -> None:
        """Sends a successful response to a request. If the node has no memory left for a large one, the client gets `Uncertain` instead.

        Args:
            request_id: The request ID that the handler received.
            result: The result, which must be serializable with MessagePack.
        """
        # Pack first. If the result cannot be packed, the request is still in flight and the handler can report the error.
        frame = pack((RESPONSE, request_id, None, result))
        if len(frame) > SMALL_BYTES and not self._unsent.take_spare(len(frame)):
            self.fail(request_id, Uncertain(DROPPED))
            return
        self.in_flight -= 1
        if request_id in self._held:
            self._end_hold(request_id)
        if request_id in self._timings:
            self._stop_timing(request_id)
        self.send(frame)

    def fail(self, request_id: int, error: QuorateError) -> None:
        """Sends an error response to a request.

        Args:
            request_id: The request ID that the handler received.
            error: The error to raise in the client.
        """
        self.in_flight -= 1
        if request_id in self._held:
            self._end_hold(request_id)
        if request_id in self._timings:
            self._stop_timing(request_id)
        if self._meters is not None:
            self._meters.failed_count += 1
        self.send(pack((RESPONSE, request_id, to_wire(error), None)))

    def _stop_timing(self, request_id: int) -> None:
        timing = self._timings.pop(request_id)
        timing.meter.stop(timing)

    def notify(self, method: str, params: list[object]) -> None:
        """Sends a notification to the client. The notification is dropped if the connection is closed.

        Args:
            method: The name of the notification. For `Client.subscribe`, use the name of the method that started the subscription.
            params: The parameters, which must be serializable with MessagePack. For `Client.subscribe`, the first is the subscription ID.
        """
        self.send(pack((NOTIFICATION, method, params)))


def unexpected_failure(error: Exception) -> Uncertain:
    """Logs a bug in a handler, and returns the error for its client. The exception's text is not sent, because it can contain any data."""
    logger().error("a request handler failed", reason=f"{type(error).__name__}: {error}", exc_info=error)
    return Uncertain(f"the request failed with an unexpected {type(error).__name__} and may have taken effect; see the node's log")
