"""The life cycle of a call in any protocol: its requests, its responses, their memory, and its end.

A call has a stream and work, which end in either order. The stream ends when the status is written or either side gives up. The work ends
when the server calls `finish` or `fail`. The call counts against the limits of its connection until both have ended.
"""

import asyncio
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Mapping
from enum import IntEnum, auto
from functools import partial
from typing import ClassVar, Final

from mypy_extensions import mypyc_attr

from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import WAITING_METHODS, EtcdCall
from quorate.cluster.etcd.messages import Message, Method
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.connection import Connection
from quorate.cluster.etcd.transport.resources import (
    MESSAGES_PER_RECEIVE_MAX,
    MIB,
    NEVER,
    REQUEST_TIMEOUT_MS,
    ROOM_BYTES,
    STALL_TIMEOUT_MS,
    response_dropped,
)
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.cluster.wire.stream import BYTES_PER_S_MIN

CALL_BYTES: Final = 1_536
"""The memory that is charged for a call in addition to its headers and requests."""
UNENCODED_BYTES: Final = 3 * MIB
"""The memory that is reserved for a large response of a stream, whose size is unknown until it has been encoded."""
CONNECTION_ROOM_BYTES = 16 * MIB
"""While a connection has this many unsent bytes, only its calls that have none have room."""
RECEIVE_S, LARGE_RECEIVE_S = 0.0002, 0.005
"""The time that is charged for serving the requests of one `receive`, and the same if one can be large."""
KEEP_ALIVE_BYTES: Final = 16
"""The size of a single keep-alive in gRPC, which is charged only for waking its task."""
KEEP_ALIVE_SHARES_MAX: Final = 8
"""A backlog of keep-alives is received and charged up to this many times over, because each `receive` can wait for the leader's disk."""

Encoder = Generator[int, None, list[bytes]]
"""Returns the pieces of an encoded response. After each slice of work, it yields the number of bytes that it has added."""


class State(IntEnum):
    RECEIVING = auto()
    """The server does not have the call yet."""
    SERVING = auto()
    FLUSHING = auto()
    """The work has ended. The status follows the responses that are still unsent."""
    CANCELLED = auto()
    """The stream has ended, but the work has not."""
    ENDED = auto()


RECEIVING, SERVING, FLUSHING, CANCELLED, ENDED = State
_AFTER_WORK = {SERVING: FLUSHING, CANCELLED: ENDED}
_AFTER_STREAM = {RECEIVING: ENDED, SERVING: CANCELLED, FLUSHING: ENDED}
"""The transitions at the end of the work and of the stream. The only other one is from RECEIVING to SERVING."""
_OK: Final = Code.OK


@mypyc_attr(allow_interpreted_subclasses=True)
class TransportCall(EtcdCall):
    """A call on a connection. A subclass supplies the format of the messages and the flow control."""

    MALFORMED: ClassVar[Code]
    """The protocol's status for a request that cannot be decoded."""

    def __init__(self, connection: Connection, method: Method, headers: Mapping[bytes, bytes]) -> None:
        EtcdCall.__init__(self, connection, method, headers)
        self._connection = connection
        self._state = RECEIVING
        self.deadline_ms = NEVER
        self.stalled_at_ms = NEVER
        """The time at which the call ends unless the client has finished its request, or has read more of the last response."""
        self._buffer = bytearray()
        """The received bytes that have not been decoded yet."""
        self._has_client_ended = self._has_responded = False
        self._held_bytes = self._admitted_bytes = self._unsent_bytes = 0
        """The call's part of the connection's accounts `received`, `uploads` and `unsent`."""
        self._receiver: asyncio.Future[None] | None = None
        self.pieces: deque[bytes | memoryview] | None = None
        """The encoded responses that wait for flow control. The first one can be partly written."""
        self._unencoded: deque[Encoder | bytes] | None = None
        """A large response that is being encoded, and the responses that must follow it."""
        self._room_callbacks: tuple[Callable[[], None], ...] = ()
        self._error: RpcError | None = None

    @abstractmethod
    def _on_unary_data(self) -> None:
        """Checks the buffer of a method that takes one request, and calls `_serve` once the request is complete."""

    @abstractmethod
    def _has_request(self) -> bool:
        """Returns False if the buffer needs more bytes before `_take_request` can succeed."""

    @abstractmethod
    def _take_request(self) -> Message:
        """Removes and decodes the first request of the buffer, or returns None if it turns out to be incomplete."""

    @abstractmethod
    def _may_be_large(self) -> bool:
        """Returns True if the next request of a stream can be expensive to decode."""

    @abstractmethod
    def _allow_input(self) -> None:
        """Lets the client send more, as far as the buffer has space."""

    @abstractmethod
    def _encode(self, response: Message) -> bytes: ...

    @abstractmethod
    def _encode_in_slices(self, response: Message) -> Encoder: ...

    @abstractmethod
    def _writable_bytes(self) -> int:
        """Returns the most that `_write_data` accepts now."""

    @abstractmethod
    def _write_head(self, size_bytes: int) -> None:
        """Writes what precedes the first response, which has the given size."""

    @abstractmethod
    def _write_data(self, data: bytes) -> None: ...

    @abstractmethod
    def _write_status(self, error: RpcError | None) -> None: ...

    @abstractmethod
    def _write_reset(self, error: RpcError) -> None:
        """Breaks the stream off within a response, where no status can follow."""

    @abstractmethod
    def _forget_stream(self) -> None: ...

    # Requests

    def start(self, header_bytes: int, within_ms: float | None) -> None:
        """Starts to count the call and its time. A method that streams its requests is served at once."""
        connection = self._connection
        connection.calls[self] = None
        if not connection.received.take(CALL_BYTES + header_bytes):
            self.abort(RpcError(*status.TOO_MANY_REQUESTS))
            return
        self._held_bytes = CALL_BYTES + header_bytes
        if within_ms is not None:
            self.deadline_ms = connection.now_ms + within_ms
            connection.sweep_by(self.deadline_ms)
        if self.method.streams_requests:
            self._serve(None)
        else:
            self.stalled_at_ms = float(connection.now_ms + REQUEST_TIMEOUT_MS)
            connection.sweep_by(self.stalled_at_ms)

    def _serve(self, request: Message) -> None:
        assert self._state is RECEIVING, self._state
        if self._admitted_bytes and self.method.name in WAITING_METHODS:  # It would keep other large requests waiting too.
            self._hold(self._admitted_bytes)
            self._release_admission()
        self._state, self.stalled_at_ms = SERVING, NEVER
        self._connection.resources.api.serve(self, request)

    def on_data(self, data: bytes, has_ended: bool) -> None:
        """Takes the next bytes of the requests, during the connection's turn."""
        if not self.is_open or self._has_client_ended:
            return
        self._has_client_ended = has_ended
        try:
            if self._admitted_bytes:
                self._connection.uploads.owed_bytes -= len(data)
            if not self._admitted_bytes or self.method.streams_requests:
                self._hold(len(data))
            self._buffer += data
            if self.stalled_at_ms != NEVER:
                earned_ms = self.stalled_at_ms + len(data) * 1000 / BYTES_PER_S_MIN
                self.stalled_at_ms = min(earned_ms, self._connection.now_ms + REQUEST_TIMEOUT_MS)
            if not self.method.streams_requests:
                self._on_unary_data()
            elif self._has_request() or has_ended:
                self._wake_receiver()
            else:
                self._expect_input()
        except RpcError as error:
            self.abort(error)

    def _hold(self, size_bytes: int) -> None:
        if not self._connection.received.take(size_bytes):
            raise RpcError(*status.TOO_MANY_REQUESTS)
        self._held_bytes += size_bytes

    def _expect_input(self) -> None:
        if self.stalled_at_ms == NEVER and (self._state is RECEIVING or (self._buffer and not self._has_request())):
            self._stall_after(REQUEST_TIMEOUT_MS)
        self._allow_input()

    def _stall_after(self, delay_ms: int) -> None:
        self.stalled_at_ms = float(self._connection.resources.timing.now_ms() + delay_ms)
        self._connection.sweep_by(self.stalled_at_ms)

    def await_admission(self, size_bytes: int) -> None:
        """Makes the client wait until memory is reserved for all of a large request."""
        self.stalled_at_ms = NEVER
        self._connection.awaiting_admission[self] = size_bytes
        self._connection.admit_large_requests()

    def admit(self, size_bytes: int) -> None:
        self._admitted_bytes = size_bytes
        if self.is_open:
            self._expect_input()

    @property
    def is_uploading(self) -> bool:
        return bool(self._admitted_bytes) and not self._has_client_ended

    def _release_admission(self) -> None:
        self._connection.uploads.release(self._admitted_bytes)
        self._admitted_bytes = 0
        self._connection.admit_large_requests()

    def _wake_receiver(self) -> None:
        if self._receiver is not None:
            is_cheap = len(self._buffer) <= KEEP_ALIVE_BYTES and self.method.name == "LeaseKeepAlive"
            self._connection.resources.scheduler.wake(
                self._receiver, LARGE_RECEIVE_S if self._may_be_large() else 0 if is_cheap else RECEIVE_S * self._share_count()
            )
            self._receiver = None

    def _share_count(self) -> int:
        backlog_count = len(self._buffer) // KEEP_ALIVE_BYTES if self.method.name == "LeaseKeepAlive" else 0
        return min(1 + backlog_count // MESSAGES_PER_RECEIVE_MAX, KEEP_ALIVE_SHARES_MAX)

    @property
    def has_client_ended(self) -> bool:
        return self._has_client_ended

    async def receive(self) -> list[Message]:
        try:
            while self.is_open:
                # The task always waits for the scheduler, so that a client with many buffered requests cannot hold the loop.
                receiver = self._receiver = asyncio.Future()
                if self._has_client_ended or (self._buffer and self._has_request()):
                    self._connection.defer(self._wake_receiver)
                await receiver
                if self.is_open and ((requests := self._take_requests()) or self._has_client_ended):
                    return requests
        except RpcError as error:
            self.abort(error)
        return []

    def _take_requests(self) -> list[Message]:
        requests: list[Message] = []
        buffered_bytes, count_max = len(self._buffer), 1 if self._may_be_large() else MESSAGES_PER_RECEIVE_MAX * self._share_count()
        while self._buffer and len(requests) < count_max and (request := self._take_request()) is not None:
            requests.append(request)
        self._held_bytes -= buffered_bytes - len(self._buffer)
        self._connection.received.release(buffered_bytes - len(self._buffer))
        if requests:
            self.stalled_at_ms = NEVER
            if self._admitted_bytes:
                self._release_admission()
        if not self._has_client_ended:
            self._expect_input()
        elif self._buffer and not requests:
            raise RpcError(self.MALFORMED, "the stream ended within a request")
        return requests

    # Responses

    @property
    def has_room(self) -> bool:
        if not self.is_open:
            return True
        unsent, may_be_small = self.peer.unsent, not self.method.streams_responses or self.method.name == "LeaseKeepAlive"
        return self._has_own_room() and ((may_be_small and unsent.used_bytes < SMALL_BYTES) or unsent.has_room())

    def _has_own_room(self) -> bool:
        if not self.method.streams_responses:
            return self._connection.has_room_for_large_response()
        if self._unencoded:
            return False
        if not self._unsent_bytes:
            return True
        unsent = self.peer.unsent  # Streams that are behind leave half of the node's room to those that keep up.
        is_plentiful = 2 * unsent.budget.used_bytes < unsent.budget.room_bytes
        return is_plentiful and self._unsent_bytes < ROOM_BYTES and unsent.used_bytes < CONNECTION_ROOM_BYTES

    def when_room(self, callback: Callable[[], None]) -> None:
        self._room_callbacks += (callback,)
        self.report_room()

    def report_room(self) -> None:
        if not self._room_callbacks:
            return
        if self.has_room:
            for callback in self._room_callbacks:
                self._connection.defer(partial(self._run_if_room, callback))
            self._room_callbacks = ()
            self._connection.awaiting_room.pop(self, None)
        elif self._has_own_room():
            self.peer.unsent.when_room(self.report_room)
        elif not self.method.streams_responses:
            self._connection.awaiting_room[self] = None

    def _run_if_room(self, callback: Callable[[], None]) -> None:
        if self.has_room:
            callback()
        else:
            self.when_room(callback)

    def send(self, response: Message, *, is_large: bool = False) -> None:
        if not self.is_open:
            return
        self._connection.schedule()
        if is_large:
            if self.method.streams_responses:  # If this fails, the call ends when its encoding does not fit.
                self.reserve(UNENCODED_BYTES)
            self._unencoded = self._unencoded or deque()
            self._unencoded.append(self._encode_in_slices(response))
            self._connection.encoding[self] = None
        else:
            self.send_encoded(self._encode(response))

    def send_encoded(self, data: bytes) -> None:
        if not (self.pieces or self._unencoded) and len(data) <= self._writable_bytes() and self._connection.can_write():
            if not self._has_responded:
                self._has_responded = True
                self._write_head(len(data))
            self._write_data(data)
        elif self._charge(len(data)):
            if self._unencoded:
                self._unencoded.append(data)
            else:
                self._queue([data])

    def _charge(self, size_bytes: int) -> bool:
        """Charges encoded bytes as far as they are not reserved. If they do not fit, it ends the call and returns False."""
        reserved_bytes = min(size_bytes, self._reserved_bytes)
        if not self.peer.unsent.take(size_bytes - reserved_bytes):
            self.abort(response_dropped(is_stream=self.method.streams_responses))
            return False
        self._reserved_bytes -= reserved_bytes
        self._unsent_bytes += size_bytes
        return True

    def _queue(self, pieces: list[bytes]) -> None:
        if not self._has_responded:
            self._has_responded = True
            self._write_head(sum(map(len, pieces)))
        self.pieces = self.pieces or deque()
        self.pieces.extend(pieces)
        self.resume_sending()

    def encode_slice(self) -> None:
        """Encodes one slice of the first unencoded response. Its length comes first, so nothing is sent until the last slice."""
        assert self._unencoded
        if isinstance(first := self._unencoded[0], bytes):
            self._queue([first])
        else:
            try:
                self._charge(next(first))
                return
            except StopIteration as end:
                self._queue(end.value)
        self._unencoded.popleft()
        if not self._unencoded:
            del self._connection.encoding[self]
            self._end_reservation()
            self.report_room()

    def resume_sending(self) -> None:
        if self.pieces:
            self._connection.sending[self] = None

    def write_slice(self) -> None:
        """Writes as much of the queued responses as one write takes, and goes to the end of the line."""
        del self._connection.sending[self]
        parts, free_bytes = [], self._writable_bytes()
        if free_bytes <= 0:
            return
        while self.pieces and free_bytes:
            part = self.pieces.popleft()
            if len(part) > free_bytes:
                view = memoryview(part)
                self.pieces.appendleft(view[free_bytes:])
                part = view[:free_bytes]
            parts.append(part)
            free_bytes -= len(part)
        self._write_data(data := b"".join(parts))
        self._unsent_bytes -= len(data)
        self.peer.unsent.release(len(data))
        self.resume_sending()
        self.report_room()
        if self._state is FLUSHING:
            self._end_if_flushed()

    # The end

    def finish(self, response: Message = None, *, is_large: bool = False) -> None:
        if response is not None:
            self.send(response, is_large=is_large)
        self._end_work(None)

    def fail(self, error: RpcError) -> None:
        self._end_work(RpcError(error.code, error.message))  # The traceback of a raised error would refer to this call.

    def _end_work(self, error: RpcError | None) -> None:
        self.on_cancel = None
        if self._state in _AFTER_WORK:
            self._become(_AFTER_WORK[self._state], _OK if error is None else error.code)
            if self._state is FLUSHING:
                self._error = error
                self._end_if_flushed()

    def _end_if_flushed(self) -> None:
        if self.pieces or self._unencoded:
            self._stall_after(STALL_TIMEOUT_MS)
        else:
            self._write_status(self._error)
            self._end_stream(_OK)

    def write_last_status(self, error: RpcError) -> None:
        """Writes a status just before the connection closes, unless a response may be partly written."""
        if self._state in _AFTER_STREAM and not self.pieces:
            self._write_status(error)

    def expire(self) -> None:
        """Ends the call if its deadline has passed or its client has stalled."""
        if self.deadline_ms <= self._connection.now_ms:
            self.abort(RpcError(Code.DEADLINE_EXCEEDED, "context deadline exceeded"))
        elif self.stalled_at_ms <= self._connection.now_ms:
            if self._state is SERVING and self._has_request():  # It is the server that is behind.
                self.stalled_at_ms = NEVER
            else:
                self.abort(RpcError(Code.DEADLINE_EXCEEDED, f"the request was not finished within {REQUEST_TIMEOUT_MS // 1000} s"))
        self._connection.sweep_by(min(self.deadline_ms, self.stalled_at_ms))

    def abort(self, error: RpcError) -> None:
        """Ends the stream at once, and drops the unsent responses. The server is notified later, because it may be the caller."""
        if self._state in _AFTER_STREAM:
            (self._write_reset if self.pieces else self._write_status)(error)
            self._end_stream(error.code)
            self._connection.defer(self.cancel)

    def cancel(self) -> None:
        """Ends the stream without writing anything, and notifies the server."""
        if self._state in _AFTER_STREAM:
            self._end_stream(Code.CANCELLED)
        callback, self.on_cancel = self.on_cancel, None
        if callback is not None:
            callback()

    def _end_stream(self, code: Code) -> None:
        connection = self._connection
        self._forget_stream()
        self.deadline_ms = self.stalled_at_ms = NEVER
        self._buffer.clear()
        connection.awaiting_admission.pop(self, None)
        if self._reserved_bytes:
            self._end_reservation()
        if self.pieces or self._unencoded:
            self.pieces = self._unencoded = None
            connection.unsent.release(self._unsent_bytes)
            connection.sending.pop(self, None)
            connection.encoding.pop(self, None)
        connection.schedule()
        self._become(_AFTER_STREAM[self._state], code)

    def _become(self, state: State, code: Code) -> None:
        """Enters one of the states in which the call is no longer open. The status of the first such step is counted."""
        if self._state <= SERVING:
            self._connection.resources.api.handled_counts[self.method.name, code] += 1
        self._state, self.is_open = state, False
        if self._receiver is not None:
            self._connection.defer(self._wake_receiver)
        if self._room_callbacks:
            self.report_room()
        if state is ENDED:
            self._connection.calls.pop(self, None)
            self._connection.received.release(self._held_bytes)
            if self._admitted_bytes:
                self._release_admission()
