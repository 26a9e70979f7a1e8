"""The frames of msgpack-RPC, and the path of a request from its frame to its handler and its response."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, final

import msgpack
from mypy_extensions import mypyc_attr

from quorate.cluster.scheduler import Scheduler
from quorate.cluster.wire.budgets import DROPPED, SMALL_BYTES, Budgets
from quorate.cluster.wire.draining import STOPPING
from quorate.cluster.wire.meters import RequestMeters, Timing
from quorate.cluster.wire.methods import Caller, Method
from quorate.cluster.wire.paced import WAITING_BYTES, PacedStream
from quorate.cluster.wire.stream import StreamFlusher
from quorate.cluster.wire.tcp import limit_unsent, set_keepalive
from quorate.errors import BadRequest, Overloaded, ProtocolError, QuorateError, Unavailable, Uncertain, to_wire
from quorate.logs import logger

REQUEST: Final = 0
RESPONSE: Final = 1
NOTIFICATION: Final = 2
CLOSING_ID: Final = -1
"""The ID of the error response that tells a client why its connection is being closed. No request uses this ID."""
DRAINED_ID = -2
"""The ID of the response with which a stopping node promises that no unanswered request of the connection has had or will have any effect.
"""

CLIENT_FRAME_MAX: Final = 4 << 20
"""The maximum size of a client frame. It is large enough for the RPC headers plus the largest command. Services limit their commands to 2
MiB.
"""
PEER_FRAME_MAX: Final = 32 << 20
"""The maximum size of a frame between nodes. It is large enough for one snapshot chunk or one batch of log entries. The engine and the
service limit the size of such a batch.
"""
IN_FLIGHT_MAX = 8192
"""The maximum number of requests in flight on one connection."""
HEAD_BYTES: Final = 16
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


@mypyc_attr(allow_interpreted_subclasses=True)
class RequestStream(PacedStream):
    """The implementation of `ServerConnection`, which adds the documented methods in a module that is never compiled."""

    __deletable__ = ("at_end", "caller", "in_flight", "member")

    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        frame_size_max: int = CLIENT_FRAME_MAX,
        outbox: StreamFlusher | None = None,
        on_open: Callable[[Any], object] | None = None,
        on_closed: Callable[[Any], object] | None = None,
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
        self.member = ""
        self.caller: Caller | None = None
        self.in_flight = 0
        self.at_end: list[Callable[[], object]] = []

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

    @final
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

    @final
    def dispatch(self, request_id: int, name: Any, params: list[object]) -> None:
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
            want, got = [", ".join(kind.__name__ for kind in kinds) for kinds in (method.types, map(type, params))]
            self.fail(request_id, BadRequest(f"{name} expects parameters of types ({want}), got ({got})"))
            return
        try:
            if self.caller is None:
                method.handler(self, request_id, *params)
            else:  # The result is not stored in `params`, because a method's `claim` function can return a tuple.
                method.handler(self, request_id, *self.caller.admit(name, method, params))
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

    def fail(self, request_id: int, error: QuorateError) -> object:
        raise NotImplementedError

    @final
    def _reply(self, request_id: int, result: object) -> None:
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

    def _fail(self, request_id: int, error: QuorateError) -> None:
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


def unexpected_failure(error: Exception) -> Uncertain:
    """Logs a bug in a handler, and returns the error for its client. The exception's text is not sent, because it can contain any data."""
    logger().error("a request handler failed", reason=f"{type(error).__name__}: {error}", exc_info=error)
    return Uncertain(f"the request failed with an unexpected {type(error).__name__} and may have taken effect; see the node's log")
